"""StateChange records: decoding with all checks, and a fast encoder."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from enum import StrEnum
from functools import lru_cache

import msgspec

from headwater.errors import ConfigError, UndecodableRecord, UnsupportedFormat
from headwater.log.chain import record_digest
from headwater.state.ids import MAX_AGENT_ID_BYTES as MAX_AGENT_ID_BYTES
from headwater.state.ids import IdLike as IdLike
from headwater.state.ids import as_id as as_id
from headwater.state.ids import check_agent_id as check_agent_id
from headwater.state.patch import BASIC_FORMAT, patch_format
from headwater.state.values.codec import shallow
from headwater.wire import codec

FOLD_VERSION = 3
"""Version of the rules by which records become state. Every record names the oldest that suffices.
"""
NEWEST_FOLD = 4
"""The version for patches of format 5. Release 0.12.0 raises at it, but would skip their new
operations in silence.
"""
FOLD_VERSIONS = (FOLD_VERSION, NEWEST_FOLD)

SKIPPED = "SKIPPED"
"""The type that readers give to a record which an operator decided to skip. Never written."""
READERS = "!readers"
"""The key and agent id of barriers that reads append. They belong to no agent, and are empty."""
NO_PATCH = b"\xc0"
"""MessagePack's nil, which applies to no state. It replaces a patch that cannot be read."""


class RecordType(StrEnum):
    """What a record does; see ``schemas/StateChange.avsc``."""

    CLAIM = "CLAIM"
    CHANGE = "CHANGE"
    RELEASE = "RELEASE"
    CHECKPOINT = "CHECKPOINT"
    RESTORE = "RESTORE"
    BARRIER = "BARRIER"
    DELETE = "DELETE"
    PART = "PART"


class StateChange(msgspec.Struct, frozen=True, kw_only=True):
    """One record of the events topic, with the fields of ``schemas/StateChange.avsc``."""

    agent_id: str
    fold: int
    kind: str
    epoch: int
    nonce: bytes | None
    session_id: str
    request_id: str | None
    node_id: str
    incarnation: bytes
    lease_ms: int
    prev: bytes | None
    sequence: int
    patch: bytes
    created_at: int
    # `parse` adds these two fields. They are not stored.
    digest: bytes
    """The SHA-256 of the stored record, which goes into the chain hash."""
    skipped: bytes = b""
    """The undecoded value of a record that an operator has skipped."""


def parse(
    key: bytes | None, value: bytes | None, skips: Collection[bytes] = frozenset()
) -> StateChange:
    """Decode and check a record of events. ``skips`` are the digests of records that operators
    decided to skip, see :mod:`~.skips`.

    Raises :class:`UndecodableRecord` for a record that belongs in dead-letters, and
    :class:`UnsupportedFormat` for one that only another release can read.
    """
    if value is None or key is None:
        raise UndecodableRecord("record without a key or without a value")
    if skips and record_digest(value) in skips:
        return _skipped(key, value)
    fields = codec("StateChange").decode(value)
    if fields["fold"] not in FOLD_VERSIONS:
        raise unknown_fold(fields["fold"])
    change = StateChange(**fields, digest=record_digest(value))
    _check(key, change)
    return change


def unknown_fold(version: int) -> UnsupportedFormat:
    """The error for a record that names none of the `FOLD_VERSIONS`."""
    advice = "upgrade headwater" if version > NEWEST_FOLD else "an unreleased version wrote it"
    return UnsupportedFormat(
        f"record for fold version {version}; this release reads {FOLD_VERSION} and {NEWEST_FOLD}: "
        f"{advice}"
    )


class _Reference(msgspec.Struct):
    """The field of a reference to parts that its record repeats."""

    fold: int = FOLD_VERSION


def fold_for(patch: bytes) -> int:
    """The oldest fold version that applies a patch, or the one to which ``patch`` refers."""
    if patch and patch[0] & 0xF0 == 0x80:  # a map, see `fold.is_in_parts`
        with suppress(msgspec.DecodeError):  # an invalid reference changes no state
            return msgspec.msgpack.decode(shallow(patch), type=_Reference).fold
        return FOLD_VERSION
    return NEWEST_FOLD if patch_format(patch) > BASIC_FORMAT else FOLD_VERSION


def _skipped(key: bytes, value: bytes) -> StateChange:
    """The StateChange for a skipped record, of which only key and bytes are known."""
    try:
        agent_id = check_agent_id(key.decode())
    except (ConfigError, UnicodeDecodeError) as error:
        raise UndecodableRecord(
            f"skipped record with an invalid agent id as key: {error}"
        ) from error
    return StateChange(
        agent_id=agent_id,
        fold=FOLD_VERSION,
        kind=SKIPPED,
        epoch=0,
        nonce=None,
        session_id="",
        request_id=None,
        node_id="",
        incarnation=bytes(16),
        lease_ms=0,
        prev=None,
        sequence=0,
        patch=NO_PATCH,
        created_at=0,
        digest=record_digest(value),
        skipped=value,
    )


def _check(key: bytes, change: StateChange) -> None:
    """Raise :class:`UndecodableRecord` if a record breaks a rule that Avro cannot express."""
    if change.agent_id.encode() != key:
        raise UndecodableRecord(
            f"key {key!r} differs from the record's agent id {change.agent_id!r}"
        )
    if change.kind == RecordType.BARRIER and change.agent_id == READERS:
        return
    try:
        check_agent_id(change.agent_id)
    except ConfigError as error:
        raise UndecodableRecord(str(error)) from error
    if change.kind in (RecordType.BARRIER, RecordType.PART):
        return
    if change.kind == "CLAIM" and (change.nonce is None or change.prev is not None):
        raise UndecodableRecord("a claim must have a nonce and no prev")
    if change.kind != "CLAIM" and change.prev is None:
        raise UndecodableRecord(f"a {change.kind} must have a prev")


def encode_outside(
    agent_id: str,
    kind: RecordType,
    patch: bytes,
    *,
    node_id: str,
    incarnation: bytes,
    created_at: int,
    prev: bytes | None = None,
    request_id: str | None = None,
) -> bytes:
    """Encode a barrier or a part, which is outside of every chain. Readers ignore its ``prev``."""
    return codec("StateChange").encode(
        {
            "agent_id": agent_id,
            "fold": FOLD_VERSION,
            "kind": kind.value,
            "epoch": 0,
            "nonce": None,
            "session_id": "",
            "request_id": request_id,
            "node_id": node_id,
            "incarnation": incarnation,
            "lease_ms": 0,
            "prev": prev,
            "sequence": 0,
            "patch": patch,
            "created_at": created_at,
        }
    )


def encode_long(value: int) -> bytes:
    """Avro's encoding of a 64-bit int: zig-zag, variable length."""
    value = (value << 1) ^ (value >> 63)
    out = b""
    while value > 0x7F:
        out += _CONTINUED[value & 0x7F]
        value >>= 7
    return out + _LAST[value]


# Lengths and times repeat from one record to the next.
_cached_long = lru_cache(4096)(encode_long)
# A varint has seven bits in each byte. The top bit is set in all bytes but the last.
_LAST = [bytes((i,)) for i in range(0x80)]
_CONTINUED = [bytes((i | 0x80,)) for i in range(0x80)]
# The two branches of an Avro union with null, which is how an optional field is stored.
_NULL, _SOME = b"\x00", b"\x02"
_ENCODED_TYPES = {kind.value: encode_long(number) for number, kind in enumerate(RecordType)}
_PATCHED_TYPES = frozenset({RecordType.CHANGE.value, RecordType.RESTORE.value})
_NONCE_BYTES = 16


def _text(value: str) -> bytes:
    encoded = value.encode()
    return _cached_long(len(encoded)) + encoded


def before_fold(agent_id: str) -> bytes:
    """The bytes with which an agent's records begin. The fold version follows them."""
    return codec("StateChange").header + _text(agent_id)


def _checked_nonce(value: bytes) -> bytes:
    if len(value) != _NONCE_BYTES:
        raise ValueError(f"a nonce has {_NONCE_BYTES} bytes, not {len(value)}")
    return value


class Encoder:
    """Encodes the records of one session. The session's constant fields are encoded only once.

    An Avro record is the concatenation of its fields, so the bytes equal fastavro's. A test
    verifies that.
    """

    __slots__ = ("_agent", "_prefixes", "_session")

    def __init__(
        self,
        *,
        agent_id: str,
        epoch: int,
        nonce: bytes | None,
        session_id: str,
        request_id: str | None,
        node_id: str,
        incarnation: bytes,
        lease_ms: int,
    ) -> None:
        self._agent = before_fold(agent_id)
        self._session = b"".join(
            (
                _cached_long(epoch),
                _NULL if nonce is None else _SOME + _checked_nonce(nonce),
                _text(session_id),
                _NULL if request_id is None else _SOME + _text(request_id),
                _text(node_id),
                _checked_nonce(incarnation),
                _cached_long(lease_ms),
            )
        )
        self._prefixes: dict[tuple[str, int], bytes] = {}
        """By record type and fold version, all bytes before the value of ``prev``."""

    def claim(self, created_at: int) -> bytes:
        """Encode a claim with the session's epoch and nonce."""
        empty = _NULL * 3  # prev, sequence and patch
        return self._start("CLAIM", FOLD_VERSION) + empty + _cached_long(created_at)

    def record(
        self,
        kind: str,
        prev: bytes,
        sequence: int,
        patch: bytes,
        created_at: int,
        fold: int | None = None,
    ) -> bytes:
        """Encode a record that extends the chain hash ``prev``. Without ``fold``, it names the
        version that its patch needs.
        """
        if fold is None:
            fold = fold_for(patch) if kind in _PATCHED_TYPES else FOLD_VERSION
        prefix = self._prefixes.get((kind, fold)) or self._cache_prefix(kind, fold)
        return b"".join(
            (
                prefix,
                prev,
                encode_long(sequence),
                _cached_long(len(patch)),
                patch,
                _cached_long(created_at),
            )
        )

    def _cache_prefix(self, kind: str, fold: int) -> bytes:
        prefix = self._prefixes[kind, fold] = self._start(kind, fold) + _SOME
        return prefix

    def _start(self, kind: str, fold: int) -> bytes:
        return self._agent + _cached_long(fold) + _ENCODED_TYPES[kind] + self._session
