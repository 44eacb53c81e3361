"""Which requests a cluster's brokers take, and whether Headwater supports that cluster.

The tests imitate these limits on Apache Kafka, with classic groups and without quotas:

- Confluent Cloud refuses ``min.cleanable.dirty.ratio``, and ``segment.bytes`` below 50 MiB.
- Amazon MSK allows unclean elections by default, and its Express brokers refuse ``segment.bytes``.
- MSK Serverless lets you set only the cleanup policy, retention and message size.
- Redpanda has only classic groups, and its older releases lack ``min.compaction.lag.ms``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum

from headwater.config import Config
from headwater.kafka import clients

ApiVersions = Mapping[int, int]
"""The newest version of each request, by its key in Kafka's protocol. Empty if unknown."""

FETCH, DELETE_RECORDS, END_TRANSACTION, GROUP_HEARTBEAT = 1, 21, 26, 68
_FETCH_OF_3_5 = 15
_NEEDED = {END_TRANSACTION: "transactions", DELETE_RECORDS: "DeleteRecords"}
_API_LINE = re.compile(r"ApiKey .*\((\d+)\) Versions \d+\.\.(\d+)")


class _ApiLog:
    """A client's logger that collects the brokers' answers to ApiVersions, for which librdkafka has
    no call. Where brokers differ, the older version counts.
    """

    def __init__(self) -> None:
        self.versions: dict[int, int] = {}

    def log(self, level: int, text: str, facility: str, client: str, message: str) -> None:
        if found := _API_LINE.search(message):
            key, newest = int(found[1]), int(found[2])
            self.versions[key] = min(newest, self.versions.get(key, newest))


def api_versions(config: Config) -> ApiVersions:
    """Ask the brokers; this needs no rights. Raises :class:`Unavailable` if none answers."""
    lines = _ApiLog()
    verbose = config.with_(kafka={**config.kafka, "debug": "feature", "log_level": 7})
    admin = clients.admin(verbose, logger=lines)
    clients.metadata(admin, config)
    admin.poll(0)
    return lines.versions


def has_new_groups(apis: ApiVersions) -> bool:
    """Whether the brokers know the group protocol of KIP-848; its version 0 was a preview."""
    return apis.get(GROUP_HEARTBEAT, 0) >= 1


class Support(StrEnum):
    """How Headwater was tested on a kind of cluster."""

    RUN = "run"
    IMITATED = "run against imitated limits"
    UNSUPPORTED = "unsupported"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class ClusterKind:
    """A row of the table in docs/deployment.md. ``hosts`` matches the names of its brokers."""

    name: str
    support: Support
    note: str = ""
    hosts: str = ""


KAFKA_4 = ClusterKind("Apache Kafka 4.x", Support.RUN, "tests use 4.3")
KAFKA_3 = ClusterKind("Apache Kafka 3.5 to 3.9", Support.RUN, "tests use 3.5 and 3.9")
OLD_KAFKA = ClusterKind("Apache Kafka before 3.5", Support.UNSUPPORTED, "never tested")
REDPANDA = ClusterKind("Redpanda", Support.IMITATED)
MSK = ClusterKind("Amazon MSK", Support.IMITATED, hosts=r"\.kafka\.[\w-]+\.amazonaws\.com\b")
KINDS = (
    *(KAFKA_4, KAFKA_3, OLD_KAFKA, REDPANDA, MSK),
    ClusterKind(
        "Amazon MSK Serverless",
        Support.IMITATED,
        hosts=r"\.kafka-serverless\.[\w-]+\.amazonaws\.com\b",
    ),
    ClusterKind("Confluent Cloud", Support.IMITATED, hosts=r"\.confluent\.cloud\b"),
    ClusterKind(
        "Azure Event Hubs",
        Support.UNSUPPORTED,
        "it deletes events after a limited time",
        hosts=r"\.servicebus\.(windows\.net|chinacloudapi\.cn|usgovcloudapi\.net)\b",
    ),
)


def classify(hosts: Iterable[str], cluster_id: str | None, apis: ApiVersions) -> ClusterKind:
    """The kind of a cluster, by the names of its brokers, its id and the requests that it takes."""
    kind, release = _service(" ".join(hosts).lower(), cluster_id or ""), _release(apis)
    # Of the services, only MSK's brokers are a release of Apache Kafka that the customer chooses.
    if kind is None or (kind is MSK and release is OLD_KAFKA):
        kind = release
    lacking = [name for key, name in _NEEDED.items() if apis and key not in apis]
    if lacking:
        return replace(kind, support=Support.UNSUPPORTED, note=f"no {', no '.join(lacking)}")
    return kind


def _service(hosts: str, cluster_id: str) -> ClusterKind | None:
    if cluster_id.startswith("redpanda."):
        return REDPANDA
    return next((kind for kind in KINDS if kind.hosts and re.search(kind.hosts, hosts)), None)


def _release(apis: ApiVersions) -> ClusterKind:
    if FETCH not in apis:
        return ClusterKind("Kafka", Support.UNKNOWN, "the brokers' API versions could not be read")
    if apis[FETCH] < _FETCH_OF_3_5:
        return OLD_KAFKA
    return KAFKA_4 if has_new_groups(apis) else KAFKA_3
