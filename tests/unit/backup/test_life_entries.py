"""The life entries of the index in a backup."""

from consumers.backup.eraser import BackupEraser
from headwater.backup import format as segments
from headwater.backup.format import CHECKPOINTS, INDEX
from headwater.backup.live import live, values
from headwater.log.lifecycle.deletions import ERASES
from headwater.log.lifecycle.entry import LIFE_KEY, LifeEntry, encode_life
from tests.support.backup import Bench
from tests.support.compaction import Author
from tests.support.rig import Rig


def labelled(user, born_version=0):
    return encode_life(LifeEntry(labels={"user": user}, born_version=born_version))


def lives_in(bench):
    found = values(bench.archive, live(bench.archive, 0).segments, (INDEX,))
    return {item.key: value for item, value in found if item.key.startswith(LIFE_KEY)}


def test_those_that_a_backup_of_format_3_passed_over_are_added(monkeypatch):
    bench, author = Bench(rig := Rig(), most_segments=9), Author("a")
    read, contents = bench.source.read, segments._Contents
    with monkeypatch.context() as older:
        older.setattr(segments, "_Contents", lambda *fields: contents(*fields[:5]))
        older.setattr(
            bench.source, "read", lambda *at: (r for r in read(*at) if LIFE_KEY not in r.key)
        )
        for user in "uvw":
            rig.store.index[LIFE_KEY + user.encode()] = labelled(user)
            rig.add(author, author.say(user))
            bench.copy()
    assert not lives_in(bench)
    bench.restart(0)
    for calls in (1, 3, None):
        bench.copy(calls)
    assert lives_in(bench) == {LIFE_KEY + user.encode(): labelled(user) for user in "uvw"}


def test_an_erasure_removes_the_older_ones():
    bench, author = Bench(rig := Rig()), Author("a")
    rig.store.index[LIFE_KEY + b"a"] = labelled("erased")
    rig.store.index[LIFE_KEY + b"ab"] = labelled("another")
    rig.add(author, author.say("hello"))
    bench.copy()
    rig.add(author, author.raw("DELETE", ERASES))
    rig.store.index[LIFE_KEY + b"a"] = labelled("successor", born_version=2)
    bench.copy()
    eraser = BackupEraser(bench.archive, 0, None)
    eraser.take(bench.source.read(CHECKPOINTS, 0, 0, 99))
    assert eraser.run()
    stored = (r for name in bench.archive.all(0) for r in bench.archive.read(name).records())
    lives = [r.value for r in stored if r.key.startswith(LIFE_KEY)]
    assert lives == [labelled("another"), labelled("successor", born_version=2)]


def test_a_restart_reads_only_recent_checkpoints_and_misses_no_erasure(monkeypatch):
    monkeypatch.setattr("consumers.backup.eraser.RECENT", 2)
    bench, author = Bench(rig := Rig()), Author("a")
    rig.store.checkpoints.update({b"other\0%d" % number: b"" for number in range(10)})
    rig.store.index[LIFE_KEY + b"a"] = labelled("erased")
    rig.add(author, author.say("hello"))
    bench.copy(moment=True)
    end = bench.source.end(CHECKPOINTS, 0)
    rig.add(author, author.raw("DELETE", ERASES))
    rig.store.index[LIFE_KEY + b"a"] = labelled("successor", born_version=2)
    bench.copy()
    bench.restart(0)
    read, starts = bench.source.read, []
    monkeypatch.setattr(bench.source, "read", lambda *at: starts.append(at[:3]) or read(*at))
    bench.copy(moment=True)
    assert min(start for topic, _, start in starts if topic == CHECKPOINTS) == end - 2
    stored = (r for name in bench.archive.all(0) for r in bench.archive.read(name).records())
    assert labelled("erased") not in [r.value for r in stored]
