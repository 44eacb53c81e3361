"""What a listing shows of a snapshot, read without decoding the values in its payload.

Checksums and the links of a chain are verified. Patches are applied only to the status and the
step, so this assumes that their other operations apply, as those of Headwater's writers do.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import msgspec
from msgspec import Raw

from headwater.errors import ChangeRejected, UndecodableRecord
from headwater.log.snapshots.encoding import Snapshot
from headwater.log.snapshots.integrity import check_payload, check_start, split_patches
from headwater.state.change_summary import Changes, describe
from headwater.state.patch import SPLICE, Op, apply_patch
from headwater.state.values.codec import decode
from headwater.state.values.conversion import NO_TYPES, Proxy

_SHOWN_PATHS = (["status"], ["step"])
_split_map = msgspec.msgpack.Decoder(dict[str, Raw]).decode
_split_list = msgspec.msgpack.Decoder(list[Raw]).decode
_split_patch = msgspec.msgpack.Decoder(list[list[Raw]]).decode
_CORRUPT = (ValueError, RecursionError, UndecodableRecord)
"""msgspec's own errors are ValueErrors."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outline:
    """The state at the end of a snapshot, in brief. Only an increment has ``changes``."""

    version: int
    chain_hash: bytes
    status: str
    step: int
    changes: Changes | None = None


class PackedMessages(Proxy, Sequence[Any]):
    """Messages that are decoded when one is first read. They compare, print, and are copied and
    stored as a tuple.
    """

    def __init__(self, packed: Iterable[Raw]) -> None:
        self._packed = [bytes(each) for each in packed]  # a `Raw` would keep the whole payload

    @cached_property
    def _messages(self) -> tuple[Any, ...]:
        return tuple(NO_TYPES.load(decode(each)) for each in self._packed)

    def _stored(self) -> Any:
        return NO_TYPES.store(self._messages)[0]

    def __len__(self) -> int:
        return len(self._packed)

    def __getitem__(self, index: Any) -> Any:
        return self._messages[index]

    def __eq__(self, other: object) -> bool:
        return self._messages == other

    def __hash__(self) -> int:
        return hash(self._messages)

    def __repr__(self) -> str:
        return repr(self._messages)

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, (self._messages,)


def outline_of(snapshot: Snapshot, base: Outline | None) -> Outline:
    """The outline of a full snapshot, or of an increment that follows ``base``. Raises one of
    ``VERIFICATION_ERRORS``.
    """
    if base is None:
        check_payload(snapshot)
        fields, changes = _fields_of_full(snapshot), None
    else:
        check_start(snapshot, base.version, base.chain_hash)
        fields = {"status": base.status, "step": base.step}
        changes = _apply_increment(fields, snapshot)
    return Outline(
        version=snapshot.to_version, chain_hash=snapshot.to_hash, changes=changes, **fields
    )


def _fields_of_full(full: Snapshot) -> dict[str, Any]:
    try:
        packed = _split_map(full.payload)
        return {name: decode(memoryview(packed[name])) for (name,) in _SHOWN_PATHS}
    except (KeyError, *_CORRUPT):
        raise UndecodableRecord(
            f"snapshot {full.snapshot_id!r} contains no state document"
        ) from None


def _apply_increment(fields: dict[str, Any], increment: Snapshot) -> Changes:
    """Bring the status and the step in ``fields`` up to date, and summarise the increment."""
    ops: list[Op] = []
    for patch in _patches(increment.payload):
        with suppress(ChangeRejected, *_CORRUPT):  # such a patch has changed nothing
            own = [_outlined(*parts) for parts in _split_patch(patch) if len(parts) > 1]
            ops += own
            if shown := [op for op in own if op[1] in _SHOWN_PATHS]:
                apply_patch(fields, shown)
    changes = describe(ops)
    if not changes.new_messages:
        return changes
    return replace(changes, new_messages=PackedMessages(changes.new_messages))


def _patches(payload: bytes) -> Sequence[Raw | bytes]:
    with suppress(RecursionError, msgspec.DecodeError):
        return _split_list(payload)  # without a copy
    return split_patches(payload)


def _outlined(packed_code: Raw, packed_path: Raw, *operands: Raw) -> Op:
    """An operation whose values stay packed, unless they are a status or a step."""
    code, path = decode(memoryview(packed_code)), decode(memoryview(packed_path))
    if path in _SHOWN_PATHS:
        return code, path, *(decode(memoryview(each)) for each in operands)
    if code == SPLICE and path == ["messages"]:
        index, count, items = operands
        return code, path, decode(memoryview(index)), decode(memoryview(count)), _split_list(items)
    return code, path, *operands
