"""Reads an agent's checkpoints, from their topic and from events after the compactor's position."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec
from confluent_kafka import Message

from headwater.config.checkpoint_policy import CheckpointPolicy
from headwater.config.tables import merge_own_policy, with_own_policy
from headwater.errors import AgentNotFound, PointNotFound, UndecodableRecord, UnsupportedFormat
from headwater.log.checkpoint_markers import Forget, read_note, read_policy
from headwater.log.checkpoints import (
    POLICY_KEY,
    Checkpoint,
    CheckpointState,
    decode_checkpoint,
    decode_state,
    mark,
    noted,
    split_key,
)
from headwater.log.fastpath import MovingHead
from headwater.log.fold import OUTSIDE, Admission, Head, admit, advance, genesis
from headwater.log.lifecycle.deletions import (
    DELETED,
    DELETION_KEYS,
    ERASED,
    Deletion,
    deletion_mark,
)
from headwater.log.records import StateChange, parse
from headwater.log.snapshots.encoding import IndexEntry
from headwater.recovery.index import IndexPartition, read_newest
from headwater.recovery.recover import Recovery


def list_checkpoints(
    recovery: Recovery, agent_id: str, *, until: int | None = None
) -> list[Checkpoint]:
    """The checkpoints of an agent, newest first, without deleted and expired ones.

    Includes all events to the end of the agent's partition, or to before offset ``until``, and
    waits for the log to grow that far. Raises :class:`AgentNotFound` for an agent that was never in
    the log. A deleted agent keeps its checkpoints until they expire; a new agent with its id does
    not list them.
    """
    held = _read(recovery, agent_id, until)
    stored = [each for each in map(held.get, held.checkpoints) if each]
    kept = [each for each in stored if not each.deleted]
    if held.head.exists and (marked := held.get(DELETED)) is not None:
        deletion = Deletion.of(marked)
        later = [each for each in kept if each.version >= deletion.version]
        is_undone = any(deletion.is_undone_by(each.checkpoint_id) for each in stored)
        if not (is_undone or any(_restores_before(each, deletion.version) for each in later)):
            kept = later
    # The sort is stable: of several with one sequence, the last written comes first in the result.
    kept.sort(key=lambda each: each.sequence)
    return kept[::-1]


def _restores_before(checkpoint: Checkpoint, version: int) -> bool:
    restored = checkpoint.details.get(RESTORES)
    return isinstance(restored, int) and restored < version


def find_checkpoint(
    recovery: Recovery, agent_id: str, checkpoint_id: str
) -> tuple[Checkpoint, CheckpointState | None]:
    """One checkpoint, and the location of its own snapshot if it has one.

    Raises :class:`AgentNotFound`, and :class:`PointNotFound` if the agent has no such checkpoint.
    """
    held = _read(recovery, agent_id, None)
    found, state = held.get(checkpoint_id), held.states.get(checkpoint_id)
    if found is None or found.deleted:
        why = "was deleted" if found is not None else "does not exist"
        raise PointNotFound(f"agent {agent_id!r}: checkpoint {checkpoint_id!r} {why}")
    return found, None if state is None else decode_state(state)


RESTORES = "restores"
"""Metadata key of the checkpoint that a restore makes of the version before it; the value is the
version that was restored.
"""


def before_last_restore(recovery: Recovery, agent_id: str) -> Checkpoint:
    """The checkpoint that the last restore made of the state before it.

    Raises :class:`AgentNotFound`, and :class:`PointNotFound` if there is none.
    """
    for checkpoint in list_checkpoints(recovery, agent_id):
        if RESTORES in checkpoint.details:
            return checkpoint
    raise PointNotFound(f"agent {agent_id!r} has no restore to undo, or its checkpoint was deleted")


def head_of(recovery: Recovery, agent_id: str, until: int | None = None) -> Head:
    """An agent's head at the end of the log, or at least as of the offset ``until``. It reads index
    and tail, but no state.

    Raises :class:`AgentNotFound` if there is no such agent.
    """

    def read(entry: IndexEntry | None, start: int) -> Head:
        held = _AgentCheckpoints(genesis(agent_id) if entry is None else entry.head)
        _read_tail(recovery, agent_id, held, start, until)
        return held.head

    return _existing(glanced_head(recovery, agent_id, until) or recovery.from_index(agent_id, read))


def glanced_head(recovery: Recovery, agent_id: str, until: int | None) -> Head | None:
    """An agent's head by :meth:`Recovery.recent_events`; None if those do not tell."""
    if (recent := recovery.recent_events(agent_id, until)) is not None:
        moving = MovingHead(genesis(agent_id) if recent.entry is None else recent.entry.head)
        with suppress(UnsupportedFormat):  # the newest index may say to skip it
            for event in recent.events:
                if recovery.skips or moving.extend(event.value() or b"") is None:
                    for change in _parsed([event], recovery.skips):
                        moving.take(change, event.value() or b"")
            return moving.head
    return None


def policy_of(recovery: Recovery, agent_id: str) -> CheckpointPolicy:
    """An agent's configured policy, overridden by its own settings at the end of the log.

    Raises :class:`AgentNotFound`.
    """
    own = own_policy_of(recovery, agent_id, must_exist=True)
    return with_own_policy(recovery.config.checkpoints.of(agent_id), own)


def own_policy_of(recovery: Recovery, agent_id: str, *, must_exist: bool) -> bytes:
    """An id's own settings at the end of the log, encoded; empty if it has none. Raises
    :class:`AgentNotFound` if the agent ``must_exist``.
    """
    key, partition = agent_id.encode(), recovery.partition_of(agent_id)
    keys = key, POLICY_KEY + key, DELETION_KEYS[DELETED] + key
    if (index := recovery.other_records(partition, keys)) is None:
        index = IndexPartition(skips=recovery.skips)
        index.apply(read_newest(recovery.scans, partition, *keys).items())
    entry = index.entry(key)
    held = _AgentCheckpoints(genesis(agent_id) if entry is None else entry.head)
    held.policy = index.others.get(POLICY_KEY + key, b"")
    held.checkpoints[DELETED] = index.others.get(DELETION_KEYS[DELETED] + key) or None
    _read_tail(recovery, agent_id, held, index.next_offset, None)
    if must_exist:
        _existing(held.head)
    return held.policy


def _existing(head: Head) -> Head:
    if not head.exists:
        why = "was deleted" if head.deleted else "is not in the log"
        raise AgentNotFound(f"agent {head.agent_id!r} {why}")
    return head


@dataclass(slots=True)
class _AgentCheckpoints:
    """One agent's head and checkpoints, in the log's order. Checkpoints are decoded when needed,
    and None if retention has removed them.
    """

    head: Head
    checkpoints: dict[str, Checkpoint | bytes | None] = field(default_factory=dict)
    states: dict[str, bytes] = field(default_factory=dict)
    policy: bytes = b""

    def get(self, checkpoint_id: str) -> Checkpoint | None:
        """A decoded checkpoint."""
        found = self.checkpoints.get(checkpoint_id)
        if isinstance(found, bytes):
            found = self.checkpoints[checkpoint_id] = decode_checkpoint(found)
        return found

    def take_record(self, message: Message) -> None:
        """A record of the checkpoints topic."""
        key, value = message.key() or b"", message.value()
        _, checkpoint_id, is_state = split_key(key)
        if is_state:
            self.states.pop(checkpoint_id, None)
            if value is not None:
                self.states[checkpoint_id] = value
        else:
            self.checkpoints.pop(checkpoint_id, None)
            self.checkpoints[checkpoint_id] = value

    def take_event(self, change: StateChange) -> None:
        """An event after the compactor's position."""
        if change.kind not in OUTSIDE:
            if admit(self.head, change) is not Admission.ADMITTED:
                return
            self.head = advance(self.head, change)
            if change.kind == "DELETE" and (earlier := self._deletion()) is not None:
                self.policy = earlier.returning_policy(self.head.version - 1, self.policy)
            if (deletion := deletion_mark(self.head, change, self.policy)) is not None:
                self.checkpoints[deletion.checkpoint_id] = deletion
        if change.kind == "DELETE":
            self.policy = b""
        elif (own := read_policy(change)) is not None:
            self.policy = merge_own_policy(self.policy, own.policy, own.names)
        note = read_note(change)
        if note is None or not self.head.exists:
            return
        if isinstance(note, Forget):
            known = self.get(note.forget)
            if known is not None:
                self.checkpoints[note.forget] = msgspec.structs.replace(known, deleted=True)
        elif note.id not in self.checkpoints:
            # The first note of an id wins. It may be stored twice, or be read again with a newer
            # head, because index entries can be ahead of the position.
            self.checkpoints[note.id] = mark(
                self.head,
                note.id,
                note.type,
                node_id=change.node_id,
                created_at=change.created_at,
                **noted(note),
            )
            if (earlier := self._deletion()) is not None and earlier.is_undone_by(note.id):
                self.policy = earlier.returning_policy(self.head.version, self.policy)

    def _deletion(self) -> Deletion | None:
        return None if (marked := self.get(DELETED)) is None else Deletion.of(marked)


def _read(recovery: Recovery, agent_id: str, until: int | None) -> _AgentCheckpoints:
    def read(entry: IndexEntry | None, start: int) -> _AgentCheckpoints:
        held = _AgentCheckpoints(genesis(agent_id) if entry is None else entry.head)
        # In this order, so that every checkpoint is found: those that the compactor committed
        # before its position was read are in the topic, and all later ones are in the events.
        _read_records(recovery, agent_id, held)
        _read_tail(recovery, agent_id, held, start, until)
        return held

    held = recovery.from_index(agent_id, read)
    if not held.head.sequence and not any(held.checkpoints.values()):
        raise AgentNotFound(f"agent {agent_id!r} is not in the log")
    if (erasure := held.get(ERASED)) is not None:
        found = filter(None, map(held.get, held.checkpoints))
        held.checkpoints = {c.checkpoint_id: c for c in found if c.version >= erasure.version}
    return held


def _read_records(recovery: Recovery, agent_id: str, held: _AgentCheckpoints) -> None:
    prefix = agent_id.encode() + b"\0"
    for batch in recovery.read_decided("checkpoints", recovery.partition_of(agent_id)):
        for message in batch:
            if (message.key() or b"").startswith(prefix):
                held.take_record(message)


def _read_tail(
    recovery: Recovery, agent_id: str, held: _AgentCheckpoints, start: int, until: int | None
) -> None:
    partition = recovery.partition_of(agent_id)
    events = recovery.events(partition, {agent_id.encode()}, start, until)
    for change in _parsed(events, recovery.skips):
        try:
            held.take_event(change)
        except UndecodableRecord:
            continue  # the event counts, its undecodable note does not


def _parsed(messages: Iterable[Message], skips: Collection[bytes]) -> Iterable[StateChange]:
    for message in messages:
        try:
            yield parse(message.key(), message.value(), skips)
        except UndecodableRecord:
            continue
