"""Compares a replay with every other record of how far an agent had come.

A hash chain proves that a state is right, but not that it is the newest.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from contextlib import suppress
from hashlib import sha256
from itertools import chain
from typing import NamedTuple

from confluent_kafka import Message
from msgspec.structs import replace

from headwater.errors import UndecodableRecord, UnsupportedFormat
from headwater.kafka.reader import Topic
from headwater.log.chain import NO_RECORD, partition_of
from headwater.log.checkpoints import decode_checkpoint, is_state_key
from headwater.log.deletions import Deletion, is_deletion_key
from headwater.log.fold import OUTSIDE, Admission, Head, admit, advance, genesis
from headwater.log.life_table import life_in
from headwater.log.lives import LIFE_KEY, after_missed_deletion, encode_life
from headwater.log.records import SKIPPED, StateChange, parse
from headwater.log.snapshots import (
    PROOF_ERRORS,
    IndexEntry,
    Pointer,
    check_head,
    decode_entry,
    encode_entry,
    version_in,
)
from headwater.wire import codec

from .scratch import ScratchStore

_UNREADABLE = (*PROOF_ERRORS, UnsupportedFormat)
_NOWHERE = -1


class _Sighting(NamedTuple):
    """The highest numbers in an agent's records, and the first topic that showed a loss."""

    epoch: int
    sequence: int
    version: int
    topic: str


class ReplayEvidence:
    """Finds the agents whose replay in ``store`` has ended too early. A damaged record is no
    evidence. If the events ``have_gap``, an agent also needs a record that confirms its head.
    """

    def __init__(self, store: ScratchStore, partitions: int, *, have_gap: bool) -> None:
        self._store, self._partitions, self._have_gap = store, partitions, have_gap
        self._ahead: dict[bytes, _Sighting] = {}
        self._confirmed: set[bytes] = set()
        self._forked: set[bytes] = set()
        self._deleted: set[bytes] = set()

    def read_fork(self, start: int, until: int) -> None:
        """Find the agents that an earlier rebuild gave another head than they have now. Call it
        when the replay is at ``start``, where the events ended at that rebuild.

        No process ran then, so an agent's next change extends that head, or a claim of it. The
        replay would refuse all changes of another head, although they were acknowledged.
        """
        heads: dict[bytes, list[Head]] = {}
        fits: dict[bytes, bool] = {}
        skipped = frozenset(skip.digest for skip in self._store.skips.values())
        for message in chain.from_iterable(self._store.events.batches(start, until)):
            if not (key := message.key()) or fits.get(key):
                continue
            try:
                change = parse(key, message.value(), skipped)
            except UndecodableRecord:
                continue
            except UnsupportedFormat:
                break  # it parks the replay
            if change.kind in OUTSIDE:
                continue
            known = heads.get(key) or heads.setdefault(key, [self._head(key)])
            if change.kind in ("CLAIM", SKIPPED):
                if admit(known[-1], change) is Admission.ADMITTED:
                    known.append(advance(known[-1], change))
            else:
                fits[key] = any(_extends(change, head) for head in known)
                if fits[key]:
                    del heads[key]
        self._forked.update(key for key, is_fitting in fits.items() if not is_fitting)

    def read_checkpoints(self) -> None:
        """Call it first after the replay, because it also applies missed deletions."""
        for key, value in self._store.checkpoints.items():
            if not is_state_key(key):
                found = decode_checkpoint(value)
                agent = found.agent_id.encode()
                if self._note(agent, 0, 0, found.version, "checkpoints") and is_deletion_key(key):
                    self._delete(Deletion.of(found))

    def _delete(self, deletion: Deletion) -> None:
        key, index, head = deletion.agent_id.encode(), self._store.index, deletion.head
        self._deleted.add(key)
        life = life_in(index.get(LIFE_KEY + key))
        life = after_missed_deletion(life, deletion.version, deletion.epoch, deletion.at)
        index.put(key, encode_entry(IndexEntry(head, head.hash, ())))
        index.put(LIFE_KEY + key, encode_life(life))

    def read_index(self, topic: Topic, *, is_recent: bool) -> None:
        """Compare with the former index, which ``is_recent`` if it includes the deleted events."""
        for key, value in self._newest(topic):
            with suppress(*_UNREADABLE):
                check_head(entry := decode_entry(value))
                head = entry.head
                if head.agent_id.encode() == key and head.hash != _unknown_hash(key):
                    self._note(key, head.epoch, head.sequence, head.version, "index")
                    self._confirm(key, head.record if is_recent else None)

    def read_snapshots(self, topic: Topic) -> None:
        """Compare with the former snapshots."""
        for key, value in self._newest(topic):
            if version_in(key) > self._head(agent := key.partition(b"\0")[0]).version:
                with suppress(*_UNREADABLE):
                    found = codec("Snapshot").decode(value)
                    numbers = found["epoch"], found["sequence"], found["to_version"]
                    self._note(agent, *numbers, "snapshots")

    def _newest(self, topic: Topic) -> Iterator[tuple[bytes, bytes]]:
        """Each agent's last record in each batch, up to any damage of the log."""
        with suppress(*_UNREADABLE):
            for batch in topic.batches(self._store.events.partition):
                last = {(m.key() or b"!").partition(b"\0")[0]: m for m in batch if m.value()}
                own = (message for agent, message in last.items() if not agent.startswith(b"!"))
                yield from ((each.key() or b"", each.value() or b"") for each in own)

    def read_events(self) -> None:
        """Compare with the events that follow a missing or unreadable one, or a fork. Other
        refused events were never acknowledged.
        """
        store = self._store
        suspects = store.with_letters | self._forked
        if self._have_gap or suspects:
            for batch in store.events.batches(store.events.first, store.position.next_offset):
                self._take_events(batch, None if self._have_gap else suspects)

    def _take_events(self, batch: list[Message], keys: Container[bytes] | None) -> None:
        for message in batch:
            if (key := message.key()) and (keys is None or key in keys):
                with suppress(*_UNREADABLE):
                    if (change := parse(key, message.value())).kind not in OUTSIDE:
                        self._note(key, change.epoch, change.sequence, 0, "events")
                        self._confirm(key, change.digest)

    def _head(self, key: bytes) -> Head:
        entry = self._store.entry(key)
        return entry.head if entry else genesis(key.decode(errors="replace"))

    def _note(self, key: bytes, epoch: int, sequence: int, version: int, topic: str) -> bool:
        seen = _Sighting(epoch, sequence, version, topic)
        is_own = partition_of(key, self._partitions) == self._store.events.partition
        is_ahead = is_own and _is_ahead(seen, self._head(key))
        if not (is_ahead or (is_own and key in self._forked)):
            return False
        known = self._ahead.get(key, seen)
        self._ahead[key] = known._replace(
            epoch=max(epoch, known.epoch),
            sequence=max(sequence, known.sequence),
            version=max(version, known.version),
        )
        return is_ahead

    def _confirm(self, key: bytes, record: bytes | None) -> None:
        if self._have_gap and record == self._head(key).record:
            self._confirmed.add(key)

    def unconfirmed(self) -> Iterator[str]:
        """The agents that may have changed in the gap, although no record shows it."""
        for key, _ in self._store.index.items() if self._have_gap else ():
            is_known = key.startswith(b"!") or key in self._ahead or key in self._confirmed
            if not is_known and self._head(key).exists:
                yield key.decode(errors="replace")

    def block_outdated(self) -> dict[str, str]:
        """Give the agents that lack changes a head that nothing proves, so that they wait for a
        repair instead of repeating their work. Returns the reasons by agent id.
        """
        reasons = {}
        for key, seen in self._ahead.items():
            head = self._head(key)
            if key in self._forked and key not in self._deleted:
                cause = "it continued from another state after an earlier rebuild"
            elif _is_ahead(seen, head):
                cause = f"the topic {seen.topic} shows later records"
            else:
                continue
            reasons[head.agent_id] = f"its replay ends at version {head.version}, but {cause}"
            self._block(key, head, seen)
        return reasons

    def _block(self, key: bytes, head: Head, seen: _Sighting) -> None:
        """Events have no versions, so this takes an upper bound: no version may be used twice. A
        version never exceeds its sequence number, which is the only bound after a fork.
        """
        sequence, unknown = max(seen.sequence, seen.version, head.sequence + 1), _unknown_hash(key)
        unversioned = 0 if key in self._forked else head.sequence - head.version
        version = max(seen.version, sequence - unversioned)
        numbers = {"epoch": max(seen.epoch, head.epoch), "sequence": sequence, "version": version}
        lost = replace(head, hash=unknown, record=NO_RECORD, nonce=None, deleted=False, **numbers)
        entry = self._store.entry(key)
        pointers = (
            *(entry.snapshots if entry else ()),
            Pointer(_NOWHERE, head.version, version, 0),
        )
        self._store.index.put(key, encode_entry(IndexEntry(lost, unknown, pointers)))


def _extends(change: StateChange, head: Head) -> bool:
    # An agent's blocked heads all have the same hash.
    return (change.prev, change.sequence) == (head.hash, head.sequence + 1)


def _is_ahead(seen: _Sighting, head: Head) -> bool:
    return seen.version > head.version or (seen.epoch, seen.sequence) > (head.epoch, head.sequence)


def _unknown_hash(key: bytes) -> bytes:
    return sha256(b"unknown head\0" + key).digest()
