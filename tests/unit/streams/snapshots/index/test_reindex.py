"""Index entries that are written anew say what the lost ones said, or are refused."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import pytest

from headwater.errors import Unprovable
from headwater.log.chain import NO_RECORD
from headwater.log.records import parse
from headwater.log.snapshots.chunks import decode_snapshot, is_chunk_key
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.full_and_incremental import encode_entry
from headwater.recovery.fallbacks import Event, Events
from streams.snapshots.index.reindex import entry_at
from tests.support.compaction import Author, check_entry, check_store, folded, messages
from tests.support.rig import Rig


def rebuilt(rig: Rig, first: int = 0) -> IndexEntry:
    """The entry of agent "a", from what there is where events before ``first`` were deleted."""
    store = rig.store
    snapshots = {
        offset: decode_snapshot(value, store.fetch_snapshots)
        for offset, (key, value) in store.snapshots.items()
        if not is_chunk_key(key.encode())
    }
    own = [
        Event(offset=m.offset() or 0, change=parse(m.key(), m.value()), value=m.value() or b"")
        for m in store.events[first:]
    ]
    return entry_at("a", store.position().next_offset, snapshots, Events(first=first, own=own))


def write(rig: Rig, *values: bytes) -> None:
    """Records that the compactor has not taken in."""
    log = rig.store.events
    log += messages([(b"a", value) for value in values], start=len(log))


def go_on_with(rig: Rig, entry: IndexEntry, author: Author) -> None:
    """A new instance of the compactor reads the entry and takes in what the agent does next."""
    rig.store.index[b"a"] = encode_entry(entry)
    rig.restart()
    rig.add(author, author.say("next"))
    check_store(rig.store, rig.store.events, previous=False)


STEPS = {
    "claimed": "c",
    "changed": "cs",
    "in increments": "csssss",
    "released": "cssr",
    "claimed again": "cssrc",
    "deleted": "cssd",
    "begun anew": "cssdcs",
}


@pytest.mark.parametrize("history", STEPS.values(), ids=STEPS)
def test_an_entry_follows_from_snapshots_and_events(history: str) -> None:
    """Head, owner and state are those of the log, and the compactor continues from there."""
    rig, a = Rig(), Author("a")
    kinds: dict[str, Callable[[], bytes]] = {
        "c": a.claim,
        "s": lambda: a.say("x"),
        "r": lambda: a.raw("RELEASE"),
        "d": lambda: a.raw("DELETE"),
    }
    for step in history:
        rig.add(a, kinds[step]())
    entry, truth = rebuilt(rig), folded(rig.store.events, len(rig.store.events))["a"]
    if entry.head.record == NO_RECORD:  # which serves to recognise a repeated record
        made = {"record": truth.head.record, "updated_at": truth.head.updated_at}
        entry = msgspec.structs.replace(entry, head=msgspec.structs.replace(entry.head, **made))
    check_entry(entry, truth, rig.store.fetch_snapshots)
    if not truth.head.owned:
        rig.add(a, a.claim())
        entry = rebuilt(rig)
    go_on_with(rig, entry, a)


def test_deleted_events_are_missed_unless_the_next_one_extends_the_snapshots() -> None:
    """Between a snapshot and a claim there may have been another claim, and changes under it."""
    rig, a = Rig(), Author("a")
    rig.add(a, a.claim(), a.say("1"))
    with pytest.raises(Unprovable, match="were deleted"):
        rebuilt(rig, first=3)
    write(rig, a.say("2"))
    go_on = rebuilt(rig, first=2)
    assert (go_on.head.version, go_on.head.lease_ms) == (1, 3000)
    other, b = Rig(), Author("a")
    other.add(b, b.claim(), b.say("1"))
    other.add(b, b.raw("RELEASE"))
    write(other, b.claim())
    with pytest.raises(Unprovable, match="were deleted"):
        rebuilt(other, first=3)


def test_a_change_that_no_snapshot_holds_is_missed() -> None:
    """The compactor had written one, and it is gone."""
    rig, a = Rig(), Author("a")
    rig.add(a, a.claim(), a.say("1"))
    rig.store.snapshots.clear()
    with pytest.raises(Unprovable, match="no snapshot holds version 1"):
        rebuilt(rig)
