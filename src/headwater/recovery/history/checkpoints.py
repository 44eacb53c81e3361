"""Reads an agent's checkpoints, from their topic and from events after the compactor's position.

A *note* is the patch of a CHECKPOINT or BARRIER event that makes or deletes a checkpoint.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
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
from headwater.state.input_limits import check_length
from headwater.state.values.previews import clipped

RESTORES = "restores"
"""Before a restore, a checkpoint is made of the current version. This key in its metadata has the
version that was restored.
"""
_LABELS_SHOWN = 10
_LABEL_LENGTH = 60


def list_checkpoints(
    recovery: Recovery, agent_id: str, *, until: int | None = None
) -> list[Checkpoint]:
    """The checkpoints of an agent, newest first, without deleted and expired ones.

    Includes all events to the end of the agent's partition, or to before offset ``until``, and
    waits for the log to grow that far. Raises :class:`AgentNotFound` for an agent that was never in
    the log. A deleted agent keeps its checkpoints until they expire; a new agent with its id does
    not list them.
    """
    held = _read_checkpoints(recovery, agent_id, until)
    first = _first_own_version(held)
    kept = [each for each in held.decoded() if not each.deleted and each.version >= first]
    # The sort is stable: of several with one sequence, the last written comes first in the result.
    kept.sort(key=lambda checkpoint: checkpoint.sequence)
    return kept[::-1]


def first_own_version(recovery: Recovery, agent_id: str) -> int:
    """The version of the deletion after which a new agent has taken the id; otherwise 0."""
    return _first_own_version(_read_checkpoints(recovery, agent_id, None))


def _first_own_version(held: _AgentCheckpoints) -> int:
    deletion = held.deletion()
    if deletion is None or not held.head.exists:
        return 0
    # The id was deleted and exists again. The older versions are this agent's only if a restore has
    # brought the deleted agent back.
    stored = held.decoded()
    later = [each for each in stored if not each.deleted and each.version >= deletion.version]
    is_undone = any(deletion.is_undone_by(checkpoint.checkpoint_id) for checkpoint in stored)
    return 0 if is_undone or _restores_before(later, deletion.version) else deletion.version


def _restores_before(checkpoints: Iterable[Checkpoint], version: int) -> bool:
    """Whether one of the checkpoints was made by a restore to a version before ``version``."""
    for checkpoint in checkpoints:
        restored = checkpoint.details.get(RESTORES)
        if isinstance(restored, int) and restored < version:
            return True
    return False


def find_checkpoint(
    recovery: Recovery, agent_id: str, checkpoint_id: str
) -> tuple[Checkpoint, CheckpointState | None]:
    """One checkpoint, and the location of its own snapshot if it has one.

    Raises :class:`AgentNotFound`, and :class:`PointNotFound` if the agent has no such checkpoint.
    """
    check_length(str(checkpoint_id), "checkpoint_id")
    held = _read_checkpoints(recovery, agent_id, None)
    checkpoint = held.get(checkpoint_id)
    if checkpoint is None or checkpoint.deleted:
        why = "was deleted" if checkpoint is not None else "does not exist"
        raise PointNotFound(f"agent {agent_id!r}: checkpoint {checkpoint_id!r} {why}")
    state = held.states.get(checkpoint_id)
    return checkpoint, None if state is None else decode_state(state)


def labelled_checkpoint(recovery: Recovery, agent_id: str, label: str) -> Checkpoint:
    """The newest listed checkpoint with a label.

    Raises :class:`AgentNotFound`, and :class:`PointNotFound`, which names the labels that exist.
    """
    check_length(str(label), "label")
    checkpoints = list_checkpoints(recovery, agent_id)
    for checkpoint in checkpoints:
        if checkpoint.label == label:
            return checkpoint
    labels = list(dict.fromkeys(each.label for each in checkpoints if each.label))
    shown = ", ".join(repr(clipped(each, _LABEL_LENGTH)) for each in labels[:_LABELS_SHOWN])
    if len(labels) > _LABELS_SHOWN:
        shown += f" and {len(labels) - _LABELS_SHOWN} older ones"
    existing = f"its labels are {shown}" if labels else "none of its checkpoints has a label"
    raise PointNotFound(
        f"agent {agent_id!r} has no checkpoint with the label {clipped(label, _LABEL_LENGTH)!r}: "
        f"{existing}"
    )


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

    head = glanced_head(recovery, agent_id, until)
    if head is None:
        head = recovery.from_index(agent_id, read)
    return _existing(head)


def glanced_head(recovery: Recovery, agent_id: str, until: int | None) -> Head | None:
    """An agent's head from the events that this process already follows; None if those are not
    enough. It may lack the records from ``until`` on; see :meth:`Recovery.recent_events`.
    """
    recent = recovery.recent_events(agent_id, until)
    if recent is None:
        return None
    moving = MovingHead(genesis(agent_id) if recent.entry is None else recent.entry.head)
    try:
        for event in recent.events:
            value = event.value() or b""
            # As in `Recovery.fold_tail`, the fast path is off once a record was skipped.
            if not recovery.skips and moving.extend(value) is not None:
                continue
            for change in _parsed([event], recovery.skips):
                moving.take(change, value)
    except UnsupportedFormat:  # the newest index may say to skip the record
        return None
    return moving.head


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
    policy_key = POLICY_KEY + key
    deletion_key = DELETION_KEYS[DELETED] + key
    keys = key, policy_key, deletion_key
    index = recovery.other_records(partition, keys)
    if index is None:  # the partition has no pages
        index = IndexPartition(skips=recovery.skips)
        index.apply(read_newest(recovery.scans, partition, *keys).items())
    entry = index.entry(key)
    held = _AgentCheckpoints(genesis(agent_id) if entry is None else entry.head)
    held.policy = index.others.get(policy_key, b"")
    # The last deletion has kept a policy, which returns if an event of the tail undoes it.
    held.checkpoints[DELETED] = index.others.get(deletion_key) or None
    _read_tail(recovery, agent_id, held, index.next_offset, None)
    if must_exist:
        _existing(held.head)
    return held.policy


def _existing(head: Head) -> Head:
    """Return ``head``, or raise :class:`AgentNotFound` if its agent does not exist."""
    if not head.exists:
        why = "was deleted" if head.deleted else "is not in the log"
        raise AgentNotFound(f"agent {head.agent_id!r} {why}")
    return head


@dataclass(slots=True)
class _AgentCheckpoints:
    """One agent's head, checkpoints and policy, as its records are read."""

    head: Head
    checkpoints: dict[str, Checkpoint | bytes | None] = field(default_factory=dict)
    """By id, in the order of the log. A value is bytes until :meth:`get` decodes it, and None if
    retention has removed the checkpoint. The last deletion and erasure are here too, under the ids
    ``DELETED`` and ``ERASED``.
    """
    states: dict[str, bytes] = field(default_factory=dict)
    """The encoded locations of the checkpoints' own snapshots, by id."""
    policy: bytes = b""
    """The agent's own checkpoint settings, encoded."""

    def get(self, checkpoint_id: str) -> Checkpoint | None:
        """A decoded checkpoint."""
        checkpoint = self.checkpoints.get(checkpoint_id)
        if isinstance(checkpoint, bytes):
            checkpoint = self.checkpoints[checkpoint_id] = decode_checkpoint(checkpoint)
        return checkpoint

    def decoded(self) -> list[Checkpoint]:
        """All checkpoints that retention has not removed."""
        checkpoints = map(self.get, self.checkpoints)
        return [checkpoint for checkpoint in checkpoints if checkpoint is not None]

    def deletion(self) -> Deletion | None:
        """The agent's last deletion, if it has one."""
        marked = self.get(DELETED)
        return None if marked is None else Deletion.of(marked)

    def take_record(self, message: Message) -> None:
        """Apply a record of the topic ``checkpoints``."""
        key, value = message.key() or b"", message.value()
        _, checkpoint_id, is_state = split_key(key)
        if is_state:
            self.states.pop(checkpoint_id, None)
            if value is not None:
                self.states[checkpoint_id] = value
        else:
            self.checkpoints.pop(checkpoint_id, None)  # so that it moves to the end
            self.checkpoints[checkpoint_id] = value

    def take_event(self, change: StateChange) -> None:
        """Apply an event after the compactor's position. The steps are inlined for speed."""
        if change.kind not in OUTSIDE:  # a barrier is never admitted, but may carry a note
            if admit(self.head, change) is not Admission.ADMITTED:
                return
            self.head = advance(self.head, change)
            # A DELETE leaves a mark that keeps the policy. A repeated one passes on the policy that
            # the earlier one has kept.
            if change.kind == "DELETE" and (earlier := self.deletion()) is not None:
                self.policy = earlier.returning_policy(self.head.version - 1, self.policy)
            if (marked := deletion_mark(self.head, change, self.policy)) is not None:
                self.checkpoints[marked.checkpoint_id] = marked

        if change.kind == "DELETE":
            self.policy = b""
        elif (own := read_policy(change)) is not None:
            self.policy = merge_own_policy(self.policy, own.policy, own.names)

        # A note in the record makes or deletes a checkpoint.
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
            deletion = self.deletion()
            if deletion is not None and deletion.is_undone_by(note.id):
                self.policy = deletion.returning_policy(self.head.version, self.policy)


def _read_checkpoints(recovery: Recovery, agent_id: str, until: int | None) -> _AgentCheckpoints:
    """Read all checkpoints of an agent, except those from before its last erasure."""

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
        held.checkpoints = {
            checkpoint.checkpoint_id: checkpoint
            for checkpoint in held.decoded()
            if checkpoint.version >= erasure.version
        }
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
    """Decode events, and leave out the undecodable ones."""
    for message in messages:
        try:
            yield parse(message.key(), message.value(), skips)
        except UndecodableRecord:
            continue
