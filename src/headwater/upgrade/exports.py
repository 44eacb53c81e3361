"""Exported checkpoints of format 1."""

from __future__ import annotations

from msgspec.structs import replace

from headwater.errors import CorruptData
from headwater.log.checkpoints import Checkpoint, decode_checkpoint
from headwater.log.snapshots.encoding import Pointer
from headwater.log.snapshots.exports import decode_export, split_export
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS, check_pointer, start_agent
from headwater.state.model import Document
from headwater.upgrade.snapshots import OldSnapshots
from headwater.upgrade.values import convert, convert_hash
from headwater.wire import is_outdated


def read_export(data: bytes) -> tuple[Checkpoint, Document]:
    """Like :func:`~headwater.log.snapshots.exports.decode_export`, for a file of any format."""
    record, value = split_export(data)
    if not is_outdated(value):
        return decode_export(data)
    try:
        return _converted(decode_checkpoint(record), value)
    except CorruptData:
        raise
    except VERIFICATION_ERRORS as error:
        raise CorruptData(f"invalid checkpoint file: {error}", "record") from error


def _converted(old: Checkpoint, value: bytes) -> tuple[Checkpoint, Document]:
    snapshot = OldSnapshots(lambda partition: lambda offsets: {0: value}).read(0, 0)
    check_pointer(snapshot, old.agent_id, Pointer(0, old.version, old.version, 0))
    document = start_agent(snapshot).document
    digest = convert_hash(old.agent_id, document, old.state_hash)
    return replace(old, metadata=convert(old.metadata), state_hash=digest), document
