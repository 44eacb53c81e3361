"""A local Apache Kafka, one call away: no Docker, no Maven, no system Java.

::

    from headwater.local import LocalKafka

    with LocalKafka() as kafka:
        ...  # kafka.bootstrap_servers
"""

from headwater.local.brokers import prepare
from headwater.local.cluster import LocalKafka, NodeStatus, Status
from headwater.local.existing import ExistingKafka, kafka_or_existing
from headwater.local_machine.kafka_clusters import SIZES, running_bootstrap_servers
from headwater.local_machine.kafka_releases import VERSION, VERSIONS
from headwater.local_machine.paths import backup_dir, cache_dir, data_dir

__all__ = [
    "SIZES",
    "VERSION",
    "VERSIONS",
    "ExistingKafka",
    "LocalKafka",
    "NodeStatus",
    "Status",
    "backup_dir",
    "cache_dir",
    "data_dir",
    "kafka_or_existing",
    "prepare",
    "running_bootstrap_servers",
]
