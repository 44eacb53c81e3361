"""The records of the cluster as retention sees them, without payloads."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import msgspec

from headwater.backup.pin import BackupPin
from headwater.log.checkpoint_markers import CheckpointType
from headwater.log.checkpoints import id_by_policy
from headwater.log.lifecycle.deletions import Deletion
from headwater.log.snapshots.full_and_incremental import FULL, INCREMENTAL

HELD = "HELD"
"""The kind of a full snapshot that belongs to checkpoints only."""
UNREADABLE = "UNREADABLE"
"""The kind of an undecodable record. It is never deleted."""

_REQUESTED_RANK = 3
_RANKS = {
    CheckpointType.AUTOMATIC.value: 0,
    CheckpointType.EMERGENCY.value: 2,
    CheckpointType.MANUAL.value: _REQUESTED_RANK,
    CheckpointType.MILESTONE.value: _REQUESTED_RANK,
}
_TRIGGERED_MILESTONE_RANK = 1


class LiveSnapshot(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A live record of ``snapshots``, without its payload.

    ``written_at`` is the log's timestamp, ``size`` the bytes of key and value. ``exact``: it has a
    patch for each of its versions, so that each can be recovered. ``attaches``: it may list
    attached agents.
    """

    key: str
    agent_id: str
    kind: str
    offset: int
    written_at: int
    size: int
    from_version: int
    to_version: int
    events_offset: int = 0
    exact: bool = True
    session_id: str = ""
    attaches: bool = False

    @property
    def begins(self) -> bool:
        """Whether it begins a chain."""
        return self.kind == FULL

    @property
    def increments(self) -> bool:
        """Whether it extends another one."""
        return self.kind == INCREMENTAL


class LiveIndexEntry(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """An agent's newest index entry: version, and offsets of the snapshots that it lists.

    ``updated_at`` is the `used_at` of its head; None if the agent does not exist.
    """

    version: int
    offsets: tuple[int, ...]
    written_at: int
    updated_at: int | None = None


class LiveCheckpoint(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A checkpoint. ``made_at`` (ms since 1970) is never later than the log's timestamp."""

    key: bytes
    agent_id: str
    checkpoint_id: str
    type: str
    version: int
    sequence: int
    offset: int
    made_at: int
    size: int
    deleted: bool = False
    self_contained: bool = False

    @property
    def rank(self) -> int:
        """Of too many checkpoints, those with the lowest rank are deleted first."""
        if self.checkpoint_id == id_by_policy(CheckpointType.MILESTONE.value, self.version):
            return _TRIGGERED_MILESTONE_RANK
        return _RANKS[self.type]

    @property
    def is_requested(self) -> bool:
        """Whether it is manual, or a milestone that no trigger has made."""
        return self.rank == _REQUESTED_RANK


class CheckpointStateRecord(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The record that refers to a checkpoint's own snapshot."""

    key: bytes
    agent_id: str
    checkpoint_id: str
    version: int
    held_at: int
    offset: int
    size: int


@dataclass(slots=True, kw_only=True)
class PartitionRecords:
    """The records of one partition.

    ``chunks``: keys and sizes by the snapshot that they belong to. ``position`` is the compactor's,
    ``young`` the offset of the first event that the policy keeps by its age. ``policies`` are
    agents' own settings for checkpoints. ``deletions`` has each id's last one that did not erase.
    """

    partition: int
    snapshots: Mapping[str, LiveSnapshot] = field(default_factory=dict)
    chunks: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    index: Mapping[str, LiveIndexEntry] = field(default_factory=dict)
    checkpoints: Mapping[bytes, LiveCheckpoint] = field(default_factory=dict)
    states: Mapping[bytes, CheckpointStateRecord] = field(default_factory=dict)
    policies: Mapping[str, bytes] = field(default_factory=dict)
    erasures: Mapping[str, Deletion] = field(default_factory=dict)
    deletions: Mapping[str, Deletion] = field(default_factory=dict)
    position: int = 0
    events_start: int = 0
    young: int = 0
    backup: BackupPin | None = None
