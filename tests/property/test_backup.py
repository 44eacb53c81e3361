"""Whatever is killed whenever, a backup holds everything once, and gives everything back."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from headwater.backup.format import SNAPSHOTS
from headwater.backup.names import Manifest
from headwater.backup.verify import AgentVerification, verify_states
from headwater.log.snapshots.chunks import decode_snapshot
from headwater.log.snapshots.full_and_incremental import decode_entry
from headwater.state.model import state_hash
from tests.property.strategies import examples
from tests.support.backup import EVENTS_START, HOLE, Bench
from tests.support.compaction import Author, check_entry, check_previous, folded
from tests.support.rig import Rig

DEEDS = st.sampled_from(
    ["say"] * 6 + ["large", "delete", "commit", "commit", "copy", "kill", "lose", "find"]
)


@pytest.mark.slow
@given(st.lists(st.tuples(DEEDS, st.integers(0, 2)), min_size=20, max_size=80))
@settings(max_examples=examples(120))
def test_any_history_is_backed_up_and_given_back(deeds: list[tuple[str, int]]) -> None:
    """Changes, commits, copies and kills in any order, while segments vanish and return: nothing is
    missing, nothing comes twice, all is proved from the backup alone, and a rebuilt cluster has the
    same heads and states. Retention is never told of more than the backup has.
    """
    rig = Rig(limit=900_000)
    bench = Bench(rig)
    authors = [Author(name) for name in ("a", "b", "c")]
    for number, (deed, who) in enumerate(deeds):
        author = authors[who]
        if deed == "commit":
            rig.commit()
        elif deed in ("copy", "kill"):
            bench.copy(who if deed == "kill" else None)
            _check_pin(bench)
        elif deed == "lose":
            bench.lose(who)
        elif deed == "find":
            bench.find_again()
        elif not author.epoch or deed == "delete":
            gone = [author.raw("DELETE")] if author.epoch else []
            rig.take(*[(author.key, v) for v in (*gone, author.claim())])
        else:
            text = str(number) * (900 if deed == "large" else 20)
            rig.take((author.key, author.say(text)))
    rig.commit()
    bench.copy()
    _check_once(bench)
    _check_proved(bench)
    _check_rebuilt(bench)


def test_segments_that_vanish_are_copied_again() -> None:
    """From the first one that is missing on; retention is told to keep what comes after it."""
    rig = Rig(limit=900_000)
    bench = Bench(rig, most_segments=99)
    author = Author("a")
    rig.take((author.key, author.claim()))
    for number in range(3):
        rig.take((author.key, author.say(str(number) * 900)))
        rig.commit()
        bench.copy()
    bench.lose(1)
    assert len(bench.archive.chain(0)) == 1
    bench.copy()
    first, second = bench.pins.written[-2:]
    assert first is not None
    assert second is not None
    assert first.snapshots < second.snapshots
    assert first.events < second.events
    _check_once(bench)
    _check_proved(bench)


def _check_once(bench: Bench) -> None:
    found = [
        item.offset
        for name in bench.archive.chain(0)
        for item in bench.archive.read(name).items
        if item.topic == SNAPSHOTS
    ]
    assert found == sorted(set(found))
    newest = {key: offset for offset, (key, _) in sorted(bench.rig.store.snapshots.items())}
    assert set(newest.values()) <= set(found) <= bench.rig.store.snapshots.keys()


def _check_pin(bench: Bench) -> None:
    pin = bench.pins.written[-1]
    assert pin is not None
    reach = bench.archive.reach(0)
    assert (pin.snapshots, pin.checkpoints) <= (reach.snapshots, reach.checkpoints)
    assert pin.events <= bench.archive.position(0)


def _check_proved(bench: Bench) -> None:
    bench.archive.begin(Manifest(partitions=1, prefix="", cluster_id="", created_at=0))
    truth = folded(bench.rig.store.events, len(bench.rig.store.events))
    found = {}
    for each in verify_states(bench.archive):
        assert isinstance(each, AgentVerification)
        assert each.problem is None
        found[each.agent_id] = each.hash, each.state_hash
    assert found == {
        name: (agent.head.hash, state_hash(name, agent.document)) for name, agent in truth.items()
    }


def _check_rebuilt(bench: Bench) -> None:
    part, snapshots, index = bench.rebuilt()

    def fetch(offsets: Sequence[int]) -> dict[int, bytes]:
        assert HOLE not in offsets or HOLE not in snapshots
        return {offset: snapshots[offset] for offset in offsets if offset in snapshots}

    truth = folded(bench.rig.store.events, len(bench.rig.store.events))
    assert index.keys() == {name.encode() for name in truth}
    for key, value in index.items():
        check_entry(decode_entry(value), truth[key.decode()], fetch)
        check_previous(decode_entry(value), fetch)
    relocation = bench.relocation(part)
    for value in snapshots.values():
        assert decode_snapshot(value, fetch).events_offset == EVENTS_START - 1
    for _, value in bench.rig.store.snapshots.values():
        assert relocation.snapshot(value) == relocation.snapshot_slowly(value)


def test_a_backup_that_was_stopped_for_long_copies_everything_again() -> None:
    """Kafka no longer has the tombstones of what was deleted meanwhile, so nothing else removes it
    from the backup. Wherever that is killed, the backup proves its agents.
    """
    rig = Rig(limit=900_000)
    bench = Bench(rig, segment_bytes=300, most_segments=99)
    author = Author("a")
    rig.take((author.key, author.claim()), (author.key, author.say("first")))
    rig.commit()
    bench.copy()
    bench.archive.begin(Manifest(partitions=1, prefix="", cluster_id="", created_at=0))
    deleted = listed(rig, author)[0]
    while deleted in listed(rig, author):
        rig.take((author.key, author.say("again" * 200)))
        rig.commit()
    del rig.store.snapshots[deleted]
    bench.restart(days=1)
    bench.copy()
    assert deleted in copied(bench)  # a daily backup copies only what is new
    bench.restart(days=1.1)
    for calls in range(8):
        bench.copy(calls)
        assert [
            each.problem
            for each in verify_states(bench.archive)
            if isinstance(each, AgentVerification)
        ] == [None]
    assert deleted not in copied(bench)
    _check_once(bench)
    _check_proved(bench)


def listed(rig: Rig, author: Author) -> list[int]:
    """The offsets of the snapshots that the index lists."""
    return [pointer.offset for pointer in decode_entry(rig.store.index[author.key]).snapshots]


def copied(bench: Bench) -> set[int]:
    """The offsets of the snapshots in the backup."""
    chain = bench.archive.chain(0)
    items = [item for name in chain for item in bench.archive.read(name).items]
    return {item.offset for item in items if item.topic == SNAPSHOTS}
