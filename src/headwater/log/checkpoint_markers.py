"""Checkpoint markers in the event log: a checkpoint is made, or deleted.

A marker, called note, is the ``patch`` of a CHECKPOINT or BARRIER record. A CHECKPOINT is part of
the agent's chain and marks an exact head. A BARRIER can be written by any process at any time, and
marks the head that precedes it in the log.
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
_NAMES_PREFIX = "policy:"


class CheckpointType(StrEnum):
    """Why a checkpoint was made; see ``schemas/Checkpoint.avsc``."""

    AUTOMATIC = "automatic"
    MANUAL = "manual"
    MILESTONE = "milestone"
    EMERGENCY = "emergency"


class Note(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Makes a checkpoint. ``metadata`` is a packed map, ``state_hash`` has 32 bytes.

    ``self_contained`` requests a full snapshot for the checkpoint alone, without delay.
    """

    id: str
    type: str
    label: str = ""
    metadata: bytes = b"\x80"
    state_hash: bytes | None = None
    self_contained: bool = False


class Forget(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Deletes a checkpoint, and says why."""

    forget: str
    reason: str = ""


class PolicyNote(msgspec.Struct, frozen=True, kw_only=True):
    """All of an agent's own settings for checkpoints: JSON, or empty to remove them. If the
    record's request id is ``policy:`` and a list of names, only those settings change.
    """

    policy: bytes


class PolicyChange(NamedTuple):
    """The settings with these ``names`` become as in ``policy``; without names, all do.

    Releases before 0.13.0 refuse a further field in the note, and a further key in its JSON. So the
    names are in the request id, which they ignore.
    """

    policy: bytes
    names: tuple[str, ...] = ()

    @property
    def request_id(self) -> str | None:
        """That of its record."""
        return _NAMES_PREFIX + ",".join(self.names) if self.names else None


_encode = msgspec.msgpack.Encoder().encode
_note = msgspec.msgpack.Decoder(Note)
_forget = msgspec.msgpack.Decoder(Forget)
_POLICY_START = b"\x81\xa6policy"


def encode_note(note: Note | Forget | PolicyNote) -> bytes:
    """Encode a note as a record's ``patch``."""
    return _encode(note)


def pack_metadata(metadata: dict[str, Any] | None) -> bytes:
    """Encode metadata for a note. Raises :class:`UnsupportedValue`."""
    return pack(dict(metadata or {}), ("metadata",))


def read_policy(change: StateChange) -> PolicyChange | None:
    """What a record changes, if it has a :class:`PolicyNote`."""
    if change.kind != "BARRIER" or not change.patch.startswith(_POLICY_START):
        return None
    try:
        policy = msgspec.msgpack.decode(shallow(change.patch), type=PolicyNote).policy
    except msgspec.DecodeError:
        return None  # `read_note` reports it
    if not (request_id := change.request_id or "").startswith(_NAMES_PREFIX):
        return PolicyChange(policy)
    return PolicyChange(policy, tuple(request_id.removeprefix(_NAMES_PREFIX).split(",")))


def read_note(change: StateChange) -> Note | Forget | None:
    """The checkpoint marker in a record, if it has one. Raises :class:`UndecodableRecord`."""
    data = change.patch
    if change.kind not in ("CHECKPOINT", "BARRIER") or not data or read_policy(change) is not None:
        return None
    try:
        found = _read(data)
        if isinstance(found, Note):
            if type(unpack(found.metadata)) is not dict:
                raise ValueError("metadata is not a map")
            CheckpointType(found.type)
    except (msgspec.DecodeError, ValueError, TypeError) as error:
        raise UndecodableRecord(f"undecodable note in a {change.kind}: {error}") from error
    checkpoint_id = found.id if isinstance(found, Note) else found.forget
    digest = found.state_hash if isinstance(found, Note) else None
    if not checkpoint_id or "\0" in checkpoint_id or len(data) > MAX_NOTE_BYTES:
        raise UndecodableRecord(f"the note in a {change.kind} has no valid checkpoint id")
    if digest is not None and len(digest) != HASH_BYTES:
        raise UndecodableRecord(f"the note in a {change.kind} has no valid state hash")
    return found


def _read(data: bytes) -> Note | Forget:
    try:
        return _note.decode(shallow(data))
    except msgspec.ValidationError:
        return _forget.decode(data)
