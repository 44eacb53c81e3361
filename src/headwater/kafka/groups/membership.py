"""Shares the partitions of a topic between processes, by membership in a consumer group.

When an instance is killed, the others take over after its session timeout. The leases of agents and
nodes do not depend on it. With the new protocol, the timeout is the brokers'
``group.consumer.session.timeout.ms``, by default 45 s. To shorten it, also lower
``group.consumer.min.session.timeout.ms``. With the classic protocol, it is the client's
``session.timeout.ms``, by default 10 s.

The property ``group.protocol`` forces a protocol. After an upgrade to Kafka 4, a group may stay
classic until all its instances stop at the same time. A service exits if its group refuses it, or
if it cannot join on a healthy cluster after about a minute with each protocol. During an outage, it
waits.

Notes:
- If a service stops just after it has joined its consumer group, its partitions may wait for one
  session timeout.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any, cast

from confluent_kafka import (
    Consumer,
    ConsumerGroupState,
    KafkaError,
    KafkaException,
    Message,
    TopicPartition,
)

from headwater.concurrency.threads import ElasticThreads
from headwater.config import Config
from headwater.errors import ConfigError, RetryableError, Unavailable
from headwater.kafka import clients
from headwater.kafka.capabilities import api_versions, has_new_groups
from headwater.kafka.consume.reader import read_batch
from headwater.kafka.errors import mapped, to_headwater
from headwater.kafka.groups.coordinator import describe_group

log = logging.getLogger("headwater.kafka")

Changed = Callable[[list[int]], object]
Rebalanced = Callable[[Consumer, list[TopicPartition]], None]

_CLASSIC = {
    "partition_assignment_strategy": "cooperative-sticky",
    # By default, brokers allow 6 s and more.
    "session_timeout_ms": 10_000,
    "heartbeat_interval_ms": 500,
}
_NOT_READING = clients.FOLLOWING | {"queued.min.messages": 1, "auto.offset.reset": "latest"}
_NEEDS_CLASSIC = (
    # The brokers know the new protocol, but have not enabled it.
    KafkaError.UNSUPPORTED_VERSION,
    KafkaError._UNSUPPORTED_FEATURE,
    # The group has classic members, and the brokers cannot convert it.
    KafkaError.GROUP_ID_NOT_FOUND,
)
_HOPELESS = frozenset(
    {
        *_NEEDS_CLASSIC,
        KafkaError._FATAL,
        # The client would repeat these requests for ever.
        KafkaError.GROUP_AUTHORIZATION_FAILED,
        KafkaError.GROUP_MAX_SIZE_REACHED,
        KafkaError.INCONSISTENT_GROUP_PROTOCOL,
        KafkaError.INVALID_GROUP_ID,
        KafkaError.INVALID_SESSION_TIMEOUT,
        KafkaError.TOPIC_AUTHORIZATION_FAILED,
    }
)
_CHECK_S = 10.0
_CHECKS = 6
"""How many checks in a row may find brokers that answer, and this process outside of its group."""
_ANSWER_S = 3.0
_LEAVE_S = 3.0
_LEAVE_POLL_S = 0.005
_COMMIT_S = 60.0
"""Longer than the 45 s for which the client waits for a coordinator."""


class _AbandonedConsumer:
    """Ignores all calls, in place of a consumer that may block them."""

    def __getattr__(self, name: str) -> Callable[..., None]:
        if name.startswith("_"):
            raise AttributeError(name)
        return lambda *_, **__: None


_ABANDONED = cast("Consumer", _AbandonedConsumer())


class GroupMember:
    """A consumer in a group, by the new protocol (KIP-848) where that works, else the classic.

    For one thread, which must call :meth:`read`; the callbacks run in it. ``consumer`` is replaced
    when the protocol changes, which it does only before the first assignment, and when it is
    stranded, which loses its partitions.
    """

    def __init__(
        self,
        config: Config,
        group: str,
        topic: str,
        tuning: dict[str, Any],
        *,
        on_assign: Rebalanced,
        on_revoke: Rebalanced,
        on_lost: Rebalanced,
    ) -> None:
        self._config = config
        self._group = group
        self._topic = topic
        self._tuning = tuning
        self._assigned, self._revoked, self._lost = on_assign, on_revoke, on_lost
        self.joined = False
        self.consumer: Consumer
        self._closed = False
        self._held: set[int] = set()
        self._generation = 0
        """Counts the abandoned consumers, whose callbacks are ignored."""
        self._stranded = clients.stranded_check(config)
        self._join(config.kafka.get("group.protocol") or _offered_protocol(config))

    def read(self, timeout_s: float, most: int) -> list[Message]:
        """Stay in the group, and return up to ``most`` records, ends of partitions and errors.

        Raises :class:`ConfigError` if it cannot join the group, or after a fatal error.
        """
        if self.consumer is _ABANDONED:
            self._rejoin()
        messages = read_batch(self.consumer, timeout_s, f"reading {self._topic}", most)
        for message in messages:
            error = message.error()
            if error is not None and (error.code() in _HOPELESS or error.fatal()):
                self._fail(_describe(error), try_classic=_needs_classic(error))
                return []
        if not messages and self._stranded.finds(self.consumer):
            self._abandon()
            self._rejoin()
        if not self.joined and time.monotonic() >= self._check_at_s:
            self._check_joined()
        return messages

    def committed(self, numbers: list[int]) -> list[TopicPartition]:
        """The group's offsets in some partitions, as far as they are known now."""
        places = [TopicPartition(self._topic, number) for number in numbers]
        with mapped(f"reading the offsets of the group {self._group}"):
            found = self.consumer.committed(places, self._config.read_timeout.total_seconds())
        return [place for place in found or () if place.error is None]

    def commit(
        self, offsets: list[TopicPartition], timeout_s: float | None = None
    ) -> list[TopicPartition]:
        """Commit, and wait for the answers. Raises ``KafkaException``. Not for use in a callback.

        The client's call has no timeout, and a stranded client retries it for ever.
        """

        def call(consumer: Consumer) -> list[TopicPartition]:
            return consumer.commit(offsets=offsets, asynchronous=False) or []

        if self.consumer is not _ABANDONED:
            try:
                answer = self._thread.submit(call, self.consumer)
            except RuntimeError:  # Python starts no thread at exit
                return call(self.consumer)
            with suppress(TimeoutError):
                return answer.result(timeout_s or _COMMIT_S)
            self._abandon()
        raise KafkaException(KafkaError(KafkaError._TIMED_OUT))

    def close(self) -> None:
        """Leave the group: the other members take over at once."""
        if self._closed:
            return
        self._closed = True
        self._thread.retire()
        _leave(self.consumer, self.protocol)

    def _abandon(self) -> None:
        """Close the consumer in the background: that waits for its commits, perhaps for ever."""
        old, self.consumer, self.joined = self.consumer, _ABANDONED, False
        self._generation += 1
        self._thread.submit(_leave, old, self.protocol)

    def _rejoin(self) -> None:
        lost, self._held = [TopicPartition(self._topic, n) for n in sorted(self._held)], set()
        if lost:
            self._lost(self.consumer, lost)
        self._join(self.protocol)

    def _join(self, protocol: str) -> None:
        log.info("joining the group %s with the %s protocol", self._group, protocol)
        self.protocol = protocol
        self._misses, self._check_at_s = 0, time.monotonic() + _CHECK_S
        properties = _CLASSIC if protocol == "classic" else {}
        self.consumer = clients.consumer(
            self._config, self._tuning, group_id=self._group, group_protocol=protocol, **properties
        )
        self._closed = False
        self._thread = ElasticThreads(1, "headwater-group")
        with mapped(f"joining the group {self._group}"):
            self.consumer.subscribe(
                [self._topic],
                on_assign=partial(self._assign, self._generation),
                on_revoke=partial(self._unassign, self._generation, self._revoked),
                on_lost=partial(self._unassign, self._generation, self._lost),
            )

    def _assign(self, generation: int, consumer: Consumer, places: list[TopicPartition]) -> None:
        if self._closed or generation != self._generation:
            return  # the client applies the assignment itself, and then revokes it
        self.joined = True
        self._held.update(place.partition for place in places)
        self._assigned(consumer, places)

    def _unassign(
        self, generation: int, report: Rebalanced, consumer: Consumer, places: list[TopicPartition]
    ) -> None:
        if generation == self._generation:
            self._held.difference_update(place.partition for place in places)
            report(consumer, places)

    def _fail(self, reason: str, *, try_classic: bool) -> None:
        may_change = not self.joined and "group.protocol" not in self._config.kafka
        if not (try_classic and may_change and self.protocol != "classic"):
            raise ConfigError(
                f"cannot {'stay in' if self.joined else 'join'} the consumer group {self._group} "
                f"with group.protocol={self.protocol}: {reason}"
            )
        log.warning("group %s: changing to the classic protocol: %s", self._group, reason)
        self.close()
        self._join("classic")

    def _check_joined(self) -> None:
        """Ask the brokers, since the client reports neither a coordinator that is missing or lacks
        the protocol, nor that it has joined a group with no partition to spare.
        """
        try:
            self.joined = self._is_listed()
            self._misses += 1
        except RetryableError:
            self._misses = 0
        self._check_at_s = time.monotonic() + _CHECK_S
        if self.joined:
            return
        log.warning("group %s: not joined yet", self._group)
        if self._misses >= _CHECKS:
            reason = (
                "the brokers answer, but no coordinator admits this process; check that they have "
                "this protocol, and that the topic __consumer_offsets exists and has leaders"
            )
            self._fail(reason, try_classic=True)

    def _is_listed(self) -> bool:
        """Raises :class:`RetryableError` during an outage, also of only some brokers."""
        admin = clients.admin(self._config)
        with mapped(f"looking for the group {self._group}"):
            topic = admin.list_topics(self._topic, timeout=_ANSWER_S).topics[self._topic]
        with suppress(KafkaException):
            members = describe_group(self._config, self._group, _ANSWER_S).members
            if self.consumer.memberid() in [member.member_id for member in members]:
                return True
        if any(p.leader < 0 or len(p.isrs) < len(p.replicas) for p in topic.partitions.values()):
            raise Unavailable(f"some brokers of {self._topic} are down")
        return False


def _leave(consumer: Consumer, protocol: str) -> None:
    """Close a consumer, but run its remaining rebalance callbacks before it begins to terminate.

    Closing a subscribed consumer queues a revocation, even behind another callback. librdkafka
    terminates after the first of the two, and may drop a request of the second without a
    reply. That call then blocks for ever, with the GIL held.
    """
    with suppress(KafkaException), closing(consumer):  # a failed consumer has left
        consumer.unsubscribe()
        end_s = time.monotonic() + _LEAVE_S
        while True:
            # A classic member stays subscribed during a rebalance, and has an id until it leaves.
            waits = protocol == "classic" and consumer.memberid()
            message = consumer.poll(_LEAVE_POLL_S)
            if (message is None and not waits) or time.monotonic() >= end_s:
                return


def _offered_protocol(config: Config) -> str:
    try:
        return "consumer" if has_new_groups(api_versions(config)) else "classic"
    except RetryableError:
        return "consumer"  # an outage; if this is wrong, the member changes it later


def _needs_classic(error: KafkaError) -> bool:
    # A fatal error has its cause only in its text.
    return any(
        error.code() == code or KafkaError(code).str() in error.str() for code in _NEEDS_CLASSIC
    )


def _describe(error: KafkaError) -> str:
    return str(to_headwater(error, "the consumer failed"))


class Membership:
    """This process's share of a topic's partitions. Nothing is read through it.

    For one thread, which must call :meth:`poll`; the callbacks run in it, with the partitions that
    were assigned or revoked.
    """

    def __init__(
        self,
        config: Config,
        group: str,
        topic: str,
        *,
        assigned: Changed | None = None,
        revoked: Changed | None = None,
        tuning: dict[str, Any] | None = None,
    ) -> None:
        self.owned: set[int] = set()
        self._config = config
        self._group = group
        self._assigned = assigned
        self._revoked = revoked
        self.member = GroupMember(
            config,
            group,
            config.topic(topic),
            _NOT_READING | (tuning or {}),
            on_assign=self._on_assign,
            on_revoke=self._on_revoke,
            on_lost=self._on_revoke,
        )

    def poll(self, timeout_s: float = 0) -> None:
        """Stay in the group, and take in what has changed. Raises as :meth:`GroupMember.read`."""
        self.member.read(timeout_s, 1)

    def is_settled(self) -> bool:
        """Whether no rebalance is under way, and ``owned`` is this process's whole share."""
        with mapped(f"looking for the group {self._group}"):
            try:
                group = describe_group(self._config, self._group, _ANSWER_S)
            except KafkaException as error:
                if error.args[0].code() == KafkaError.GROUP_ID_NOT_FOUND:
                    return False
                raise
        shares = {
            each.member_id: {place.partition for place in each.assignment.topic_partitions}
            for each in group.members
        }
        is_stable = group.state is ConsumerGroupState.STABLE and any(shares.values())
        return is_stable and shares.get(self.member.consumer.memberid()) == self.owned

    def _on_assign(self, consumer: Consumer, places: list[TopicPartition]) -> None:
        starts = [TopicPartition(place.topic, place.partition, 0) for place in places]
        consumer.incremental_assign(starts)
        consumer.pause(starts)
        numbers = [place.partition for place in places]
        self.owned.update(numbers)
        if self._assigned is not None:
            self._assigned(numbers)
        log.info("%s: assigned %s, has partitions %s", self._group, numbers, sorted(self.owned))

    def _on_revoke(self, consumer: Consumer, places: list[TopicPartition]) -> None:
        numbers = [place.partition for place in places]
        self.owned.difference_update(numbers)
        if self._revoked is not None:
            self._revoked(numbers)
        consumer.incremental_unassign(places)
        log.info("%s: revoked %s, has partitions %s", self._group, numbers, sorted(self.owned))

    def close(self) -> None:
        """Leave the group: the other members take over at once."""
        self.member.close()
