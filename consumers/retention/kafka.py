"""Retention's access to Kafka: reads up to fixed ends, transactional writes, deletion of events."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from confluent_kafka import Message

from headwater.config import Config
from headwater.kafka import clients
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.offsets import delete_before
from headwater.kafka.produce.writer import TransactionalWriter, take_over_id
from headwater.kafka.topics.acls import RETENTION
from headwater.kafka.topics.identity import topic_id
from headwater.kafka.topics.layout import topics_created_at

_LONGEST_MS = 10_000
"""Transaction timeout. An open transaction hides all later records from readers, and if an instance
dies, perhaps no other one takes over.
"""
_SCANS = clients.SCANS | {
    "queued.min.messages": 2_000,
    "queued.max.messages.kbytes": 4096,
    "fetch.message.max.bytes": 1 << 20,
}
"""Records are processed more slowly than they arrive, so a longer queue would only take memory."""


class RetentionClient:
    """Reads partitions up to fixed offsets, and deletes events. Not thread-safe."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self.offsets = OffsetSurvey(config, soon_s=None)
        self._timeout_s = config.read_timeout.total_seconds()
        self._decided = ReaderPool(config, _SCANS)
        self._undecided = ReaderPool(config, clients.UNDECIDED)

    def end_pass(self) -> None:
        """Disconnect the admin client until it is needed. Idle readers close by themselves."""
        self.offsets.close()

    def close(self) -> None:
        """Disconnect."""
        self.end_pass()
        self._decided.close()
        self._undecided.close()

    def identity(self, topics: Iterable[str], partitions: Collection[int]) -> str:
        """A text that changes if these topics are replaced, or lose their oldest records."""
        found: list[object] = [topics_created_at(self._decided)]
        for topic in topics:
            starts = sorted(self.offsets.firsts(topic, partitions).items())
            found += [self._config.topic(topic), topic_id(self._config, topic), starts]
        return repr(found)

    def read(
        self, topic: str, partition: int, start: int | None, end: int, *, decided: bool = True
    ) -> Iterator[Message]:
        """The records from ``start`` (None: the oldest) to before ``end``.

        With ``decided`` it waits for open transactions and returns committed records only, else all
        records.
        """
        pool = self._decided if decided else self._undecided
        return pool.topic(topic).scan(partition, start, end)

    def events_since(self, partitions: Collection[int], at_ms: int) -> dict[int, int]:
        """The offset of the first event since ``at_ms`` that is kept, or else the upper end."""
        return self.offsets.since("events", partitions, at_ms, self._undecided.topic("events"))

    def delete_events(self, offsets: Mapping[int, int]) -> None:
        """Delete the events below an offset in each partition."""
        name = self._config.topic("events")
        delete_before(self.offsets.admin.client, name, offsets, self._timeout_s)


def take_over_retention(config: Config) -> TransactionalWriter:
    """A writer with the one id of the whole cluster. So a new instance fences the one before it and
    aborts its open transaction, and never do two delete by different plans.
    """
    name = RETENTION.transactional_id(config)
    limits: dict[str, Any] = {
        "transaction_timeout_ms": _LONGEST_MS,
        "message_timeout_ms": _LONGEST_MS,
    }
    return take_over_id(config, name, "snapshots", "retention", **limits)
