"""Compares a replay with every other record of how far an agent had come.

A hash chain proves that a state is right, but not that it is the newest.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from headwater.backup.restore.mends import unknown_hash, unknown_head
from headwater.concurrency.clock import wall_ms
from headwater.errors import UnsupportedFormat
from headwater.kafka.consume.reader import TopicReader
from headwater.log.chain import partition_of
from headwater.log.checkpoints import checkpoint_key, decode_checkpoint, is_state_key
from headwater.log.fold import OUTSIDE, Admission, Head, admit, advance
from headwater.log.lifecycle.deletions import DELETED, Deletion, decode_deletion, is_deletion_key
from headwater.log.lifecycle.entry import LIFE_KEY, after_missed_deletion, encode_life
from headwater.log.messages.inboxes import is_inbox
from headwater.log.records import SKIPPED, StateChange
from headwater.log.snapshots.encoding import IndexEntry, Pointer
from headwater.log.snapshots.full_and_incremental import decode_entry, encode_entry, version_in
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS, check_head
from headwater.log.snapshots.life_table import life_in
from headwater.wire import codec

from .junctions import UNKNOWN_VERSION, Junction, PartitionHistory
from .scratch import ScratchStore

_UNREADABLE = (*VERIFICATION_ERRORS, UnsupportedFormat)
_NOWHERE = -1
_RACE_MS = 120_000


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

    def __init__(
        self, store: ScratchStore, partitions: int, history: PartitionHistory, *, have_gap: bool
    ) -> None:
        self.history, self._head = history, store.head
        self._store, self._partitions, self._have_gap = store, partitions, have_gap
        self._ahead: dict[bytes, _Sighting] = {}
        self._confirmed: set[bytes] = set()
        self._forked: set[bytes] = set()
        self._first_digests: set[bytes] = set()
        self._races_end_ms = 0

    def read_fork(self, start: int, until: int) -> None:
        """Find the agents that an earlier rebuild gave another head than they have now. Call it
        when the replay is at ``start``, where the events ended at that rebuild.

        No process ran then, so an agent's next change extends that head, or a claim of it. The
        replay would refuse all changes of another head, although they were acknowledged.
        """
        heads: dict[bytes, list[Head]] = {}
        fits: dict[bytes, bool] = {}
        for _, change in self._store.changes(start, until):
            key = change.agent_id.encode()
            if fits.get(key) or change.kind in OUTSIDE or change.digest in self.history.mends:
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

    def join(self, junction: Junction) -> bool:
        """Call it when the replay is there. Moves the agent to the junction's head, and returns
        whether it did. A replay that has found the lost events keeps its own head, unless
        acknowledged changes extend the other one.
        """
        head, key = junction.head, junction.head.agent_id.encode()
        found = self._head(key)
        is_there = (found.hash, found.sequence) == (head.hash, head.sequence)
        is_behind = (found.epoch, found.sequence) < (head.epoch, head.sequence)
        if not (is_there or is_behind or key in self._forked):
            self._withdraw(junction)
            return False
        if head.version == UNKNOWN_VERSION:
            unversioned = found.sequence - found.version if is_behind else 0
            head = replace(head, version=head.sequence - unversioned)
        self._forked.discard(key)
        if is_there:
            return False
        snapshots = self._store.snapshots
        for each in [e for e in snapshots.records.of_agent(key) if e.value]:
            if version_in(each.key) > head.version:
                snapshots.put(each.key, None)
        if junction.deletion is None:
            self._move(key, head)
        else:
            self._delete(junction.deletion)
        return True

    def _withdraw(self, junction: Junction) -> None:
        """An agent that a rebuild took for lost is not deleted, now that its events were found."""
        key, marks = checkpoint_key(junction.head.agent_id, DELETED), self._store.checkpoints
        if (value := marks.get(key)) and decode_deletion(value).hash == junction.mend:
            marks.put(key, None)

    def read_checkpoints(self) -> None:
        """Call it first after the replay, because it also applies missed deletions."""
        for key, value in self._store.checkpoints.items():
            if not is_state_key(key):
                found = decode_checkpoint(value)
                agent = found.agent_id.encode()
                if self._note(agent, 0, 0, found.version, "checkpoints") and is_deletion_key(key):
                    self._delete(Deletion.of(found))

    def _delete(self, deletion: Deletion) -> None:
        key, head, index = deletion.agent_id.encode(), deletion.head, self._store.index
        self._forked.discard(key)
        index.put(key, encode_entry(IndexEntry(head, head.hash, ())))
        if not is_inbox(key):
            life = life_in(index.get(LIFE_KEY + key))
            life = after_missed_deletion(life, deletion.version, deletion.epoch, deletion.at)
            index.put(LIFE_KEY + key, encode_life(life))

    def read_index(self, topic: TopicReader, *, is_recent: bool) -> None:
        """Compare with the former index, which ``is_recent`` if it includes the deleted events."""
        for key, value in self._newest(topic):
            with suppress(*_UNREADABLE):
                check_head(entry := decode_entry(value))
                head = entry.head
                if head.agent_id.encode() == key and head.record not in self.history.mends:
                    # The version of a blocked head is only an upper bound.
                    version = 0 if head.hash == unknown_hash(key) else head.version
                    self._note(key, head.epoch, head.sequence, version, "index")
                    self._confirm(key, head.hash if is_recent else b"")

    def read_snapshots(self, topic: TopicReader) -> None:
        """Compare with the former snapshots."""
        for key, value in self._newest(topic):
            if version_in(key) > self._head(agent := key.partition(b"\0")[0]).version:
                with suppress(*_UNREADABLE):
                    found = codec("Snapshot").decode(value)
                    numbers = found["epoch"], found["sequence"], found["to_version"]
                    self._note(agent, *numbers, "snapshots")

    def _newest(self, topic: TopicReader) -> Iterator[tuple[bytes, bytes]]:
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
            keys = None if self._have_gap else suspects
            for _, change in store.changes(store.events.first, store.position.next_offset, keys):
                key = change.agent_id.encode()
                if change.kind not in OUTSIDE and change.digest not in self.history.mends:
                    self._note(key, change.epoch, change.sequence, 0, "events")
                if not self._may_have_lost_race(change):
                    self._confirm(key, change.digest)
        for key, (_, block) in self.history.blocks.items():
            self._note(key, block.epoch, block.sequence, 0, "events")

    def _may_have_lost_race(self, change: StateChange) -> bool:
        """Just after the gap, the replay admits a refused change if its rival is missing."""
        self._races_end_ms = self._races_end_ms or change.created_at + _RACE_MS
        if change.created_at > self._races_end_ms:
            return False
        self._first_digests.add(change.digest)
        is_unclaimed = change.kind == "CHANGE" and change.nonce is None
        return is_unclaimed and change.prev not in self._first_digests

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

    def _confirm(self, key: bytes, chain_hash: bytes) -> None:
        """A claim confirms nothing, since it extends any head."""
        entry = self._store.entry(key) if self._have_gap else None
        if entry is not None and chain_hash in (entry.head.hash, entry.prev):
            self._confirmed.add(key)

    def unconfirmed(self) -> Iterator[str]:
        """The agents that may have changed in the gap, although no record shows it."""
        for key, _ in self._store.index.items() if self._have_gap else ():
            is_known = key.startswith(b"!") or key in self._ahead or key in self._confirmed
            if not is_known and self._head(key).exists:
                yield key.decode(errors="replace")

    def outdated(self) -> dict[str, str]:
        """The ids that lack changes, each with the reason."""
        reasons = {}
        for key, seen in self._ahead.items():
            head = self._head(key)
            if key in self._forked:
                cause = "it continued from another state after an earlier rebuild"
            elif _is_ahead(seen, head):
                cause = f"the topic {seen.topic} shows later records"
            else:
                continue
            reasons[head.agent_id] = f"its replay ends at version {head.version}, but {cause}"
        return reasons

    def block(self, key: bytes) -> None:
        """Give an outdated agent a head that nothing verifies, so that it waits for a repair
        instead of repeating its work.
        """
        head, seen = self._head(key), self._ahead[key]
        sequence = max(seen.sequence, seen.version, head.sequence + 1)
        epoch, version = max(seen.epoch, head.epoch), self._version_at(key, sequence)
        _, noted = self.history.blocks.get(key, (0, None))
        if noted is not None and noted.sequence == sequence:
            version = noted.version
        version = max(version, seen.version, head.version)
        head = replace(head, updated_at=head.updated_at or wall_ms())  # all its records are lost
        self._move(key, unknown_head(head, epoch=epoch, sequence=sequence, version=version))

    def _version_at(self, key: bytes, sequence: int) -> int:
        """Events have no versions, so this takes an upper bound: no version may be used twice. A
        version never exceeds its sequence number, which is the only bound after a fork.
        """
        head = self._head(key)
        return sequence - (0 if key in self._forked else head.sequence - head.version)

    def _move(self, key: bytes, head: Head) -> None:
        """Its earlier versions stay readable."""
        entry = self._store.entry(key)
        kept = [p for p in (entry.snapshots if entry else ()) if p.to_version <= head.version]
        lost = Pointer(_NOWHERE, min(self._head(key).version, head.version), head.version, 0)
        self._store.index.put(key, encode_entry(IndexEntry(head, head.hash, (*kept, lost))))


def _extends(change: StateChange, head: Head) -> bool:
    # An agent's blocked heads all have the same hash.
    return (change.prev, change.sequence) == (head.hash, head.sequence + 1)


def _is_ahead(seen: _Sighting, head: Head) -> bool:
    return seen.version > head.version or (seen.epoch, seen.sequence) > (head.epoch, head.sequence)
