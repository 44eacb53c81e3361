"""Patches that are larger than a message.

Such a patch is split into parts. Each part is the ``patch`` of a PART record with the agent's key,
outside of its chain. When the brokers have acknowledged all parts, one CHANGE or RESTORE refers to
their offsets and has the SHA-256 of the whole patch. So a change of any size is one atomic event
whose content the chain hash covers. If a writer dies before that, nothing refers to its parts.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256

import msgspec

from headwater.errors import UndecodableRecord, Unprovable
from headwater.log.fold import PATCHING, Admission, Head, admit, is_in_parts
from headwater.log.lifecycle.entry import acts_in
from headwater.log.messages.inboxes import RUN_REQUEST
from headwater.log.records import FOLD_VERSION, NO_PATCH, StateChange, fold_for, parse
from headwater.state.patch import SET, encode_patch
from headwater.state.values.codec import decode, shallow
from headwater.wire.compression import LIMIT_BYTES

PART_BYTES = 900_000
"""Size of a part. The whole record is then below a broker's default message limit."""
MAX_PATCH_BYTES = LIMIT_BYTES - (4 << 20)
"""The largest patch that readers join: larger than any state, smaller than a snapshot's limit."""

_SUMMARY_FIELDS = (["status"], ["step"])
_SUMMARY_BYTES = 4096
_NO_OPERATIONS = b"\x90"


class LargePatch(msgspec.Struct, frozen=True, kw_only=True):
    """The reference that a record has in place of a patch in parts."""

    parts: tuple[int, ...]
    """The offsets of the parts, in order."""
    size: int
    """The size of the whole patch, in bytes."""
    digest: bytes
    """The SHA-256 of the whole patch."""
    summary: bytes = _NO_OPERATIONS
    """A small patch that the compactor reads instead of the parts, for checkpoint policies and life
    entries. It has the operations that set the status or the step, unless they exceed
    `_SUMMARY_BYTES`, and an inbox's request for a run. It also has the last *act* for each runtime
    entry: the part of a change that affects the agent's life entry.
    """
    fold: int | msgspec.UnsetType = msgspec.UNSET
    """The fold version that the whole patch needs, if that is above 3. The record names it too."""


ReadEvents = Callable[[str, Sequence[int]], Mapping[int, bytes]]
"""Reads events by their offsets in an agent's partition. The result omits deleted events."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(LargePatch).decode


def cut(patch: bytes, size_bytes: int = PART_BYTES) -> list[bytes]:
    """Split a patch into parts."""
    return [patch[at : at + size_bytes] for at in range(0, len(patch), size_bytes)]


def encode_large(patch: bytes, offsets: Sequence[int]) -> bytes:
    """Encode the reference to the parts of ``patch``, which are at ``offsets``."""
    fold = fold_for(patch)
    large = LargePatch(
        parts=tuple(offsets),
        size=len(patch),
        digest=sha256(patch).digest(),
        summary=_summary(patch),
        fold=msgspec.UNSET if fold == FOLD_VERSION else fold,
    )
    return _encode(large)


def _summary(patch: bytes) -> bytes:
    """The `LargePatch.summary` of a patch."""
    ops = decode(patch)  # this process has packed it
    field_ops = [op for op in ops if op[0] == SET and op[1] in _SUMMARY_FIELDS]
    last_acts = {}  # by the name of the runtime entry
    for act in acts_in(ops):
        _, path, _ = act
        last_acts[path[-1]] = act
    if len(encode_patch(field_ops)) > _SUMMARY_BYTES:
        field_ops = []
    run_requests = [op for op in ops if op[0] == SET and op[1] == RUN_REQUEST]
    return encode_patch([*field_ops, *last_acts.values(), *run_requests])


def decode_large(patch: bytes, offset: int) -> LargePatch | None:
    """The reference to parts in ``patch``, which belongs to the record at ``offset``. None for an
    ordinary patch, and for an invalid reference.
    """
    if not is_in_parts(patch):
        return None
    try:
        large = _decode(shallow(patch))
    except msgspec.DecodeError:
        return None
    parts_precede_record = all(0 <= part < offset for part in large.parts)
    return large if parts_precede_record and large.size <= MAX_PATCH_BYTES else None


def join(large: LargePatch, agent_id: str, read: ReadEvents) -> bytes:
    """Read the parts and join them. Returns :data:`NO_PATCH` if they do not match their digest, so
    that all readers agree.

    Raises :class:`Unprovable` if a part was deleted.
    """
    values = read(agent_id, large.parts)
    key = agent_id.encode()
    pieces = []
    for offset in large.parts:
        value = values.get(offset)
        if value is None:
            raise Unprovable(
                f"agent {agent_id!r}: a change of {large.size:,} bytes cannot be read, because its "
                f"part at offset {offset} was deleted"
            )
        try:
            part = parse(key, value)
        except UndecodableRecord:
            return NO_PATCH
        pieces.append(part.patch)
    patch = b"".join(pieces)
    return patch if sha256(patch).digest() == large.digest else NO_PATCH


def joined(head: Head, change: StateChange, offset: int, read: ReadEvents) -> StateChange:
    """The record ``change`` with its whole patch, as :func:`~headwater.log.fold.fold` needs it.

    ``offset`` is the record's. The parts are read only if the record extends ``head``. Raises
    :class:`Unprovable` if a part was deleted.
    """
    has_parts = is_in_parts(change.patch) and change.kind in PATCHING
    if not has_parts or admit(head, change) is not Admission.ADMITTED:
        return change
    large = decode_large(change.patch, offset)
    patch = NO_PATCH if large is None else join(large, change.agent_id, read)
    return msgspec.structs.replace(change, patch=patch)
