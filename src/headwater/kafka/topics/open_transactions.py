"""Open transactions in Headwater's topics. Readers see no record behind the oldest one."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.kafka import clients
from headwater.kafka.consume.reader import Reader
from headwater.kafka.topics.acls import CLIENT, ROLES
from headwater.kafka.topics.setup import ALL, FLEET, partition_counts


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenTransaction:
    """The oldest open transaction of a partition, which began at ``offset`` and is ``age_ms`` old.

    ``writers`` are the roles that write there in transactions and abort them at their start: none
    for those of clients, whose ids are used once, and of other applications.
    """

    topic: str
    partition: int
    offset: int
    age_ms: int
    writers: tuple[str, ...]


def open_transactions(config: Config) -> Iterator[OpenTransaction]:
    """The partitions in which a transaction is open now."""
    existing = partition_counts(clients.admin(config), config)
    decided = Reader(config, clients.POINT_READS)
    all_records = Reader(config, clients.POINT_READS | {"isolation.level": "read_uncommitted"})
    try:
        for spec in ALL + FLEET:
            name = config.topic(spec.name)
            for partition in range(existing.get(name, 0)):
                # In this order: records that are written in between are in the second range.
                end = all_records.range(name, partition)[1]
                stable = decided.range(name, partition)[1]
                first = all_records.get(name, partition, stable) if stable < end else None
                if first is not None:
                    yield OpenTransaction(
                        topic=name,
                        partition=partition,
                        offset=stable,
                        age_ms=max(0, wall_ms() - first.timestamp()[1]),
                        writers=tuple(
                            role.name
                            for role in ROLES.values()
                            if role.transactions not in ("", CLIENT.transactions)
                            and spec in role.writes
                        ),
                    )
    finally:
        decided.close()
        all_records.close()
