"""Agents whose last events are deleted: healthy ones prove right, and damage is still found."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from confluent_kafka import Message

from consumers.detectors.audit import auditor
from consumers.detectors.audit.replay import replay
from headwater.errors import Unavailable
from headwater.fleet.records import FailureType
from headwater.kafka import clients
from headwater.kafka.consume.reader import LogEndsEarlier
from headwater.kafka.offsets import delete_before
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.full_and_incremental import decode_entry, encode_entry
from headwater.recovery import Recovery
from headwater.recovery.rehearse import Rehearsed, rehearse
from headwater.recovery.verify import Verified, verify
from streams.snapshots.partition import Timing
from streams.snapshots.strategy import ChainLength
from tests.support.audited import spoil
from tests.support.clusters import Kafka, fresh_config
from tests.support.stage import Stage, compacting

pytestmark = pytest.mark.kafka


@pytest.fixture
def stage(headwater_kafka: Kafka) -> Iterator[Stage]:
    """One partition of agents. The last events of "idle" changed no state, and were committed
    after its snapshot; "claimed" never had a state, and "deleted" has none any more.
    """
    made = Stage(fresh_config(headwater_kafka, partitions=1))
    with compacting(made.config):
        for text in ("1", "2"):
            made.say("idle", text)
        made.say("deleted", "1")
        made.await_end()
        made.write("idle", made.author("idle").raw("RELEASE"))
        made.await_end()
        made.write("idle", made.author("idle").claim(), made.author("idle").raw("RELEASE"))
        made.write("deleted", made.author("deleted").raw("DELETE"))
        made.author("claimed")
        made.await_end()
    yield made
    made.close()


@pytest.fixture
def recovery(stage: Stage) -> Iterator[Recovery]:
    """A reader of these topics."""
    made = Recovery(stage.config, stage.partitions)
    yield made
    made.close()


def delete_events(stage: Stage, before: int) -> None:
    """Delete the events below an offset, as retention does."""
    delete_before(clients.admin(stage.config), stage.config.topic("events"), {0: before}, 30)


def problems(recovery: Recovery, agent_id: str) -> str:
    """What verify says against an agent; empty where it proves right."""
    (found,) = verify(recovery, [agent_id])
    return "; ".join(found.problems) if isinstance(found, Verified) else str(found.error)


def test_healthy_agents_prove_right_whatever_was_deleted(stage: Stage, recovery: Recovery) -> None:
    """Wherever the log begins: verify, the detectors' replay and a rehearsal reach every head."""
    entry = stage.entry("idle")
    assert entry is not None and entry.head.hash != entry.snapshot_hash
    for first in range(stage.end(0) + 1):
        delete_events(stage, first)
        found = {each.agent_id: each for each in verify(recovery) if isinstance(each, Verified)}
        assert found.keys() == {"idle", "claimed"}
        assert not [each for each in found.values() if not each.ok], first
        for each in rehearse(recovery, None, lambda state, event: event.apply(state)):
            assert isinstance(each, Rehearsed) and each.same, (first, each)
    author = stage.author("idle")
    stage.write("idle", author.claim(), author.say("3"))
    (found_by_detector,) = replay(recovery, 0, {"idle": {3}}).values()
    assert (found_by_detector.version, found_by_detector.error) == (3, "")
    assert found_by_detector.hashes[3] == {recovery.recover("idle").state_hash.hex()}


@pytest.mark.long
def test_events_that_are_deleted_meanwhile_are_no_damage(stage: Stage) -> None:
    """Retention deletes events that a verification is about to read: it begins again."""

    class Overtaken(Recovery):
        def events(self, *args: Any) -> Iterator[Message]:
            delete_events(stage, stage.end(0) - 1)
            return super().events(*args)

    with closing(Overtaken(stage.config, stage.partitions)) as recovery:
        assert not problems(recovery, "idle")


def _with_head(entry: IndexEntry, **fields: object) -> bytes:
    return encode_entry(
        msgspec.structs.replace(entry, head=msgspec.structs.replace(entry.head, **fields))
    )


def _flipped(value: bytes, part: bytes) -> bytes:
    """``value`` with one bit of the ``part`` that it holds changed."""
    at = value.index(part)
    return value[:at] + bytes([value[at] ^ 1]) + value[at + 1 :]


def test_damage_is_found_though_the_events_are_deleted(stage: Stage, recovery: Recovery) -> None:
    """A head that was changed, a broken byte, and an event that the index lacks."""
    good = stage.index(0)[b"idle"]
    entry = decode_entry(good)
    producer = clients.producer(stage.config)

    def put(topic: str, key: bytes, value: bytes) -> int:
        offsets: list[int] = []
        producer.produce(
            stage.config.topic(topic), value, key, 0,
            lambda _, message: offsets.append(message.offset() or 0),
        )  # fmt: skip
        producer.flush(30)
        return offsets[0]

    index = partial(put, "index", b"idle")
    delete_events(stage, stage.end(0))
    index(_with_head(entry, hash=bytes(32)))
    assert "indexed head" in problems(recovery, "idle")
    index(_flipped(good, entry.head.hash))
    assert "indexed head" in problems(recovery, "idle")
    index(_flipped(good, entry.snapshot_hash))
    assert "nothing proves version 2" in problems(recovery, "idle")

    pointer = entry.snapshots[0]
    (snapshot,) = [m for m in stage.read("snapshots") if m.offset() == pointer.offset]
    broken = put("snapshots", snapshot.key() or b"", _flipped(snapshot.value() or b"", b"busy"))
    moved = msgspec.structs.replace(pointer, offset=broken)
    index(encode_entry(msgspec.structs.replace(entry, snapshots=(moved, *entry.snapshots[1:]))))
    assert "checksum" in problems(recovery, "idle")

    index(good)
    assert not problems(recovery, "idle")
    with compacting(stage.config):
        stage.write("idle", stage.author("idle").claim())
        stage.say("idle", "3")
        stage.await_end()
    index(good)
    assert "the index entry lacks the CLAIM" in problems(recovery, "idle")


@pytest.mark.long
def test_all_kept_events_are_replayed(stage, recovery):
    """Of a new agent, and of one whose log begins within any of its snapshots."""
    with compacting(stage.config, strategy=ChainLength(longest=2), timing=Timing(commit_s=0.05)):
        for size in (1, 3, 2, 2, 2):
            stage.write("new", *(stage.author("new").say("x") for _ in range(size)))
            stage.await_end()
    assert stage.entry("new").snapshots[0].to_version > 1
    own = [m.offset() for m in stage.read("events") if m.key() == b"new"]
    for gone, first in enumerate(own):
        delete_events(stage, first)
        (found,) = verify(recovery, ["new"])
        assert (found.problems, found.replayed, found.unreplayed) == ((), len(own) - gone, 0)
        audited = replay(recovery, 0, {"new": set(range(1, 11))})["new"]
        assert audited.hashes.keys() == set(range(max(gone, 1), 11))


@pytest.mark.long
def test_snapshots_that_cannot_be_read_now_are_no_damage(stage):
    class CutOff(Recovery):
        def fetch(self, partition, offsets):
            raise Unavailable("no leader")

    delete_events(stage, 1)
    with closing(CutOff(stage.config, stage.partitions)) as recovery, pytest.raises(Unavailable):
        problems(recovery, "idle")


@pytest.mark.long
def test_a_log_that_ends_early_is_damage_only_if_that_lasts(stage, monkeypatch):
    """A leader that was replaced lacks the newest snapshots, too."""
    entry, producer = stage.entry("idle"), clients.producer(stage.config)
    ahead = (*entry.snapshots[:-1], msgspec.structs.replace(entry.snapshots[-1], offset=1000))
    value = encode_entry(msgspec.structs.replace(entry, snapshots=ahead))
    producer.produce(stage.config.topic("index"), value, b"idle", 0)
    producer.flush(30)
    audit = auditor.StateAuditor(stage.config, 1, lambda _: None)
    with closing(audit._recovery):
        for check in (
            partial(audit._failing_agents, 0, ["idle"], {}),
            partial(audit._recheck_snapshots, "idle"),
        ):
            with pytest.raises(LogEndsEarlier):
                check()
        monkeypatch.setattr(auditor, "_SHORT_LOG_S", 0)
        assert audit._failing_agents(0, ["idle"], {}) == ["idle"]
        audit._recheck_snapshots("idle")
    assert len(audit.findings(FailureType.STATE_CORRUPTION)) == 1


def test_damage_between_two_reads_of_the_audit_is_corruption(stage, monkeypatch):
    def spoil_and_verify(*arguments):
        assert spoil(stage.config, 1, "idle")
        return verify(*arguments)

    monkeypatch.setattr(auditor, "verify", spoil_and_verify)
    audit = auditor.StateAuditor(stage.config, 1, lambda _: None)
    with closing(audit._recovery):
        audit._recheck_snapshots("idle")
        assert audit.findings(FailureType.DATA_INCONSISTENCY) == []
        (first,) = audit.findings(FailureType.STATE_CORRUPTION)
        audit._recheck_snapshots("idle")
    (again,) = audit.findings(FailureType.STATE_CORRUPTION)
    assert "checksum" in first.description
    assert again.failure_id == first.failure_id


@pytest.mark.long
def test_the_audit_checks_states_and_transitions_in_one_replay(stage, monkeypatch):
    audit, replayed = auditor.StateAuditor(stage.config, 1, lambda _: None), {}
    audit.transitions = Mock(kinds={""}, forbids=lambda kind, change: change.after == "busy")
    with closing(audit._recovery):
        assert not audit._failing_agents(0, ["idle"], replayed)
        assert (
            replayed["idle"].statuses
            == replay(audit._recovery, 0, {"idle": set()})["idle"].statuses
        )
        monkeypatch.delattr(auditor, "replay")
        audit._check_transitions(0, ["idle"], replayed, 0)
    (finding,) = audit.findings(FailureType.STATE_CORRUPTION)
    assert "busy" in finding.description
