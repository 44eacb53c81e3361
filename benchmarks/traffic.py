"""A broker behind a relay that counts requests, and the bytes that clients fetch of each topic."""

from __future__ import annotations

import base64
import io
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from benchmarks.cluster import Cluster
from headwater.config import Config
from headwater.kafka import clients
from headwater.kafka.topics.identity import ask_ids, told_ids
from headwater.local import LocalKafka
from headwater.local.settings import running_properties
from tests.support.relay import Exchange, Relay, client_of, kind_of

_WITH_TOPIC_IDS = 13


class _FetchCountingRelay(Relay):
    """``fetched``: bytes of records by client id and topic id. Faust's older fetches lack ids."""

    def __init__(self) -> None:
        self.fetched: Counter[tuple[str, bytes]] = Counter()
        super().__init__()

    async def answer(self, request: bytes, exchange: Exchange) -> bytes:
        answer = await exchange(request)
        if kind_of(request) == "Fetch" and int.from_bytes(request[2:4]) >= _WITH_TOPIC_IDS:
            for topic, size in _record_bytes(_AnswerReader(answer)):
                self.fetched[client_of(request), topic] += size
        return answer


class _AnswerReader(io.BytesIO):
    def varint(self) -> int:
        (byte,) = self.read(1)
        return byte if byte < 0x80 else byte - 0x80 + (self.varint() << 7)

    def length(self) -> int:
        return max(0, self.varint() - 1)

    def skip_tags(self) -> None:
        for _ in range(self.varint()):
            self.varint()
            self.read(self.varint())


def _record_bytes(answer: _AnswerReader) -> Iterator[tuple[bytes, int]]:
    answer.read(4)  # correlation id
    answer.skip_tags()
    answer.read(10)  # throttle time, error, session
    for _ in range(answer.length()):
        topic, size = answer.read(16), 0
        for _ in range(answer.length()):
            answer.read(30)  # partition, error, three offsets
            for _ in range(answer.length()):  # aborted transactions
                answer.read(16)
                answer.skip_tags()
            answer.read(4)  # preferred replica
            size += len(answer.read(answer.length()))
            answer.skip_tags()
        answer.skip_tags()
        yield topic, size


@dataclass(frozen=True, slots=True)
class CountedKafka:
    """Sizes are those of compressed batches, which are the same on the wire and on the disk."""

    relay: _FetchCountingRelay
    cluster: Cluster
    config: Config

    def written(self) -> Counter[str]:
        """Bytes in each of Headwater's topics."""
        topics = self._topics()
        return Counter({name: self.cluster.disk_bytes(topic) for topic, name in topics.items()})

    def fetched(self, node_prefix: str) -> Counter[str]:
        """Bytes of each of these topics that processes with such a node id have fetched so far."""
        admin, topics = clients.admin(self.config), self._topics()
        ids = told_ids(ask_ids(admin, self.config, topics))
        names = {base64.b64decode(f"{ids[topic]}=="): name for topic, name in topics.items()}
        found: Counter[str] = Counter()
        for (client, topic), size in dict(self.relay.fetched).items():
            if client.startswith(f"headwater-{node_prefix}") and topic in names:
                found[names[topic]] += size
        return found

    def _topics(self) -> dict[str, str]:
        prefix, topics = self.config.prefix, clients.admin(self.config).list_topics(timeout=30)
        return {t: t.removeprefix(prefix) for t in topics.topics if t.startswith(prefix)}


@contextmanager
def counted_kafka() -> Iterator[CountedKafka]:
    """The broker of ``headwater up``. The relay runs in this process."""
    with (
        _FetchCountingRelay() as relay,
        LocalKafka(
            port=relay.broker, advertised=[relay.address], properties=running_properties(1)
        ) as kafka,
    ):
        cluster = Cluster(bootstrap_servers=relay.address, data_dir=kafka.status.data_dir)
        config = Config(bootstrap_servers=relay.address, node_id="bench", disk_sync=False)
        yield CountedKafka(relay, cluster, config)
