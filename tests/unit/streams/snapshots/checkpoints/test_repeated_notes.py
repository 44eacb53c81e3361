"""A producer may store a note twice, with other records in between."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from headwater.backup.archive import Archive, append
from headwater.backup.format import CHECKPOINTS, INDEX
from headwater.log.checkpoint_markers import Forget, Note, PolicyNote, encode_note
from headwater.log.checkpoints import POLICY_KEY, decode_checkpoint
from headwater.log.fold import genesis
from headwater.log.lifecycle import entry
from headwater.log.records import RecordType, encode_outside
from headwater.log.snapshots.full_and_incremental import encode_entry
from headwater.tiers import open_tier
from streams.snapshots.checkpoints import known_ids
from streams.snapshots.offline import _ArchiveStore
from tests.support.compaction import Author
from tests.support.rig import Rig


def outside(note, at=100):
    writer = {"node_id": "elsewhere", "incarnation": bytes(16), "created_at": at}
    return b"a", encode_outside("a", RecordType.BARRIER, encode_note(note), **writer)


def manual(name, at=100):
    return outside(Note(id=name, type="manual"), at)


def kept(rig):
    found = map(decode_checkpoint, filter(None, rig.store.checkpoints.values()))
    return {each.checkpoint_id: each.version for each in found if not each.deleted}


def commit(rig):
    rig.commit(batch := rig.accumulator.harvest())
    rig.accumulator.committed(batch, 0)


def take_over(rig):
    commit(rig)
    rig.restart()


def repair(rig):
    commit(rig)
    rig.store.index[b"a"] = encode_entry(replace(rig.store.entry("a"), checkpoint_at=0))
    rig.restart()


BETWEEN = pytest.mark.parametrize("between", [lambda rig: None, commit, take_over, repair])


@pytest.fixture
def author():
    return Author("a")


@pytest.fixture
def rig(author):
    rig = Rig()
    rig.take((b"a", author.claim()), (b"a", author.say("1")))
    return rig


@BETWEEN
def test_the_first_note_of_an_id_wins(rig, author, between):
    rig.take(manual("x"), (b"a", author.say("2")))
    between(rig)
    rig.take(manual("x"))
    commit(rig)
    assert kept(rig) == {"x": 1}
    assert rig.store.entry("a").checkpoint_version == 1  # version 2 still needs an automatic one


@BETWEEN
def test_a_repeat_does_not_bring_a_deleted_checkpoint_back(rig, between):
    rig.take(manual("x"), outside(Forget(forget="x"), 101))
    between(rig)
    rig.take(manual("x"))
    commit(rig)
    assert kept(rig) == {}


def test_a_repeat_does_not_undo_retention(rig):
    rig.take(manual("x"))
    take_over(rig)
    rig.store.checkpoints[b"a\0x"] = None
    rig.take(manual("x"))
    commit(rig)
    assert kept(rig) == {}


def test_only_a_note_that_may_be_a_repeat_reads_the_topic_and_only_once(rig, author):
    rig.take(manual("x"), (b"a", author.say("2")))
    take_over(rig)
    rig.take(manual("later", 101))
    assert rig.store.checkpoint_scans == 0
    rig.take(manual("same-time", 101), manual("slow-clock", 7))
    commit(rig)
    assert kept(rig) == {"x": 1, "later": 2, "same-time": 2, "slow-clock": 2}
    assert rig.store.checkpoint_scans == 1


def test_ids_that_have_left_memory_are_still_known(rig, author, monkeypatch):
    monkeypatch.setattr(known_ids, "_LEAST_ADDED", 1)
    rig.take(manual("x"), manual("y"))
    batch = rig.accumulator.harvest()
    rig.take(manual("during-the-commit"))
    rig.commit(batch)
    rig.accumulator.committed(batch, 0)
    rig.take((b"a", author.say("2")), manual("x"), manual("during-the-commit"))
    commit(rig)
    assert kept(rig) == {"x": 1, "y": 1, "during-the-commit": 1}
    assert rig.store.checkpoint_scans == 2


def test_a_restore_knows_the_checkpoints_of_its_backup(tmp_path):
    with open_tier(str(tmp_path)) as tier:
        append(Archive(tier), 0, [(INDEX, b"a", b"1"), (CHECKPOINTS, b"a\0x", None)])
        committed = _ArchiveStore(Archive(tier), 0, {}, None).take_over()
        assert list(committed.checkpoint_keys()) == [b"a\0x"]


def test_resent_policies_end_with_the_last_one(rig):
    first, last = (outside(PolicyNote(policy=b'{"every_steps":%d}' % n)) for n in (1, 2))
    rig.take(first, last)
    take_over(rig)
    rig.take(first, last)
    commit(rig)
    assert rig.store.index[POLICY_KEY + b"a"] == b'{"every_steps":2}'


_small = st.integers(1, 2)
_statuses = st.sampled_from(["RUNNING", "STOPPED", "QUARANTINED"])
_acts = {
    "status": st.builds(entry.StatusNote, kind=st.just("Job"), status=_statuses, epoch=_small),
    "labels": st.dictionaries(st.just("user"), st.sampled_from("ab")),
    "deletion": st.builds(entry.DeletionNote, version=_small, epoch=_small, how=st.just("delete")),
    "undo": st.builds(entry.UndoNote, version=_small, target=_small),
    "sleep": st.builds(entry.SleepNote, version=_small, epoch=_small, inbox_version=_small),
    "cancel": st.builds(entry.CancelNote, id=st.sampled_from("ab"), is_done=st.booleans()),
}
_life_notes = st.one_of(st.builds(entry.LifeNote, at=_small, **{k: v}) for k, v in _acts.items())


@given(st.lists(_life_notes, max_size=4), st.lists(_life_notes, max_size=4))
def test_resent_life_notes_change_nothing(acknowledged, resent):
    head = replace(genesis("a"), version=2, epoch=2, sequence=5)

    def after(notes):
        life = entry.LifeEntry(kind="Job", status="RUNNING", has_start=True)
        for note in notes:
            life = entry.after_note(life, note, head, bytes(16))
        return replace(life, revision=0, owed=tuple(sorted(life.owed)))

    assert after(acknowledged + resent + resent) == after(acknowledged + resent)
