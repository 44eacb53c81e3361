"""The backup: copies snapshots, index and checkpoints to a storage tier, exactly once.

``python -m consumers.backup --to URL`` runs one instance. Several instances share the partitions.
"""

from .copier import Copier, Copies
from .job import (
    Backup,
    BackupPartitionStats,
    BackupStats,
    release,
    run_once,
    to_json,
    yield_to_others,
)
from .source import OtherTopics, Source, local_place, location_conflict
from .status import BackupStatus, PartitionStatus, cluster_versions, status

__all__ = [
    "Backup",
    "BackupPartitionStats",
    "BackupStats",
    "BackupStatus",
    "Copier",
    "Copies",
    "OtherTopics",
    "PartitionStatus",
    "Source",
    "cluster_versions",
    "local_place",
    "location_conflict",
    "release",
    "run_once",
    "status",
    "to_json",
    "yield_to_others",
]
