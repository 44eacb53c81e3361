"""Loses and spoils what a cluster holds, for tests of recovery."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    ResourceType,
)

from headwater import Config
from headwater.errors import ConfigError
from headwater.kafka import clients
from headwater.kafka.consume.reader import Reader
from headwater.kafka.offsets import delete_before
from tests.support.processes import eventually

_AT_ONCE = {"min.compaction.lag.ms": "0", "min.cleanable.dirty.ratio": "0.01", "segment.ms": "100"}


def spoil_snapshots(
    config: Config, partition: int, keys: Iterable[bytes], change: Callable[[bytes], bytes | None]
) -> None:
    """Put ``change(value)`` (None: a tombstone) in place of the snapshots with these keys, and see
    to it that compaction takes the old ones away.
    """
    topic = config.topic("snapshots")
    resource = ConfigResource(
        ResourceType.TOPIC,
        topic,
        incremental_configs=[
            ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
            for name, value in _AT_ONCE.items()
        ],
    )
    admin = clients.admin(config)
    admin.incremental_alter_configs([resource])[resource].result()
    reader, producer = Reader(config, clients.SCANS), clients.producer(config)
    wanted = set(keys)
    found = {
        m.key(): (m.offset() or 0, m.value() or b"")
        for batch in reader.scan(topic, partition, None)
        for m in batch
        if m.key() in wanted
    }
    assert found.keys() == wanted
    for key, (_, value) in found.items():
        producer.produce(topic, change(value), key, partition=partition)
    producer.flush(10)

    def gone() -> bool:
        # A segment is closed by a write that comes after its time.
        producer.produce(topic, b"filler", b"!filler", partition=partition)
        producer.flush(10)
        old = {offset for offset, _ in found.values()}
        here = {m.offset() for batch in reader.scan(topic, partition, None) for m in batch}
        return not old & here

    eventually(gone, 40, "compaction", step_s=0.2)
    reader.close()


def flipped(value: bytes) -> bytes:
    """A record whose payload's last byte is another."""
    return value[:-1] + bytes([value[-1] ^ 1])


def delete_events(config: Config, partition: int, before: int) -> None:
    """Delete the records of events below an offset, as retention does."""
    delete_before(clients.admin(config), config.topic("events"), {partition: before}, 30)
    reader, events = Reader(config, clients.SCANS), config.topic("events")
    eventually(lambda: reader.range(events, partition)[0] >= before, 10, "the records are gone")
    reader.close()


def erase_partition(config: Config, partition: int) -> None:
    """Delete all records of a partition of snapshots and events."""
    admin = clients.admin(config)  # held: what is under way ends with its client
    _clean_up_by(admin, config, "delete")
    reader = Reader(config, clients.SCANS)
    for topic in (config.topic("snapshots"), config.topic("events")):
        first = {partition: reader.range(topic, partition)[1]}
        eventually(lambda t=topic, f=first: _deleted(admin, t, f), 20, "the broker has the policy")  # type: ignore[misc]
    reader.close()
    _clean_up_by(admin, config, "compact")


def _deleted(admin: AdminClient, topic: str, first: dict[int, int]) -> bool:
    """Delete records; False while the partition still has the former policy, which forbids it."""
    try:
        delete_before(admin, topic, first, 30)
    except ConfigError:
        return False
    return True


def _clean_up_by(admin: AdminClient, config: Config, policy: str) -> None:
    """How the brokers clean snapshots up: of a compacted topic they delete no records."""
    resource = ConfigResource(
        ResourceType.TOPIC,
        config.topic("snapshots"),
        incremental_configs=[
            ConfigEntry("cleanup.policy", policy, incremental_operation=AlterConfigOpType.SET)
        ],
    )
    admin.incremental_alter_configs([resource])[resource].result(20)
