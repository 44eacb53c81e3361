"""Asks a consumer group's coordinator about the group.

librdkafka may lose such a request before it has found the coordinator. If the request then times
out and the client lives on, it frees the same memory twice, and the process aborts or hangs
(confluentinc/librdkafka#4605). So each request has a client of its own, which ends first.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from concurrent.futures import TimeoutError as FutureTimeout
from contextlib import closing
from typing import Any

from confluent_kafka import KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import ConsumerGroupDescription, TopicMetadata

from headwater.concurrency.clock import back_offs
from headwater.concurrency.threads import pause
from headwater.config import Config
from headwater.kafka import clients
from headwater.kafka.errors import is_retryable

_FIRST_ATTEMPT_S = 2.0
_NEVER_S = 3600.0
"""The longest timeout that librdkafka accepts."""


def describe_group(
    config: Config, group: str, timeout_s: float, **options: Any
) -> ConsumerGroupDescription:
    """Asks again while the coordinator is silent, moves or loads, as it does for a cluster's first
    group. ``options`` are those of ``describe_consumer_groups``. Raises ``KafkaException``.
    """
    began_s, waited_s = time.monotonic(), 0.0
    pauses = back_offs(0.05, 1.0)
    while True:
        # Each attempt is longer, so that a slow cluster can answer one.
        attempt_s = min(max(_FIRST_ATTEMPT_S, waited_s), timeout_s - waited_s, _NEVER_S / 2)
        answer = _ask(config, group, attempt_s, options)
        if not isinstance(answer, KafkaError):
            return answer
        pause_s = next(pauses)
        waited_s = time.monotonic() - began_s + pause_s
        if not is_retryable(answer) or waited_s >= timeout_s:
            raise KafkaException(answer)
        pause(pause_s)


def committed_offsets(
    config: Config, group: str, topics: Iterable[TopicMetadata], timeout_s: float
) -> list[TopicPartition]:
    """The partitions of some topics in which a group has an offset. Raises ``KafkaException``.

    A consumer asks, without joining the group. The admin client's request for offsets can crash the
    process during an outage, even if its client ends first.
    """
    asked = [TopicPartition(each.topic or "", n) for each in topics for n in each.partitions]
    if not asked:
        return []
    with closing(clients.consumer(config, clients.UNDECIDED, group_id=group)) as consumer:
        places = consumer.committed(asked, timeout_s)
    for place in places:
        if place.error is not None:
            raise KafkaException(place.error)
    return [place for place in places if place.offset >= 0]


def _ask(
    config: Config, group: str, timeout_s: float, options: dict[str, Any]
) -> ConsumerGroupDescription | KafkaError:
    """Returns its error, because a traceback would keep the client alive."""
    client = clients.admin(config)
    try:
        asked = client.describe_consumer_groups([group], request_timeout=_NEVER_S, **options)
        found: ConsumerGroupDescription = asked[group].result(timeout_s)
    except FutureTimeout:
        return KafkaError(KafkaError._TIMED_OUT, f"no answer from the coordinator of {group}")
    except KafkaException as error:
        cause: KafkaError = error.args[0]
        return cause
    finally:
        del client
    return found
