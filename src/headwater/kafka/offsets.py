"""Requests to the leaders of partitions: listing offsets, and deleting records below an offset.

An admin client sends these to the leader that it last knew, and does not refresh its metadata after
an error. So leaders are looked up often, first attempts are short, and partitions without a leader
are asked for again.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from math import inf
from typing import Any

from confluent_kafka import (
    OFFSET_BEGINNING,
    OFFSET_INVALID,
    Consumer,
    IsolationLevel,
    KafkaError,
    KafkaException,
    Message,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, OffsetSpec

from headwater.concurrency.clock import back_offs, jittered
from headwater.concurrency.threads import pause
from headwater.errors import Unavailable
from headwater.kafka.errors import is_retryable, mapped
from headwater.kafka.health.leaders import KnownLeaders
from headwater.kafka.health.round_trips import REQUEST_TIMEOUT_S, RoundTrips

EARLIEST: OffsetSpec = OffsetSpec.earliest()  # type: ignore[no-untyped-call]
LATEST: OffsetSpec = OffsetSpec.latest()  # type: ignore[no-untyped-call]
_FIRST_S = 1.0
_TRUSTED_S = 25.0
_AGAIN_S, _LONGEST_AGAIN_S = 0.05, 0.25

_Answers = Mapping[TopicPartition, Future[Any]]
_Ask = Callable[[list[TopicPartition], float], _Answers]


def offset_of(message: Message) -> int:
    """The offset of a record, or of a partition's end. A missing one is an error, never 0."""
    offset = message.offset()
    if offset is None:
        raise Unavailable(f"{message.topic()}[{message.partition()}]: a record has no offset")
    return offset


def watermarks(
    consumer: Consumer, place: TopicPartition, timeout_s: float
) -> tuple[int, int] | None:
    """A partition's first offset and its end; None where time ran out.

    librdkafka asks for them by two requests. If a broker becomes the leader between these, it loses
    the error of the first and returns the end twice, so that a full partition looks empty.
    """
    found: tuple[int, int] | None = consumer.get_watermark_offsets(place, timeout=timeout_s)
    if found is None or not 0 < found[0] == found[1]:
        return found
    asked = TopicPartition(place.topic, place.partition, OFFSET_BEGINNING)
    (first,) = consumer.offsets_for_times([asked], timeout=timeout_s)
    if first.error is not None:
        raise KafkaException(first.error)
    return None if first.offset < 0 else (min(first.offset, found[1]), found[1])


def list_offsets(
    admin: AdminClient,
    topic: str,
    partitions: Iterable[int],
    spec: OffsetSpec,
    timeout_s: float,
    *,
    committed: bool = False,
) -> dict[int, int]:
    """An offset of each partition, by its number; -1 for a time that no record has. With
    ``committed``, the latest offset is the last stable one.
    """
    places = [TopicPartition(topic, p) for p in partitions]
    with mapped(f"asking for offsets of {topic}"):
        found, error = _of_leaders(admin, _listing(admin, spec, committed), places, timeout_s)
        if error is not None:
            raise error
    return {partition: answer.offset for partition, answer in found.items()}


def told_offsets(
    admin: AdminClient,
    topic: str,
    partitions: Iterable[int],
    spec: OffsetSpec,
    timeout_s: float,
    *,
    committed: bool = False,
) -> dict[int, int]:
    """As :func:`list_offsets`, but leaves out the partitions whose leaders do not answer within
    ``timeout_s`` and their round trips. While all leaders answer, it rarely looks them up.
    """
    timeout_s = max(timeout_s, _leaders_of(admin).patience_s(timeout_s, trips=2))
    places = [TopicPartition(topic, p) for p in partitions]
    trusted, now_s = _leaders_of(admin).trusted_until_s, time.monotonic()
    is_trusted = now_s < trusted.get(topic, -inf)
    ask = _listing(admin, spec, committed)
    found, _ = _of_leaders(admin, ask, places, timeout_s, is_trusted=is_trusted)
    if len(found) < len(places):
        trusted.clear()
    elif found and not is_trusted:
        trusted[topic] = now_s + _TRUSTED_S
    return {partition: answer.offset for partition, answer in found.items()}


def delete_before(
    admin: AdminClient, topic: str, offsets: Mapping[int, int], timeout_s: float
) -> None:
    """Delete the records of each partition that are below its offset."""

    def ask(places: list[TopicPartition], left_s: float) -> _Answers:
        return admin.delete_records(places, request_timeout=left_s)

    places = [TopicPartition(topic, p, offset) for p, offset in offsets.items()]
    with mapped(f"deleting old records of {topic}"):
        _, error = _of_leaders(admin, ask, places, timeout_s)
        if error is not None:
            raise error


def _listing(admin: AdminClient, spec: OffsetSpec, committed: bool) -> _Ask:
    level = IsolationLevel.READ_COMMITTED if committed else IsolationLevel.READ_UNCOMMITTED

    def ask(places: list[TopicPartition], left_s: float) -> _Answers:
        return admin.list_offsets(
            dict.fromkeys(places, spec),
            isolation_level=level,
            request_timeout=left_s,
        )

    return ask


def _of_leaders(
    admin: AdminClient,
    ask: _Ask,
    places: list[TopicPartition],
    timeout_s: float,
    *,
    is_trusted: bool = False,
) -> tuple[dict[int, Any], KafkaException | None]:
    """The answers by partition; and, if one is missing, the error that ended the attempts."""
    began = time.monotonic()
    known, pauses = _leaders_of(admin), back_offs(_AGAIN_S, _LONGEST_AGAIN_S)
    timeouts = back_offs(known.patience_s(_FIRST_S), timeout_s)
    found: dict[int, Any] = {}
    left = {place.partition: place for place in places}
    failed: KafkaException | None = None
    while left:
        # Never below 0, which would be for ever.
        left_s = max(_AGAIN_S, began + timeout_s - time.monotonic())
        try:
            if failed is not None or not is_trusted:
                topic = known.look_up(admin, places[0].topic, min(left_s, REQUEST_TIMEOUT_S))
                if topic.error is not None:
                    raise KafkaException(topic.error)
            left_s = max(_AGAIN_S, min(next(timeouts), began + timeout_s - time.monotonic()))
            answers = ask(list(left.values()), left_s)
        except KafkaException as error:
            # A kept traceback would hold this frame, and so the client, until a garbage collection.
            answers, failed = {}, error.with_traceback(None)
        for place, answer in answers.items():
            try:
                found[place.partition] = _result(answer)
            except KafkaException as error:
                failed = error.with_traceback(None)
            else:
                del left[place.partition]
        if failed is not None:
            patience_s = min(timeout_s, _patience_s(failed.args[0]))
            if not left or time.monotonic() + _AGAIN_S >= began + patience_s:
                break
            pause(jittered(next(pauses)))
    return found, failed if left else None


def _result(answer: Future[Any]) -> Any:
    """A partition that has no leader yet may get an invalid offset in place of an error."""
    result = answer.result()
    if getattr(result, "offset", None) == OFFSET_INVALID:
        raise KafkaException(KafkaError(KafkaError.LEADER_NOT_AVAILABLE))
    return result


def _leaders_of(admin: AdminClient) -> KnownLeaders:
    """The leaders that a client knows. One from ``clients.admin`` keeps them between calls."""
    return getattr(admin, "known_leaders", None) or KnownLeaders(RoundTrips())


def _patience_s(error: KafkaError) -> float:
    """For how long to retry after this error. A broker may not yet know a topic that
    others know; without a leader, the client reports that there is no entry; and a new leader
    refuses to delete records until it has learned from its followers that they are committed.
    """
    if error.code() in (KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError._UNKNOWN_TOPIC):
        return _FIRST_S
    passes = (KafkaError._NOENT, KafkaError.OFFSET_OUT_OF_RANGE)
    return inf if error.code() in passes or is_retryable(error) else 0.0
