"""Checkpoint markers in the event log: a checkpoint is made, or deleted.

A marker, also called a *note*, is the ``patch`` of a CHECKPOINT or BARRIER record. A CHECKPOINT is
part of the agent's chain and marks an exact head. A BARRIER can be written by any process at any
time, and marks the head that precedes it in the log.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Any, NamedTuple

import msgspec

from headwater.errors import UndecodableRecord
from headwater.log.chain import HASH_BYTES
from headwater.log.records import StateChange
from headwater.state.values.codec import pack, shallow, unpack

MAX_NOTE_BYTES = 64 << 10
MAX_REASON = 1000
"""The most characters that writers keep of the reason for a `Forget` or an emergency."""
_NAMES_PREFIX = "policy:"


class CheckpointType(StrEnum):
    """Why a checkpoint was made; see ``schemas/Checkpoint.avsc``."""

    AUTOMATIC = "automatic"
    MANUAL = "manual"
    MILESTONE = "milestone"
    EMERGENCY = "emergency"


class Note(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The marker that makes a checkpoint."""

    id: str
    type: str
    """A value of `CheckpointType`."""
    label: str = ""
    metadata: bytes = b"\x80"
    """A map in MessagePack. The default is the empty map."""
    state_hash: bytes | None = None
    """The hash of the marked state, which has 32 bytes."""
    self_contained: bool = False
    """Whether the checkpoint gets a full snapshot of its own, without delay."""


class Forget(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The marker that deletes a checkpoint."""

    forget: str
    """The checkpoint's id."""
    reason: str = ""


class PolicyNote(msgspec.Struct, frozen=True, kw_only=True):
    """The marker that changes an agent's own checkpoint settings.

    If the record's request id is ``policy:`` and a list of names, only the named settings change.
    """

    policy: bytes
    """All of the agent's own settings as JSON, or empty to remove them."""


class PolicyChange(NamedTuple):
    """Sets the settings in ``names`` to their values in ``policy``. Without names, it sets all.

    Releases before 0.13.0 refuse a further field in the note, and a further key in its JSON. So the
    names are in the request id, which those releases ignore.
    """

    policy: bytes
    names: tuple[str, ...] = ()

    @property
    def request_id(self) -> str | None:
        """The request id of the record, which carries the names."""
        return _NAMES_PREFIX + ",".join(self.names) if self.names else None


_encode = msgspec.msgpack.Encoder().encode
_note_decoder = msgspec.msgpack.Decoder(Note)
_forget_decoder = msgspec.msgpack.Decoder(Forget)
_POLICY_START = b"\x81\xa6policy"
"""The first bytes of every `PolicyNote`: a MessagePack map whose only key is ``policy``."""


def encode_note(note: Note | Forget | PolicyNote) -> bytes:
    """Encode a note as a record's ``patch``."""
    return _encode(note)


def pack_metadata(metadata: dict[str, Any] | None) -> bytes:
    """Encode metadata for a note. Raises :class:`UnsupportedValue`."""
    return pack(dict(metadata or {}), ("metadata",))


def read_policy(change: StateChange) -> PolicyChange | None:
    """The change of checkpoint settings in a record; None if it has no :class:`PolicyNote`."""
    if change.kind != "BARRIER" or not change.patch.startswith(_POLICY_START):
        return None
    try:
        policy = msgspec.msgpack.decode(shallow(change.patch), type=PolicyNote).policy
    except msgspec.DecodeError:
        return None  # `read_note` reports it
    request_id = change.request_id or ""
    if not request_id.startswith(_NAMES_PREFIX):
        return PolicyChange(policy)
    names = request_id.removeprefix(_NAMES_PREFIX).split(",")
    return PolicyChange(policy, tuple(names))


def read_note(change: StateChange) -> Note | Forget | None:
    """The checkpoint marker in a record, if it has one. Raises :class:`UndecodableRecord`."""
    data = change.patch
    if change.kind not in ("CHECKPOINT", "BARRIER") or not data:
        return None
    if read_policy(change) is not None:
        return None
    try:
        marker = _decode_marker(data)
        if isinstance(marker, Note):
            if type(unpack(marker.metadata)) is not dict:
                raise ValueError("metadata is not a map")
            CheckpointType(marker.type)  # raises ValueError for an unknown type
    except (msgspec.DecodeError, ValueError, TypeError) as error:
        raise UndecodableRecord(f"undecodable note in a {change.kind}: {error}") from error
    if len(data) > MAX_NOTE_BYTES:
        raise UndecodableRecord(f"the note in a {change.kind} exceeds {MAX_NOTE_BYTES} bytes")
    checkpoint_id = marker.id if isinstance(marker, Note) else marker.forget
    state_hash = marker.state_hash if isinstance(marker, Note) else None
    # A zero byte separates the parts of a key in the checkpoints topic.
    if checkpoint_id == "" or "\0" in checkpoint_id:
        raise UndecodableRecord(f"the note in a {change.kind} has no valid checkpoint id")
    if state_hash is not None and len(state_hash) != HASH_BYTES:
        raise UndecodableRecord(f"the note in a {change.kind} has no valid state hash")
    return marker


def _decode_marker(data: bytes) -> Note | Forget:
    try:
        return _note_decoder.decode(shallow(data))
    except msgspec.ValidationError:
        return _forget_decoder.decode(data)
