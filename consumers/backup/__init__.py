"""The backup: copies snapshots, index and checkpoints to a storage tier, exactly once.

``headwater backup run`` runs one instance. Several instances share the partitions.

It is safe for two instances to copy the same partition. In a process of its own, the backup runs at
nice 10. A recovery tries the ``--replica`` before it reads the backup of the agent's whole
partition. The cluster does not store that address, so give every process ``HEADWATER_REPLICA``.

A pass copies only what has changed, even after a restart, and its memory does not depend on the
number of agents. Partitions share their fetches for up to 16 MB at a time. Large copies and merges
need room under ``TMPDIR`` for one partition's keys and its new index and checkpoint records.

Segments under 4 MB are merged after 32 passes with changes. All of a partition's segments are
merged when its backup has doubled, while the instance's other partitions wait. Merges drop deleted
checkpoints and pruned snapshots. Events are dropped once their snapshots are copied.

After a stop of more than a day, everything is copied again, because brokers keep tombstones for
only a day. The old copy stays in use until the new one is complete. Neither has the versions that
retention deleted in between.

Each pass checks that the location still holds all that was copied; after an idle minute, only every
30th does. While the location is gone, nothing is written. Missing segments are copied again, with
an error for what Kafka no longer has. But if an agent needs a snapshot that only the lost copy had,
the backup fails and names the agent. It then copies that partition to no location, and recoveries
wait, until the copy returns or you run ``headwater backup release``.

Notes:
- Segments and snapshots have checksums. Damage raises an error that names the segment, and does not
  affect agents that do not need the damaged data.
- Once you set ``encryption_key``, the backup also encrypts the data that it stored earlier.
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
from .source_cluster import OtherTopics, SourceCluster, local_place, location_conflict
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
    "SourceCluster",
    "cluster_versions",
    "local_place",
    "location_conflict",
    "release",
    "run_once",
    "status",
    "to_json",
    "yield_to_others",
]
