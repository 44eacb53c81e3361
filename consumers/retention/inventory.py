"""Reduces the records of snapshots, index and checkpoints to what retention needs of them."""

from __future__ import annotations

import logging
import re
from typing import Any

import msgspec
from confluent_kafka import Message
from msgspec.structs import replace

from headwater.backup.pin import BACKUP_KEY, BackupPin, decode_pin
from headwater.errors import HeadwaterError, UndecodableRecord, UnsupportedFormat
from headwater.kafka.offsets import offset_of
from headwater.log.checkpoints import POLICY_KEY, decode_checkpoint, decode_state, is_state_key
from headwater.log.lifecycle.deletions import Deletion, decode_deletion, is_deletion_key, used_at
from headwater.log.lifecycle.entry import LIFE_KEY, LifeEntry, decode_life
from headwater.log.messages.inboxes import is_inbox
from headwater.log.snapshots.full_and_incremental import INCREMENTAL, POSITION_KEY, decode_entry
from headwater.state.runtime.belongings import ATTACHED
from headwater.wire import codec

from .live_records import (
    HELD,
    UNREADABLE,
    CheckpointStateRecord,
    LiveCheckpoint,
    LiveIndexEntry,
    LiveSnapshot,
    PartitionRecords,
)

log = logging.getLogger("headwater.retention")

# Agent ids can contain most characters, so keys are matched from their end.
_CHUNK = re.compile(r"(.*\0\d+-\d+(?:\0c)?)\0\d+", re.DOTALL)
_SNAPSHOT = re.compile(r"(.*)\0(\d+)-(\d+)(\0c)?", re.DOTALL)
_ATTACHED_MARK = msgspec.msgpack.encode(ATTACHED)
_VALUES: dict[str, type] = {
    "snapshots": LiveSnapshot,
    "index": LiveIndexEntry,
    "checkpoints": LiveCheckpoint,
    "states": CheckpointStateRecord,
    "erasures": Deletion,
    "deletions": Deletion,
}


class InventoryUpdate(msgspec.Struct, frozen=True, array_like=True):
    """Sets ``key`` in a field of `Followed`, or removes it if ``value`` is None. Without a key, it
    sets a field that describes the partition.
    """

    field: str
    key: Any
    value: Any

    @property
    def agent(self) -> bytes:
        """The id with which the key begins."""
        key: bytes = self.key.encode() if isinstance(self.key, str) else self.key
        return key.partition(b"\0")[0]


class Followed(msgspec.Struct, omit_defaults=True):
    """Live records of snapshots, index and checkpoints: those of one agent, or of many.

    ``finished`` has the agents that nodes run, and says whether they have finished.
    """

    snapshots: dict[str, LiveSnapshot] = {}
    chunks: dict[str, dict[str, int]] = {}
    index: dict[str, LiveIndexEntry] = {}
    checkpoints: dict[bytes, LiveCheckpoint] = {}
    states: dict[bytes, CheckpointStateRecord] = {}
    policies: dict[str, bytes] = {}
    erasures: dict[str, Deletion] = {}
    deletions: dict[str, Deletion] = {}
    finished: dict[str, bool] = {}
    position: int = 0
    backup: BackupPin | None = None

    def take(self, update: InventoryUpdate | None) -> None:
        """Apply an update, which may have been encoded and decoded without its types."""
        if update is None:
            return
        field, key, value = update.field, update.key, update.value
        if key is None:
            setattr(self, field, value)
        elif field == "chunks":
            self._take_chunk(key, value)
        elif value is None:
            getattr(self, field).pop(key, None)
        else:
            getattr(self, field)[key] = msgspec.convert(value, _VALUES.get(field, Any))

    def _take_chunk(self, key: str, size: int | None) -> None:
        owner = key.rpartition("\0")[0]
        chunks = self.chunks.setdefault(owner, {})
        if size is not None:
            chunks[key] = size
            return
        chunks.pop(key, None)
        if not chunks:
            del self.chunks[owner]

    def add(self, other: Followed) -> None:
        """Include the records of other agents."""
        for field in (*_VALUES, "chunks", "policies", "finished"):
            getattr(self, field).update(getattr(other, field))

    def records(self, partition: int, events_start: int = 0, young: int = 0) -> PartitionRecords:
        """What a plan is made from."""
        return PartitionRecords(
            partition=partition,
            snapshots=self.snapshots,
            chunks=self.chunks,
            index=self.index,
            checkpoints=self.checkpoints,
            states=self.states,
            erasures=self.erasures,
            deletions=self.deletions,
            policies=self.policies,
            position=self.position,
            events_start=events_start,
            young=young,
            backup=self.backup,
        )


def index_update(message: Message) -> InventoryUpdate | None:
    """What a record of the index changes."""
    key, value = message.key() or b"", message.value()
    if key == POSITION_KEY and value is not None:
        return InventoryUpdate("position", None, codec("Position").decode(value)["next_offset"])
    if key.startswith(POLICY_KEY):
        return InventoryUpdate("policies", _text(key.removeprefix(POLICY_KEY)), value)
    if key.startswith(LIFE_KEY):
        name = _text(key.removeprefix(LIFE_KEY))
        return None if is_inbox(name) else InventoryUpdate("finished", name, _finished(value))
    if key.startswith(b"!"):
        return None
    name = _text(key)
    return InventoryUpdate("index", name, None if value is None else _indexed(name, value, message))


def _text(key: bytes) -> str:
    return key.decode(errors="replace")


def _indexed(name: str, value: bytes, message: Message) -> LiveIndexEntry | None:
    try:
        entry = decode_entry(value)
    except UndecodableRecord as error:
        log.error(
            "keeping all records of agent %r, whose index entry is unreadable (`headwater "
            "repair` replaces it): %s", name, error,
        )  # fmt: skip
        return None
    return LiveIndexEntry(
        version=entry.head.version,
        offsets=tuple(p.offset for p in entry.snapshots),
        written_at=message.timestamp()[1],
        updated_at=used_at(entry.head) if entry.head.exists else None,
    )


def _finished(value: bytes | None) -> bool | None:
    try:
        return None if value is None else has_finished(decode_life(value))
    except UndecodableRecord:
        return False  # so it never expires


def has_finished(life: LifeEntry) -> bool | None:
    """Whether an agent that nodes run has finished; None for an agent outside of nodes."""
    if not (life.kind or life.has_start):
        return None
    return bool(life.kind and (life.outcome or life.status == "DONE"))


def snapshot_update(message: Message) -> InventoryUpdate:
    """What a record of snapshots changes."""
    key, value = _text(message.key() or b""), message.value()
    if _CHUNK.fullmatch(key):
        size = None if value is None else len(key.encode()) + len(value)
        return InventoryUpdate("chunks", key, size)
    return InventoryUpdate(
        "snapshots", key, None if value is None else _stored(key, value, message)
    )


def _stored(key: str, value: bytes, message: Message) -> LiveSnapshot:
    agent_id, kind = "", UNREADABLE
    versions = (0, 0)
    more: dict[str, Any] = {}
    if found := _SNAPSHOT.fullmatch(key):
        agent_id, versions = found[1], (int(found[2]), int(found[3]))
        try:
            kind, more = _described(value)
            kind = HELD if found[4] is not None else kind
        except UnsupportedFormat:
            raise
        except HeadwaterError:
            pass  # undecodable, so it is not known what depends on it
    return LiveSnapshot(
        key=key,
        agent_id=agent_id,
        kind=kind,
        offset=offset_of(message),
        written_at=message.timestamp()[1],
        size=len(message.key() or b"") + len(value),
        from_version=versions[0],
        to_version=versions[1],
        **more,
    )


def _described(value: bytes) -> tuple[str, dict[str, Any]]:
    """The kind of a snapshot, and further fields."""
    record = codec("Snapshot").decode(value)
    versions = record["to_version"] - record["from_version"]
    is_opaque = record["codec"] != "none" or bool(record["chunks"])
    return record["kind"], {
        "events_offset": record["events_offset"],
        "exact": record["kind"] != INCREMENTAL or record["change_count"] == versions,
        "session_id": record["session_id"],
        "attaches": is_opaque or _ATTACHED_MARK in record["payload"],
    }


def checkpoint_update(message: Message) -> InventoryUpdate | None:
    """What a record of checkpoints changes."""
    key, value = message.key() or b"", message.value()
    if key == BACKUP_KEY:
        return InventoryUpdate("backup", None, None if value is None else decode_pin(value))
    if key.startswith(b"!"):
        return None
    if is_deletion_key(key):
        return None if value is None else _deletion_update(message, value)
    field, decode = ("states", _state) if is_state_key(key) else ("checkpoints", marked)
    return InventoryUpdate(field, key, None if value is None else decode(message, key, value))


def _deletion_update(message: Message, value: bytes) -> InventoryUpdate | None:
    # By the compactor's clock, like all periods; never before the deletion itself.
    deletion = replace(decode_deletion(value), at=message.timestamp()[1])
    if deletion.erases:
        return InventoryUpdate("erasures", deletion.agent_id, deletion)
    if is_inbox(deletion.agent_id):  # it has no requested checkpoints
        return None
    return InventoryUpdate("deletions", deletion.agent_id, deletion)


def marked(message: Message, key: bytes, value: bytes) -> LiveCheckpoint:
    """The checkpoint in a record."""
    checkpoint = decode_checkpoint(value)
    return LiveCheckpoint(
        key=key,
        agent_id=checkpoint.agent_id,
        checkpoint_id=checkpoint.checkpoint_id,
        type=checkpoint.type,
        version=checkpoint.version,
        sequence=checkpoint.sequence,
        offset=offset_of(message),
        # The writer's clock may be ahead.
        made_at=min(checkpoint.created_at, message.timestamp()[1]),
        size=len(key) + len(value),
        deleted=checkpoint.deleted,
        self_contained=checkpoint.self_contained,
    )


def _state(message: Message, key: bytes, value: bytes) -> CheckpointStateRecord:
    state = decode_state(value)
    return CheckpointStateRecord(
        key=key,
        agent_id=state.agent_id,
        checkpoint_id=state.checkpoint_id,
        version=state.version,
        held_at=message.timestamp()[1],
        offset=state.offset,
        size=len(key) + len(value),
    )
