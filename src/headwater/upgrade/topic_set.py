"""The topics under one prefix for an upgrade or a rebuild: read whole, recreated and filled."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import closing, suppress
from itertools import chain

import msgspec
from confluent_kafka import KafkaError
from confluent_kafka.admin import NewTopic

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.threads import wait_until
from headwater.config import Config
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import Conflict, RetryableError, TopicMismatch, Unavailable
from headwater.kafka import clients
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.errors import mapped, to_headwater
from headwater.kafka.offsets import delete_before, offset_of
from headwater.kafka.produce.writer import Writer, open_writer
from headwater.kafka.topics.settings import MIN_IN_SYNC
from headwater.kafka.topics.setup import (
    described_settings,
    is_own,
    partition_counts,
    sync_topics,
    takes_old_timestamps,
)
from headwater.log.messages.dead_letters import MESSAGE_BYTES
from headwater.upgrade.spool import FILLER_KEY, LogRecord

_AGAIN_S = 0.05
_PORTION_BYTES, _RECORD_BYTES = 4 << 20, 100

Ranges = list[tuple[int, int]]
"""For each partition its first offset and its end."""


class TopicShape(msgspec.Struct, frozen=True, kw_only=True):
    """What it takes to create a topic again, and the offsets that it has."""

    replication: int
    settings: dict[str, str]
    ranges: Ranges


Shapes = Mapping[str, TopicShape]


class TopicSet:
    """Topics by their names without the prefix. ``guard`` is called before each change."""

    def __init__(self, config: Config, guard: Callable[[], None] = lambda: None) -> None:
        self.config = config
        self._guard = guard
        self._admin = clients.LastingAdmin(config)
        self._survey = OffsetSurvey(config, self._admin, soon_s=None)
        self._timeout_s = config.read_timeout.total_seconds()

    def existing(self) -> dict[str, int]:
        """The number of partitions of each topic."""
        found = partition_counts(self._admin.client, self.config)
        return {name.removeprefix(self.config.prefix): count for name, count in found.items()}

    def shape(self, name: str) -> TopicShape:
        """A topic as it is now, with the settings that it does not inherit from the brokers."""
        admin, topic = self._admin.client, self.config.topic(name)
        with mapped(f"describing topic {topic}"):
            found = admin.list_topics(topic, timeout=self._timeout_s).topics[topic]
        own = filter(is_own, described_settings(self.config, name).values())
        return TopicShape(
            replication=min(len(each.replicas) for each in found.partitions.values()),
            settings={entry.name: entry.value or "" for entry in own},
            ranges=self.ranges(name, len(found.partitions)),
        )

    def ranges(self, name: str, partitions: int) -> Ranges:
        """The offsets of a topic, with those of open transactions."""
        numbers = range(partitions)
        firsts, ends = self._survey.firsts(name, numbers), self._survey.upper_ends(name, numbers)
        return [(firsts[number], ends[number]) for number in numbers]

    def differing(self, shapes: Shapes) -> str | None:
        """The full name of a topic that does not have the offsets of its shape, if there is one."""
        for name, shape in shapes.items():
            if self.ranges(name, len(shape.ranges)) != shape.ranges:
                return self.config.topic(name)
        return None

    def read(self, name: str, ranges: Ranges) -> Iterator[tuple[int, LogRecord]]:
        """The committed records of the partitions that are not empty, each with its partition."""
        with closing(ReaderPool(self.config, clients.SCANS_TO_THE_END)) as readers:
            for partition in (number for number, (a, b) in enumerate(ranges) if a < b):
                for m in readers.topic(name).scan(partition):
                    yield (
                        partition,
                        LogRecord(offset_of(m), m.timestamp()[1], m.key(), m.value()),
                    )

    def delete(self, names: Iterable[str]) -> None:
        """Delete the topics, if they exist."""
        if topics := [self.config.topic(name) for name in names]:
            self._guard()
            answers = self._admin.client.delete_topics(topics, request_timeout=self._timeout_s)
            _succeeded(answers, "deleting", KafkaError.UNKNOWN_TOPIC_OR_PART)

    def recreate(self, shapes: Shapes) -> None:
        """Replace topics by empty ones."""
        self.delete(shapes)
        crash_point("upgrade.deleted")
        self.create(shapes)

    def create(self, shapes: Shapes) -> None:
        """Create topics that do not exist. They sync if they must, whatever their shapes say."""
        self._until(lambda: self._created(shapes))
        self.await_empty({name: len(shape.ranges) for name, shape in shapes.items()})
        doubtful = [
            self.config.topic(name)
            for name, shape in shapes.items()
            if shape.replication == 1 or shape.settings.get(MIN_IN_SYNC, "1") == "1"
        ]
        sync_topics(self.config, doubtful)

    def await_empty(self, partitions: Mapping[str, int]) -> None:
        """Wait until the brokers have these new topics, with so many partitions."""
        self._admin.close()  # that client remembers the deleted topics and their leaders
        self._until(lambda: self._are_empty(partitions))

    def _created(self, shapes: Shapes) -> bool:
        wanted = [
            NewTopic(self.config.topic(name), len(s.ranges), s.replication, config=s.settings)
            for name, s in shapes.items()
        ]
        answers = self._admin.client.create_topics(wanted, request_timeout=self._timeout_s)
        # A process that starts now creates missing topics before it finds the upgrade.
        if not (is_new := _succeeded(answers, "creating", KafkaError.TOPIC_ALREADY_EXISTS)):
            self.delete(shapes)
        return is_new

    def _are_empty(self, partitions: Mapping[str, int]) -> bool:
        with suppress(RetryableError, TopicMismatch):  # a broker does not know the topic yet
            return all(self.ranges(name, n) == [(0, 0)] * n for name, n in partitions.items())
        return False

    def _until(self, done: Callable[[], bool]) -> None:
        if not wait_until(done, _AGAIN_S, self._timeout_s):
            raise Unavailable(f"topics {self.config.prefix}* were not recreated; try again")

    def fill(self, name: str, ranges: Ranges, records: Iterable[tuple[int, LogRecord]]) -> None:
        """Write consecutive records into an empty topic, which then has the offsets ``ranges``.

        Raises :class:`Conflict` if another process wrote to it, too.
        """
        if not any(end for _, end in ranges):
            return
        topic, timeout_s = self.config.topic(name), self.config.send_timeout.total_seconds()
        # Older than every record, or it would be the result of each search by time.
        filler = LogRecord(0, 1, FILLER_KEY, None)
        fillers = [(p, filler) for p, (first, _) in enumerate(ranges) for _ in range(first)]
        self.append(name, chain(fillers, records))
        crash_point("upgrade.filled")
        self._guard()
        delete_before(self._admin.client, topic, {p: ranges[p][0] for p, _ in fillers}, timeout_s)
        if self.ranges(name, len(ranges)) != ranges:
            raise Conflict(f"another process wrote to {topic}: stop it, and run the command again")

    def append(self, name: str, records: Iterable[tuple[int, LogRecord]]) -> None:
        """Write each record at the end of its partition. A timestamp of 0 means now, and so does
        any that the topic might refuse.
        """
        rest = iter(records)
        if (first := next(rest, None)) is None:
            return
        topic, timeout_s = self.config.topic(name), self.config.send_timeout.total_seconds()
        doing = f"writing to {topic}"
        writer = open_writer(self.config, doing, linger_ms=20, message_max_bytes=MESSAGE_BYTES)
        with closing(writer):
            with mapped(f"asking for the leaders of {topic}"):  # unasked, that can take a second
                writer.producer.list_topics(topic, timeout=timeout_s)
            self._write(writer, name, chain([first], rest))

    def _write(self, writer: Writer, name: str, records: Iterable[tuple[int, LogRecord]]) -> None:
        """In portions, so that a slow broker neither fills the memory nor lets records expire."""
        topic, left_bytes = self.config.topic(name), 0
        newest_ms = wall_ms() if takes_old_timestamps(self.config, name) else 0
        for partition, record in records:
            if left_bytes <= 0:
                writer.settle()
                left_bytes = _PORTION_BYTES
            self._guard()
            at_ms = min(record.timestamp, newest_ms)
            writer.put(topic, partition, record.key, record.value, timestamp_ms=at_ms)
            left_bytes -= len(record.value or b"") + _RECORD_BYTES
        writer.settle()


def _succeeded(answers: Mapping[str, Future[None]], doing: str, expected: int) -> bool:
    """Whether no answer is the error ``expected``. Raises every other one."""
    errors = {name: answer.exception() for name, answer in answers.items()}
    for name, error in errors.items():
        if error is not None and error.args[0].code() != expected:
            raise to_headwater(error.args[0], f"{doing} topic {name}") from error
    return not any(errors.values())
