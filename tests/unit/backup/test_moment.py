"""A backup restores its last moment, whatever the compactor and later passes have done."""

import pytest

from headwater.backup.moment import TAILS, load_moment, load_tail, save_moment, tail_names
from headwater.backup.restore.cluster import plan_restore
from headwater.backup.verify import AgentVerification, verify_states
from headwater.errors import CorruptData
from headwater.log.lifecycle.deletions import ERASES
from headwater.state.patch import SET, encode_patch
from tests.support.backup import Bench
from tests.support.compaction import Author
from tests.support.rig import Rig


@pytest.fixture
def bench():
    return Bench(Rig(), segment_bytes=400)


def heads(bench):
    found = list(verify_states(bench.archive))
    assert all(isinstance(each, AgentVerification) and not each.problem for each in found), found
    return {each.agent_id: each.hash for each in found}


def say(bench, *authors):
    bench.rig.take(*[(each.key, each.say("word " * 20)) for each in authors])
    return {each.agent_id: each.hash for each in authors}


def test_events_that_are_not_compacted_are_copied_once_and_deleted_later(bench):
    authors = Author("a"), Author("b")
    for _ in range(3):
        before, expected = set(tail_names(bench.archive)), say(bench, *authors)
        bench.copy(moment=True)
        assert (heads(bench), before < set(tail_names(bench.archive))) == (expected, True)
    bench.rig.commit()
    bench.copy(moment=True)
    assert (heads(bench), tail_names(bench.archive)) == (expected, [])


def test_an_interrupted_pass_leaves_the_moment_before_it_or_its_own(bench):
    authors = Author("a"), Author("b"), Author("c")
    before = say(bench, *authors)
    bench.copy(moment=True)
    seen = set()
    for calls in (*range(12), *range(40, 0, -4)):
        say(bench, *authors)
        bench.rig.commit()
        now = say(bench, *authors)
        bench.copy(calls, moment=True)
        assert heads(bench) in (before, now)
        assert not plan_restore(bench.archive).contents().warnings
        seen.add((before := heads(bench)) == now)
    assert seen == {True, False}


def test_another_instance_merges_nothing_across_the_moment(bench):
    expected = say(bench, author := Author("a"))
    bench.rig.commit()
    bench.copy(moment=True)
    for _ in range(20):
        bench.rig.add(author, author.say("later"))
        bench.copy()
    assert heads(bench) == expected


def test_a_suspended_instance_does_not_bring_its_moment_back(bench):
    say(bench, author := Author("a"))
    bench.copy(moment=True)
    older, expected = load_moment(bench.archive), say(bench, author)
    bench.copy(moment=True)
    save_moment(bench.archive, older)
    assert heads(bench) == expected


def test_a_large_change_has_its_parts_from_below_the_position(bench):
    rig, author = bench.rig, Author("a")
    rig.add(author, author.say("first"))
    patch = encode_patch([(SET, ["status"], "large" * 200)])
    rig.add(author, *author.parts(patch))
    rig.take((author.key, author.large("CHANGE", patch, [1, 2, 3])))
    for _ in range(2):
        bench.copy(moment=True)
        (restored,) = verify_states(bench.archive)
    rig.commit()
    bench.copy(moment=True)
    assert (list(verify_states(bench.archive)), restored.problem) == ([restored], None)


def test_an_erasure_reaches_a_tail_that_is_compacted_in_part():
    bench, erased, other = Bench(rig := Rig()), Author("erased"), Author("other")
    rig.add(erased, erased.say("secret"))
    rig.take((erased.key, erased.say("secret")), (erased.key, erased.raw("DELETE", ERASES)))
    batch = rig.accumulator.harvest()
    say(bench, other)
    bench.copy(moment=True)
    rig.commit(batch)
    bench.copy(moment=True)
    archive = bench.archive
    files = [load_tail(archive, name) for name in tail_names(archive)]
    files += map(archive.read, archive.all(0))
    assert not any(b"secret" in (r.value or b"") for file in files for r in file.records())
    assert heads(bench) == {"erased": erased.hash, "other": other.hash}


def test_a_missing_tail_is_damage(bench):
    say(bench, Author("a"))
    bench.copy(moment=True)
    bench.tier.delete(next(bench.tier.list(TAILS)).key)
    with pytest.raises(CorruptData, match="events from offset 0 to 0 are missing"):
        plan_restore(bench.archive)


def test_without_the_events_for_a_moment_the_restore_warns(bench):
    say(bench, author := Author("a"))
    bench.copy(moment=True)
    bench.source.events_start = 1
    say(bench, author)
    bench.copy(moment=True)
    assert "not from one moment" in plan_restore(bench.archive).contents().warnings[0]
