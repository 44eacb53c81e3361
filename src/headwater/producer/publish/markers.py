"""Records under an agent's key that are outside of its chain: notes, and parts of large changes.

They need no claim and do not disturb the agent's owner, so any thread may send them at any time. A
note creates or deletes a checkpoint, or changes the agent's policy for checkpoints. A checkpoint's
note marks the head that precedes it in the log.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.threads import pause
from headwater.config.tables import encode_own_policy, merge_own_policy
from headwater.errors import (
    ConfigError,
    HeadwaterError,
    TooLarge,
    Unavailable,
    UnsupportedValue,
    describe,
)
from headwater.kafka.errors import UnprovenDelivery
from headwater.kafka.produce.delivery import DeliveryReport
from headwater.log.checkpoint_markers import (
    MAX_NOTE_BYTES,
    MAX_REASON,
    CheckpointType,
    Forget,
    Note,
    PolicyChange,
    PolicyNote,
    encode_note,
    pack_metadata,
)
from headwater.log.records import RecordType, encode_outside
from headwater.producer.ownership.lease import Lease
from headwater.producer.sessions.context import Context
from headwater.recovery.history.checkpoints import own_policy_of
from headwater.state.values.conversion import NO_TYPES

_NOTE = "a checkpoint's label and metadata"
_NOTE_TYPES = NO_TYPES.limited(MAX_NOTE_BYTES)

Metadata = Mapping[str, Any]

_RETRY_S = 0.01
_RESENDS = 2


class Sent(DeliveryReport):
    """A note or a part of a patch, with its delivery report."""

    __slots__ = ("agent_id", "note", "queued")

    def __init__(self, agent_id: str, note: Note | Forget | PolicyChange | bytes) -> None:
        what = "a part of a change" if isinstance(note, bytes) else "a note"
        super().__init__(f"{what} of agent {agent_id!r}")
        self.agent_id = agent_id
        self.note = note
        self.queued = False
        """Whether the producer has taken the record."""

    @property
    def may_be_resent(self) -> bool:
        """Whether its report lacks an offset, and a second copy would do no harm.

        A part counts only if a change names it, and the first note of a checkpoint's id wins. But
        the copy of a policy could replace a newer policy.
        """
        return isinstance(self.error, UnprovenDelivery) and not isinstance(self.note, PolicyChange)


@dataclass(frozen=True, slots=True, kw_only=True)
class Emergency:
    """An emergency checkpoint of one agent; with an ``error``, it may not have been made."""

    agent_id: str
    checkpoint_id: str
    error: HeadwaterError | None = None


def send_emergency(
    context: Context, agent_ids: Iterable[str], reason: str, timeout_s: float
) -> list[Emergency]:
    """Make an emergency checkpoint of each agent, all in one batch."""
    notes = {
        agent_id: new_note(CheckpointType.EMERGENCY, reason[:MAX_REASON], metadata=None)
        for agent_id in agent_ids
    }
    batch = [Sent(agent_id, note) for agent_id, note in notes.items()]
    send_notes(context, batch, timeout_s)
    return [
        Emergency(agent_id=sent.agent_id, checkpoint_id=notes[sent.agent_id].id, error=sent.error)
        for sent in batch
    ]


def send_policy(
    context: Context, agent_id: str, settings: Mapping[str, Any], *, must_exist: bool = False
) -> None:
    """Change some of an agent's own settings for checkpoints, or remove all if none is given, and
    wait for the acknowledgement.
    """
    policy = encode_own_policy(settings)
    names = tuple(sorted(settings))
    # The note repeats the other settings, for compactors of 0.12.0, which do not merge.
    before = own_policy_of(context.recovery, agent_id, must_exist=must_exist)
    policy = merge_own_policy(before, policy, names)
    send_note(context, agent_id, PolicyChange(policy, names))


def queue_policy(context: Context, agent_id: str, policy: bytes) -> Sent:
    """:func:`send_policy` for encoded settings, without waiting for the acknowledgement: the note
    shares the request of the agent's next change.

    It is for a new agent, and so does not read and repeat earlier settings. A failure is not
    raised: the result has an ``offset`` once the note is stored.
    """
    names = tuple(json.loads(policy))
    sent = Sent(agent_id, PolicyChange(policy, names))
    _try_to_queue(context, sent, block=True)
    return sent


def send_note(context: Context, agent_id: str, note: Note | Forget | PolicyChange) -> int:
    """Write one note, and return its offset once it is acknowledged.

    Raises :class:`Unavailable` where that takes too long; the note may still arrive then.
    """
    sent = Sent(agent_id, note)
    send_notes(context, (sent,), context.config.send_timeout.total_seconds() + 5)
    if sent.error is not None:
        raise sent.error
    return sent.offset


def send_notes(context: Context, notes: Iterable[Sent], timeout_s: float) -> None:
    """Write notes in one batch, and wait for their acknowledgements up to ``timeout_s``.

    Afterwards, each note has its outcome: an ``offset`` or an ``error``.
    """
    batch = list(notes)
    deadline_s = time.monotonic() + timeout_s
    _send_once(context, batch, timeout_s)
    for _ in range(_RESENDS):
        batch = [sent for sent in batch if sent.may_be_resent]
        if not batch:
            return
        left_s = deadline_s - time.monotonic()
        if left_s <= 0:
            return
        for sent in batch:
            sent.error, sent.done, sent.queued = None, False, False
        _send_once(context, batch, left_s)


def _send_once(context: Context, batch: list[Sent], timeout_s: float) -> None:
    """Queue the records in order, wait for their reports, and fail those that have none in time."""
    for sent in batch:
        # A part of a change waits like a change, and that wait is outside of the timeout.
        if isinstance(sent.note, bytes):
            _try_to_queue(context, sent, block=True)
    deadline_s = time.monotonic() + timeout_s
    while not all(_try_to_queue(context, sent) for sent in batch) and time.monotonic() < deadline_s:
        # The send buffer is full of earlier changes, or a quota holds the note back.
        # This wait only flushes the producer, which makes room.
        context.publisher.wait(lambda: False, _RETRY_S)
        pause(_RETRY_S)
    left_s = max(0.0, deadline_s - time.monotonic())
    context.publisher.wait(lambda: all(sent.done for sent in batch if sent.queued), left_s)
    context.publisher.check_rights()
    for sent in batch:
        if not sent.done:
            outlook = "it may still arrive" if sent.queued else "it was not sent"
            sent.error = Unavailable(
                f"{sent.doing} was not acknowledged in {timeout_s:g} s; {outlook}"
            )


def _try_to_queue(context: Context, sent: Sent, *, block: bool = False) -> bool:
    """Hand a record to the producer, unless it has it. False if that must be tried again."""
    if sent.queued or sent.done:
        return True
    partition = context.recovery.partition_of(sent.agent_id)
    try:
        context.check_clock()  # a send that does not block would never measure
        value = _record_of(context.lease, sent)
        context.publisher.send(partition, sent.agent_id.encode(), value, sent, block=block)
    except BufferError:
        return False
    except HeadwaterError as error:
        sent.fail(error)
        return True
    sent.queued = True
    return True


def _record_of(lease: Lease, sent: Sent) -> bytes:
    """Encode a part as a PART record, and a note as a BARRIER whose patch holds the note."""
    note = sent.note
    if isinstance(note, bytes):
        return outside_record(lease, sent.agent_id, RecordType.PART, note)
    if isinstance(note, PolicyChange):
        patch = encode_note(PolicyNote(policy=note.policy))
        return outside_record(
            lease, sent.agent_id, RecordType.BARRIER, patch, request_id=note.request_id
        )
    return outside_record(lease, sent.agent_id, RecordType.BARRIER, encode_note(note))


def outside_record(
    lease: Lease,
    agent_id: str,
    record_type: RecordType,
    patch: bytes = b"",
    prev: bytes | None = None,
    request_id: str | None = None,
) -> bytes:
    """Encode a record outside of the chain, with this connection's identity and the time."""
    return encode_outside(
        agent_id, record_type, patch,
        node_id=lease.node_id, incarnation=lease.incarnation, created_at=wall_ms(), prev=prev,
        request_id=request_id,
    )  # fmt: skip


def new_note(
    type_: str,
    label: str,
    metadata: Metadata | None,
    version: int | None = None,
    state_hash: bytes | None = None,
    self_contained: bool = False,
) -> Note:
    """The note of a new checkpoint. Its id is unique, and includes ``version`` if that is known.

    Raises :class:`ConfigError` for an unknown type, :class:`UnsupportedValue` for a label
    or metadata that no log can hold, :class:`TooLarge` for more than a note may hold.
    """
    checkpoint_type = check_type(type_)
    if type(label) is not str:
        raise UnsupportedValue(f"a label is text, not {type(label).__name__}", ("label",))
    details = dict(metadata or {})
    try:
        _NOTE_TYPES.check_size({"label": label, "metadata": details})
    except TooLarge as error:
        raise TooLarge(_NOTE, error.size_bytes, MAX_NOTE_BYTES, error.path[:1]) from None
    version_prefix = "" if version is None else f"{version}-"
    note = Note(
        id=f"{checkpoint_type}-{version_prefix}{secrets.token_hex(4)}",
        type=checkpoint_type.value,
        label=label,
        metadata=pack_metadata(details),
        state_hash=state_hash,
        self_contained=self_contained,
    )
    try:
        size = len(encode_note(note))
    except UnicodeEncodeError as error:
        raise UnsupportedValue(f"a label must be valid Unicode: {error}", ("label",)) from error
    if size > MAX_NOTE_BYTES:
        heaviest = "metadata" if len(note.metadata) > len(label) else "label"
        raise TooLarge(_NOTE, size, MAX_NOTE_BYTES, (heaviest,))
    return note


def check_type(type_: str) -> CheckpointType:
    """The type of that name; :class:`ConfigError` if it is unknown."""
    if type_ not in list(CheckpointType):  # the enum's own error would quote all of it
        names = ", ".join(CheckpointType)
        raise ConfigError(f"a checkpoint's type is one of {names}, not {describe(type_)}")
    return CheckpointType(type_)
