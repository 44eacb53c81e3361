"""The AdminClient."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from functools import partial
from types import SimpleNamespace
from typing import Any

from confluent_kafka import (
    OFFSET_BEGINNING,
    OFFSET_END,
    IsolationLevel,
    KafkaError,
    KafkaException,
    TopicPartition,
)
from confluent_kafka.admin import ConfigEntry

from tests.simulation.broker.client import Client, failure
from tests.simulation.broker.connection import OFFSETS, OTHER
from tests.simulation.broker.partition import NO_LEADER, Partition

_TIMEOUT_S = 60.0


class AdminClient(Client):
    """In place of confluent_kafka.admin.AdminClient."""

    def __init__(self, conf: Mapping[str, Any], **more: Any) -> None:
        super().__init__(conf, **more)
        if conf.get("debug") == "feature":
            line = "ApiKey ConsumerGroupHeartbeat (68) Versions 0..1"
            more["logger"].log(logging.DEBUG, "%s [%s] %s", "APIVERSION", "admin", line)

    def poll(self, timeout: float = 0) -> int:
        return 0

    def _future(self, call: Callable[[], Any]) -> Future[Any]:
        """What a request comes to; one after another, unlike librdkafka's."""
        future: Future[Any] = Future()
        try:
            future.set_result(call())
        except KafkaException as error:
            future.set_exception(error)
        return future

    def _request(self, handle: Callable[[], Any], timeout: float) -> Any:
        """Ask a broker; what it returns, or the error whose code it returns."""
        found = self.ask(self.any_node, lambda _: handle(), timeout)
        if isinstance(found, KafkaError):
            raise KafkaException(found)
        return found

    def list_consumer_groups(self, request_timeout: float = _TIMEOUT_S) -> Future[Any]:
        """As for a login that may describe none."""
        listed = SimpleNamespace(valid=[], errors=[])
        return self._future(lambda: self._request(lambda: listed, request_timeout))

    # Topics.

    def create_topics(
        self, topics: Iterable[Any], request_timeout: float = _TIMEOUT_S, **options: Any
    ) -> dict[str, Future[Any]]:
        def create(new: Any) -> KafkaError | None:
            if new.topic in self.cluster.topics:
                return KafkaError(KafkaError.TOPIC_ALREADY_EXISTS)
            if options.get("validate_only"):
                return None
            settings = {str(k): str(v) for k, v in (new.config or {}).items()}
            self.cluster.create(new.topic, new.num_partitions, settings, new.replication_factor)
            return None

        def request(new: Any) -> Future[Any]:
            return self._future(lambda: self._request(lambda: create(new), request_timeout))

        return {new.topic: request(new) for new in topics}

    def delete_topics(
        self, topics: Iterable[str], request_timeout: float = _TIMEOUT_S, **_: Any
    ) -> dict[str, Future[Any]]:
        def delete(name: str) -> KafkaError | None:
            if not self.cluster.delete(name):
                return KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART)
            return None

        def request(name: str) -> Future[Any]:
            return self._future(lambda: self._request(lambda: delete(name), request_timeout))

        return {name: request(name) for name in topics}

    def describe_topics(self, topics: Any, **_: Any) -> dict[str, Future[Any]]:
        """Answers at once: its callers rely on a request that does not block."""

        def describe(name: str) -> Any:
            if name not in self.cluster.topics:
                raise KafkaException(KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART))
            return SimpleNamespace(topic_id=self.cluster.topic_ids[name], authorized_operations=[])

        return {name: self._future(partial(describe, name)) for name in topics.topic_names}

    def describe_configs(
        self, resources: Iterable[Any], request_timeout: float = _TIMEOUT_S, **_: Any
    ) -> dict[Any, Future[Any]]:
        def entries(name: str) -> Any:
            if name not in self.cluster.topics:
                return KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART)
            settings = self.cluster.topics[name][0].settings
            return {key: ConfigEntry(key, value) for key, value in settings.items()}

        def request(name: str) -> Future[Any]:
            return self._future(lambda: self._request(lambda: entries(name), request_timeout))

        return {resource: request(resource.name) for resource in resources}

    # Groups.

    def describe_consumer_groups(
        self, names: Iterable[str], request_timeout: float = _TIMEOUT_S
    ) -> dict[str, Any]:
        def describe(name: str) -> SimpleNamespace:
            members = self.cluster.groups[name]._members
            return SimpleNamespace(members=[SimpleNamespace(member_id=m) for m in members])

        def request(name: str, timeout: float) -> Any:
            return self._request(lambda: describe(name), min(timeout, request_timeout))

        # The request is made when its caller waits.
        return {name: SimpleNamespace(result=partial(request, name)) for name in names}

    # Offsets.

    def _of_leader(
        self, place: TopicPartition, timeout: float, kind: str,
        call: Callable[[Partition, int], Any],
    ) -> Any:  # fmt: skip
        """What the leader returns that the client knows; it does not look for another one."""
        partitions = self.cluster.topics.get(place.topic, ())
        if place.partition >= len(partitions):
            raise failure(KafkaError._NOENT)
        partition = partitions[place.partition]
        node = self._leaders.get(partition, NO_LEADER)
        if node == NO_LEADER:
            raise failure(KafkaError._NOENT)

        def answer(node: int) -> Any:
            if partition.view(node) is None:
                return KafkaError(KafkaError.NOT_LEADER_FOR_PARTITION, retriable=True)
            return call(partition, node)

        found = self.ask(lambda: node, answer, timeout, kind, (place.topic, place.partition))
        if isinstance(found, KafkaError):
            raise KafkaException(found)
        return found

    def _each(
        self, places: Iterable[TopicPartition], timeout: float, kind: str, call: Any
    ) -> dict[TopicPartition, Future[Any]]:
        def request(place: TopicPartition) -> Future[Any]:
            return self._future(lambda: self._of_leader(place, timeout, kind, partial(call, place)))

        return {place: request(place) for place in places}

    def list_offsets(
        self,
        specs: Mapping[TopicPartition, Any],
        isolation_level: Any = None,
        request_timeout: float = _TIMEOUT_S,
    ) -> dict[TopicPartition, Future[Any]]:
        def look(place: TopicPartition, partition: Partition, node: int) -> SimpleNamespace:
            wanted, view = specs[place]._value, partition.view(node)
            assert view is not None
            is_stable = isolation_level is IsolationLevel.READ_COMMITTED
            end = view.last_stable_offset if is_stable else view.high
            known = {OFFSET_BEGINNING: view.start, OFFSET_END: end}
            offset = known[wanted] if wanted in known else partition.offset_since(wanted)
            return SimpleNamespace(offset=offset, timestamp=-1, leader_epoch=0)

        return self._each(specs, request_timeout, OFFSETS, look)

    def delete_records(
        self, places: Iterable[TopicPartition], request_timeout: float = _TIMEOUT_S, **_: Any
    ) -> dict[TopicPartition, Future[Any]]:
        def delete(place: TopicPartition, partition: Partition, node: int) -> Any:
            if node != partition.leader:
                return KafkaError(KafkaError.NOT_LEADER_FOR_PARTITION, retriable=True)
            if place.offset > partition.high:
                return KafkaError(KafkaError.OFFSET_OUT_OF_RANGE)
            self.uses("Delete", "topic", place.topic)
            partition.delete_before(partition.high if place.offset < 0 else place.offset)
            return SimpleNamespace(low_watermark=partition.start)

        return self._each(places, request_timeout, OTHER, delete)
