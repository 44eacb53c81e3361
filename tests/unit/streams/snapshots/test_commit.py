"""Commits against a store in memory: what readers find is what the log says, always."""

from __future__ import annotations

from hashlib import sha256
from typing import Any

import msgspec
import pytest
from confluent_kafka import Message

from headwater.errors import InvalidState, UndecodableRecord
from headwater.log.messages.dead_letters import decode_letter
from headwater.log.snapshots.chunks import decode_snapshot, seal
from headwater.log.snapshots.full_and_incremental import FULL, INCREMENTAL
from headwater.log.snapshots.integrity import split_patches, verify_chain
from headwater.state.patch import SET, encode_patch
from headwater.wire import codec
from streams.snapshots.planner import payload_of
from streams.snapshots.strategy import ChainLength, Outweigh
from tests.support.compaction import (
    STARTS,
    Author,
    Failure,
    chain_at,
    check_store,
    messages,
)
from tests.support.rig import Rig

INCREMENTS_ONLY = ChainLength(longest=1000, share=1e9)


def test_the_first_snapshot_is_full_and_increments_follow() -> None:
    """An agent's chain begins with its state, and goes on with its patches."""
    rig, a = Rig(INCREMENTS_ONLY), Author("a")
    rig.add(a, a.claim(), a.say("1"))
    rig.add(a, a.say("2"), a.say("3"))
    assert rig.kinds("a") == [FULL, INCREMENTAL]
    assert [(p.from_version, p.to_version) for p in rig.chain("a")] == [(1, 1), (1, 3)]
    check_store(rig.store, rig.store.events)


def test_a_claim_alone_writes_an_index_entry_and_no_snapshot() -> None:
    """Ownership shows in the index at once; the state is where it was."""
    rig, a = Rig(), Author("a")
    first = rig.add(a, a.claim())
    assert (first.fulls + first.increments, first.index_entries) == (0, 1)
    rig.add(a, a.say("1"), a.raw("RELEASE"))
    before = rig.chain("a")
    counts = rig.add(a, a.claim())
    assert (counts.fulls + counts.increments, counts.index_entries) == (0, 1)
    assert rig.chain("a") == before
    assert rig.store.entry("a").head.owned
    check_store(rig.store, rig.store.events)


def test_a_deleted_agent_keeps_its_head_and_lists_nothing() -> None:
    """Its head stays, so that nothing old is ever admitted again."""
    rig, a = Rig(INCREMENTS_ONLY), Author("a")
    rig.add(a, a.claim(), a.say("1"))
    rig.add(a, a.say("2"))
    rig.add(a, a.raw("DELETE"))
    entry = rig.store.entry("a")
    assert (entry.head.deleted, entry.snapshots, entry.snapshot_hash) == (True, (), a.hash)
    rig.add(a, a.claim())
    rig.add(a, a.say("back"))
    assert rig.kinds("a") == [FULL]
    check_store(rig.store, rig.store.events)


def test_chains_are_merged() -> None:
    """A chain stays within its bound."""
    rig, a = Rig(Outweigh(factor=100.0, increments=6)), Author("a")
    rig.add(a, a.claim(), a.say("x" * 5000))
    for n in range(40):
        rig.add(a, a.say(str(n)))
        assert len(rig.chain("a")) <= 7
        check_store(rig.store, rig.store.events)
    assert rig.counts.merges > 3
    assert rig.counts.fulls == 1


def test_changes_of_most_fields_lead_to_full_snapshots() -> None:
    """Also where another instance takes over in between: the index has their number."""
    rig, a = Rig(ChainLength(counted=3)), Author("a")
    names = ("status", "task", "request_id", "data", "metadata", "tool_contexts")
    values: tuple[Any, ...] = ("x", "y", "z", {}, {}, {})
    most = [(SET, [name], value) for name, value in zip(names, values, strict=True)]
    rig.add(a, a.claim(), a.say("1"))
    for changes in ([most[0]], most, most):
        rig.add(a, a.change(*changes))
        rig.restart()
    assert rig.store.entry("a").changed_fields == (1, 6, 6)
    assert rig.kinds("a") == [FULL, *[INCREMENTAL] * 3]
    rig.add(a, a.change(*most))
    assert rig.kinds("a") == [FULL, *[INCREMENTAL] * 4], "13 of 33 were changed"
    rig.add(a, a.change(*most))
    assert (rig.kinds("a"), rig.store.entry("a").changed_fields) == ([FULL], ())


def test_without_memory_snapshots_are_read_back() -> None:
    """Full snapshots and merges need what was written before, from the store if need be."""
    rig, a, b = Rig(Outweigh(factor=1.0, increments=4), cache_bytes=0), Author("a"), Author("b")
    for author in (a, b):
        rig.add(author, author.claim(), author.say("x" * 3000))
    for n in range(30):
        rig.take((a.key, a.say(str(n) * 50)), (b.key, b.say(str(n) * 40)))
        rig.commit()
    assert rig.counts.merges
    assert rig.counts.fulls > 2
    assert rig.store.reads
    assert rig.counts.rebuilt == 0
    check_store(rig.store, rig.store.events)


def _spoil(rig: Rig, agent_id: str, which: int) -> None:
    offset = rig.chain(agent_id)[which].offset
    key, value = rig.store.snapshots[offset]
    rig.store.snapshots[offset] = (key, value[:-1] + bytes([value[-1] ^ 1]))


@pytest.mark.parametrize("which", [0, 1, 2])
def test_a_snapshot_that_fails_its_proof_is_replaced_from_the_events(which: int) -> None:
    """Damage is noticed, never built upon: the state is folded again from the log."""
    rig, a = Rig(ChainLength(longest=2, share=1e9), cache_bytes=0), Author("a")
    rig.add(a, a.claim(), a.say("1"))
    for n in range(3):
        rig.add(a, a.say(str(n)))
    assert rig.kinds("a") == [FULL, INCREMENTAL, INCREMENTAL, INCREMENTAL]
    _spoil(rig, "a", which)
    counts = rig.add(a, a.say("after"))
    assert (counts.rebuilt, counts.fulls) == (1, 1)
    check_store(rig.store, rig.store.events, previous=False)


def test_an_undecodable_snapshot_does_not_stop_the_partition() -> None:
    """Snapshots that lie side by side are read in one go: one without its last half stops no other
    agent, and its own agent's state is folded from the events.
    """
    rig, a = Rig(ChainLength(longest=1, share=1e9), cache_bytes=0), Author("a")
    rig.add(a, a.claim(), a.say("1"))
    rig.add(a, a.say("2"))
    rig.add(a, a.say("3"))
    offset = rig.chain("a")[1].offset
    key, value = rig.store.snapshots[offset]
    rig.store.snapshots[offset] = key, value[: len(value) // 2]
    counts = rig.add(a, a.say("after"))
    assert (counts.rebuilt, counts.fulls) == (1, 1)
    check_store(rig.store, rig.store.events, previous=False)


def test_increments_that_fail_their_proof_are_not_merged() -> None:
    """A merge would hide the damage under a new checksum."""
    rig, a = Rig(Outweigh(factor=1000.0, increments=5), cache_bytes=0), Author("a")
    rig.add(a, a.claim(), a.say("1"))
    for n in range(5):
        rig.add(a, a.say(str(n)))
    _spoil(rig, "a", -1)
    before = rig.chain("a")
    counts = rig.add(a, a.say("after"))
    assert (counts.merges, counts.increments) == (0, 1)
    assert rig.chain("a")[:-1] == before


def test_an_increment_that_leads_elsewhere_is_not_merged() -> None:
    """Right bytes of another history are no better than broken ones."""
    rig, a = Rig(Outweigh(factor=1000.0, increments=5), cache_bytes=0), Author("a")
    rig.add(a, a.claim(), a.say("1"))
    for n in range(5):
        rig.add(a, a.say(str(n)))
    offset = rig.chain("a")[-2].offset
    other = msgspec.structs.replace(decode_snapshot(rig.value(offset)), to_hash=bytes(32))
    rig.store.snapshots[offset] = (other.snapshot_id, seal(other).value())
    assert rig.add(a, a.say("after")).merges == 0


def test_events_that_do_not_lead_to_the_head_make_no_snapshot(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """With the snapshot broken and its events gone, what is left is written, and said."""
    rig, a = Rig(ChainLength(longest=0), cache_bytes=0), Author("a")
    rig.add(a, a.claim(), a.say("1"))
    rig.add(a, a.say("2"))
    _spoil(rig, "a", 0)
    log, rig.store.events = rig.store.events, []
    rig.accumulator.take(messages([(a.key, a.say("3"))], start=len(log)))
    counts = rig.commit()
    assert (counts.fulls, counts.increments, counts.full_failures) == (0, 1, 1)
    assert "do not lead to its head" in caplog.text


def test_an_invalid_state_gets_increments_until_it_is_valid() -> None:
    """No full snapshot is made of a state that may not be restored; nothing is lost meanwhile."""
    rig, a = Rig(), Author("a")
    rig.add(a, a.claim(), a.change((SET, ["step"], 5), (SET, ["max_steps"], 1)))
    assert rig.kinds("a") == [FULL, INCREMENTAL]
    assert rig.chain("a")[0].to_version == 0
    assert rig.counts.full_failures == 1
    check_store(rig.store, rig.store.events)
    for n in range(30):
        rig.add(a, a.change((SET, ["step"], n + 5)))
        check_store(rig.store, rig.store.events)
    rig.restart()
    for _ in range(3):
        rig.add(a, a.change(*STARTS, (SET, ["max_steps"], 1000)))
    assert rig.counts.full_failures < 8
    check_store(rig.store, rig.store.events)
    rig.restart()
    rig.add(a, a.change((SET, ["task"], "x" * 5000)))
    assert rig.kinds("a") == [FULL]
    assert rig.chain("a")[0].to_version > 30


def test_an_invalid_state_after_a_delete_starts_from_the_empty_one() -> None:
    """The chain of a second life begins where the first one ended."""
    rig, a = Rig(), Author("a")
    rig.add(a, a.claim(), a.say("1"))
    rig.add(a, a.raw("DELETE"), a.claim(), a.change((SET, ["step"], 1)))
    assert rig.kinds("a") == [FULL, INCREMENTAL]
    assert rig.chain("a")[0].to_version == 2
    check_store(rig.store, rig.store.events)


def test_what_outgrows_a_message_is_split() -> None:
    """A batch of many large changes becomes several increments, none over the limit."""
    rig, a = Rig(INCREMENTS_ONLY, limit=4000), Author("a")
    rig.add(a, a.claim(), a.say("1"))
    rig.add(a, *[a.change((SET, ["task"], str(n) * 1500)) for n in range(8)])
    assert len(rig.chain("a")) > 3
    assert max(p.size for p in rig.chain("a")) <= 4000
    check_store(rig.store, rig.store.events)


def test_a_state_over_the_limit_keeps_its_increments() -> None:
    """A full snapshot that fits into no message is not written; recovery reads the increments."""
    rig, a = Rig(limit=4000), Author("a")
    rig.add(a, a.claim(), *[a.say(str(n) * 1000) for n in range(8)])
    assert rig.kinds("a")[0] == FULL
    assert rig.counts.full_failures == 1
    assert max(p.size for p in rig.chain("a")) <= 4000
    check_store(rig.store, rig.store.events)


def test_a_change_in_parts_is_in_the_snapshots_whole() -> None:
    """As a change among others, and as the state that a new chain begins with."""
    rig, a = Rig(INCREMENTS_ONLY), Author("a")
    rig.add(a, a.claim(), a.say("1"))
    patch = encode_patch([(SET, ["data"], {"blob": bytes(3000)})])
    rig.take_large(a, "CHANGE", patch)
    rig.add(a, a.say("2"))
    assert rig.kinds("a") == [FULL, INCREMENTAL]
    assert rig.chain("a")[1].size > 3000
    check_store(rig.store, rig.store.events)
    rig.take_large(a, "RESTORE", encode_patch([*STARTS, (SET, ["data"], {"blob": bytes(5000)})]))
    rig.add(a, a.say("3"))
    assert rig.kinds("a") == [FULL, INCREMENTAL]
    assert rig.chain("a")[0].size > 5000
    check_store(rig.store, rig.store.events)
    rig.add(a, a.say("4"))
    check_store(rig.store, rig.store.events)


@pytest.mark.parametrize("kind", ["CHANGE", "RESTORE"])
def test_a_change_whose_parts_are_gone_is_never_passed_over(kind: str) -> None:
    """Nothing proves the agent from there on, until a whole state takes the place of its own."""
    rig, a, b = Rig(INCREMENTS_ONLY), Author("a"), Author("b")
    rig.add(a, a.claim(), a.say("1"))
    rig.take((b.key, b.claim()), (b.key, b.say("1")))
    rig.take_large(a, kind, encode_patch([(SET, ["data"], {"blob": bytes(300)})]))
    whole, rig.store.events = rig.store.events, [m for m in rig.store.events if m.key() != a.key]
    rig.commit()
    rig.store.events = whole
    rig.add(a, a.say("2"))
    with pytest.raises(InvalidState, match="does not start where"):
        check_store(rig.store, rig.store.events)
    rig.add(a, a.raw("RESTORE", encode_patch(STARTS)))
    rig.add(a, a.say("3"))
    check_store(rig.store, rig.store.events, previous=False)


@pytest.mark.parametrize("where", ["begin", "settle", "commit"])
def test_a_failed_commit_leaves_nothing_behind(where: str) -> None:
    """After a failure the partition is taken over again, and ends up as if nothing had been."""
    rig, a = Rig(), Author("a")
    rig.add(a, a.claim(), a.say("1"))
    before = dict(rig.store.index)
    rig.store.fail_at = where
    rig.take((a.key, a.say("2")))
    with pytest.raises(Failure):
        rig.commit()
    assert rig.store.index == before
    rig.restart()
    rig.commit()
    check_store(rig.store, rig.store.events)
    assert rig.store.entry("a").head.hash == a.hash


def test_dead_letters_hold_everything() -> None:
    """Reason, place, key, value and headers are in the record."""
    rig = Rig()
    rig.store.events.append(
        Message(topic="events", partition=0, offset=0, key=b"k", value=b"v", headers=[("h", b"1")])
    )
    rig.accumulator.take(rig.store.events)
    rig.commit()
    (value,) = rig.store.dead_letters
    letter = codec("DeadLetter").decode(value)
    assert (letter["key"], letter["value"]) == (b"k", b"v")
    assert (letter["topic"], letter["partition"], letter["offset"]) == ("events", 0, 0)
    assert letter["headers"] == [{"name": "h", "value": b"1"}]
    assert "Avro" in letter["reason"]


def test_a_skipped_change_of_an_agent_is_part_of_its_chain() -> None:
    """It may have been acknowledged: what its writer did afterwards extends it, and counts."""
    rig, a = Rig(), Author("a")
    rig.add(a, a.claim(), a.say("1"), a.newer(), a.say("2"))
    assert rig.accumulator.parked is not None
    assert rig.accumulator.parked.offset == 2
    assert "headwater skip-record 0@2" in rig.accumulator.parked.remedy
    rig.skip(2)
    rig.accumulator.take(rig.store.events)
    rig.commit()
    head = rig.store.entry("a").head
    assert (head.hash, head.version) == (a.hash, 3)
    check_store(rig.store, rig.store.events)
    letter = decode_letter(rig.store.dead_letters[0])
    assert (letter.value, letter.reason) == (
        rig.store.events[2].value(),
        "skipped by user:a: a test",
    )


def test_a_skipped_record_that_extends_no_head_changes_none() -> None:
    """It is another application's, a fenced writer's, or of an agent that does not exist."""
    rig, a, fenced = Rig(), Author("a"), Author("a")
    rig.take((a.key, a.claim()), (b"order-17", fenced.newer()), (a.key, fenced.newer()))
    rig.take((a.key, a.say("1")))
    for offset in (1, 2):
        rig.skip(offset)
        rig.accumulator.take(rig.store.events)
    rig.commit()
    assert rig.store.entry("a").head.hash == a.hash
    assert b"order-17" not in rig.store.index
    assert rig.store.position().dead_letters == 2
    check_store(rig.store, rig.store.events)


def test_a_release_that_could_read_a_skipped_record_skips_it_as_well() -> None:
    """All releases reach the same head, and the same state."""
    rig, a = Rig(), Author("a")
    log = [a.claim(), a.say("1"), a.say("2"), a.say("3")]
    rig.take(*[(a.key, value) for value in log])
    rig.skip(2)
    rig.accumulator.take(rig.store.events)
    rig.commit()
    entry = rig.store.entry("a")
    assert (entry.head.hash, entry.head.version) == (a.hash, 3)
    proved = verify_chain(chain_at(rig.store.fetch_snapshots, "a", entry.snapshots), entry)
    assert (proved.document["messages"], proved.inapplicable) == (["1", "3"], 1)
    check_store(rig.store, rig.store.events)


def test_the_dead_letter_of_a_large_foreign_record_is_bounded() -> None:
    """Parts of key, value, headers and reason, their sizes, and the hash of the whole value."""
    rig, large = Rig(), b"x" * 3_000_000
    headers: list[tuple[str, str | bytes | None]] = [("h" * 5000, large), ("more", large)]
    rig.store.events.append(
        Message(topic="events", partition=0, offset=0, key=large, value=large, headers=headers)
    )
    rig.accumulator.take(rig.store.events)
    rig.commit()
    (value,) = rig.store.dead_letters
    assert len(value) < 100_000
    letter = decode_letter(value)
    assert (letter.key_size, letter.value_size) == (3_000_000, 3_000_000)
    assert (letter.headers_size, letter.sha256) == (6_005_004, sha256(large).digest())
    assert letter.value and large.startswith(letter.value) and not letter.is_whole


@pytest.mark.parametrize(
    "patches",
    [
        [b"\x93\x00", b"\x01", b"\x02\x03"],
        [b"", b"\xc1", b"\x90"],
        [b"\x90\x90"],
        [b"\x91" * 600 + b"\x00", b"\x90"],
    ],
)
def test_bytes_that_are_no_patch_shift_nothing(patches: list[bytes]) -> None:
    """Whatever an owner writes as a patch, an increment's array has each patch in its place."""
    assert len(split_patches(payload_of(patches))) == len([p for p in patches if p])
    rig, a = Rig(INCREMENTS_ONLY), Author("a")
    rig.add(a, a.claim(), a.say("1"))
    rig.add(a, *[a.raw("CHANGE", patch) for patch in patches], a.say("2"))
    check_store(rig.store, rig.store.events)
    assert rig.kinds("a") == [FULL, INCREMENTAL]


def test_an_increment_can_be_split_by_a_reader_deep_in_its_own_calls() -> None:
    """Patches nested almost to the recursion limit apply to nothing, and do no harm."""
    levels = 900_000  # C code has its own limit
    payload = payload_of([b"\x91" * levels + b"\x00", b"\x90"])

    def deep(levels: int) -> list[bytes]:
        return deep(levels - 1) if levels else split_patches(payload)

    assert deep(200) == [b"\xc0", b"\x90"]


def test_payloads_are_what_their_patches_are() -> None:
    """Sound patches go in as they are."""
    patches = [encode_patch([(SET, ["step"], n)]) for n in range(5)]
    assert split_patches(payload_of(patches)) == patches
    with pytest.raises(UndecodableRecord):
        split_patches(b"\xdd\x00\x00\x00\x01")


def test_a_commit_counts_what_it_took_in() -> None:
    """Records, refused ones and dead letters; agents and their changes of status; bytes."""
    rig, a, b = Rig(), Author("a"), Author("b")
    first, second = a.claim(), a.change((SET, ["status"], "reading"))
    rig.take((a.key, first), (a.key, second), (a.key, second), (b.key, b.claim()), (a.key, b"no"))
    rig.take((a.key, a.say("status")), (a.key, a.change((SET, ["data", "status"], "none of ours"))))
    counts = rig.commit()
    (value,) = rig.store.commits
    record = codec("CompactorCommit").decode(value)
    assert (record["start"], record["next_offset"], record["events"]) == (0, 7, 7)
    assert (record["refused"], record["dead_letters"], record["agents"]) == (1, 1, 2)
    assert record["written_bytes"] == counts.snapshot_bytes + counts.index_bytes
    assert record["event_bytes"] > len(first) + len(second)
    assert record["took_ms"] > 0 and record["node_id"] == "compactor-1"
    # Only that of the state itself counts; `say` sets it too, so that the state is valid.
    assert record["status_changes"] == 2


def test_an_aborted_commit_and_its_successor_have_the_same_start() -> None:
    """So a reader who sees both knows which one counts."""
    rig, a = Rig(), Author("a")
    rig.add(a, a.claim(), a.say("1"))
    rig.take((a.key, a.say("2")))
    rig.store.fail_at = "commit"
    try:
        rig.commit()
    except Failure:
        rig.restart()
    rig.take((a.key, a.say("3")))
    rig.commit()
    assert [codec("CompactorCommit").decode(v)["start"] for v in rig.store.commits] == [0, 2]
    assert [codec("CompactorCommit").decode(v)["events"] for v in rig.store.commits] == [2, 2]
