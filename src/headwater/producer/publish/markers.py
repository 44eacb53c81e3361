"""Records under an agent's key that are outside of its chain: notes, and parts of large changes.

They take nothing from the agent's owner, and any thread may send them at any time. A note says that
a checkpoint is made or deleted, and marks the head that it follows in the log.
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
from headwater.log.records import RecordKind, encode_outside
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
        self.agent_id, self.note, self.queued = agent_id, note, False

    @property
    def may_be_resent(self) -> bool:
        """Whether it lacks an offset, and a second copy would do no harm: a part counts only where
        a change names it, and an id's first note wins. A policy could replace a newer one.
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
    """Make an emergency checkpoint of each agent, all in one flight."""
    notes = {a: new_note(CheckpointType.EMERGENCY, reason[:MAX_REASON], None) for a in agent_ids}
    flight = [Sent(agent_id, note) for agent_id, note in notes.items()]
    send_notes(context, flight, timeout_s)
    return [
        Emergency(agent_id=sent.agent_id, checkpoint_id=notes[sent.agent_id].id, error=sent.error)
        for sent in flight
    ]


def send_policy(
    context: Context, agent_id: str, settings: Mapping[str, Any], *, must_exist: bool = False
) -> None:
    """Change some of an agent's own settings for checkpoints, or remove all if none is given, and
    wait for the acknowledgement.
    """
    policy, names = encode_own_policy(settings), tuple(sorted(settings))
    # The note repeats the other settings, for compactors of 0.12.0, which do not merge.
    before = own_policy_of(context.recovery, agent_id, must_exist=must_exist)
    policy = merge_own_policy(before, policy, names)
    send_note(context, agent_id, PolicyChange(policy, names))


def queue_policy(context: Context, agent_id: str, policy: bytes) -> Sent:
    """:func:`send_policy` for encoded settings, without waiting for the acknowledgement: the note
    shares the request of the agent's next change.
    """
    change = PolicyChange(policy, tuple(json.loads(policy)))
    _queue(context, sent := Sent(agent_id, change), block=True)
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
    """Write notes in one flight, and wait for their acknowledgements up to ``timeout_s``.

    Each holds its outcome: an ``offset`` or an ``error``.
    """
    flight, deadline = list(notes), time.monotonic() + timeout_s
    _send_once(context, flight, timeout_s)
    for _ in range(_RESENDS):
        flight = [sent for sent in flight if sent.may_be_resent]
        if not flight or (left_s := deadline - time.monotonic()) <= 0:
            return
        for sent in flight:
            sent.error, sent.done, sent.queued = None, False, False
        _send_once(context, flight, left_s)


def _send_once(context: Context, flight: list[Sent], timeout_s: float) -> None:
    for sent in flight:
        if isinstance(sent.note, bytes):  # a part of a change, which waits for its turn
            _queue(context, sent, block=True)
    deadline = time.monotonic() + timeout_s
    while not all(_queue(context, sent) for sent in flight) and time.monotonic() < deadline:
        # The send buffer is full of changes, which were first; or a quota holds the note back.
        context.publisher.wait(lambda: False, _RETRY_S)
        pause(_RETRY_S)
    left_s = max(0.0, deadline - time.monotonic())
    context.publisher.wait(lambda: all(sent.done for sent in flight if sent.queued), left_s)
    context.publisher.check_rights()
    for sent in flight:
        if not sent.done:
            sent.error = Unavailable(
                f"{sent.doing} was not acknowledged in {timeout_s:g} s"
                + ("; it may still arrive" if sent.queued else "; it was not sent")
            )


def _queue(context: Context, sent: Sent, *, block: bool = False) -> bool:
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
    note = sent.note
    if isinstance(note, bytes):
        return outside_record(lease, sent.agent_id, RecordKind.PART, note)
    if isinstance(note, PolicyChange):
        patch = encode_note(PolicyNote(policy=note.policy))
        return outside_record(
            lease, sent.agent_id, RecordKind.BARRIER, patch, request_id=note.request_id
        )
    return outside_record(lease, sent.agent_id, RecordKind.BARRIER, encode_note(note))


def outside_record(
    lease: Lease,
    agent_id: str,
    kind: RecordKind,
    patch: bytes = b"",
    prev: bytes | None = None,
    request_id: str | None = None,
) -> bytes:
    """:func:`encode_outside` for this connection, now."""
    return encode_outside(
        agent_id, kind, patch,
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
    """A new checkpoint with a unique id; ``version`` if its maker knows it.

    Raises :class:`ConfigError` for an unknown type, :class:`UnsupportedValue` for a label
    or metadata that no log can hold, :class:`TooLarge` for more than a note may hold.
    """
    kind = check_type(type_)
    if type(label) is not str:
        raise UnsupportedValue(f"a label is text, not {type(label).__name__}", ("label",))
    details = dict(metadata or {})
    try:
        _NOTE_TYPES.check_size({"label": label, "metadata": details})
    except TooLarge as error:
        raise TooLarge(_NOTE, error.size_bytes, MAX_NOTE_BYTES, error.path[:1]) from None
    at = "" if version is None else f"{version}-"
    note = Note(
        id=f"{kind}-{at}{secrets.token_hex(4)}",
        type=kind.value,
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
        heavy = "metadata" if len(note.metadata) > len(label) else "label"
        raise TooLarge(_NOTE, size, MAX_NOTE_BYTES, (heavy,))
    return note


def check_type(type_: str) -> CheckpointType:
    """The type of that name; :class:`ConfigError` if it is unknown."""
    if type_ not in list(CheckpointType):  # the enum's own error would quote all of it
        names = ", ".join(CheckpointType)
        raise ConfigError(f"a checkpoint's type is one of {names}, not {describe(type_)}")
    return CheckpointType(type_)
