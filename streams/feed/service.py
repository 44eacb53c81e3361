"""The loop of one instance of a feed, and what it reports about itself."""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import get_args

from headwater.concurrency.clock import suspended_clock
from headwater.config import Config
from headwater.diagnostics.crash_points import crash_point
from headwater.diagnostics.text import Content, Throttle
from headwater.errors import RetryableError, Unavailable
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.errors import NEEDS_NEW_WRITER
from headwater.kafka.topics.acls import feed_group
from headwater.kafka.topics.setup import connect_topics
from headwater.process.endpoint import STARTING, MetricFamily, counter, gauge, loop_problem
from headwater.recovery import Recovery
from headwater.recovery.state_stream.items import StateItem
from headwater.recovery.state_stream.reader import StateReader

from .rows import MAX_ROW_BYTES, RowError, encode_row
from .topic import FeedTopic
from .writer import PartitionWriter

log = logging.getLogger("headwater.feed")

_POLL_S = 1.0
_SURVEY_S = 10.0
_RETRY_S = 2.0
_TRANSACTION_BYTES = 2 << 20
_TRANSACTION_S = 1.0
"""Rows are committed once they have this size, or the first has waited for so long."""
_READ_AHEAD = {"queued.max.messages.kbytes": 1024, "fetch.message.max.bytes": 256 << 10}
"""A read needs only some of the records that follow its first one, so more would be wasted."""

_Row = tuple[StateItem, bytes | None, RowError | None]


class Feed:
    """Keeps the rows of its share of the partitions in the topic ``to``."""

    def __init__(self, config: Config, to: str, fields: Sequence[str]) -> None:
        self._config, self._to, self._fields = config, to, fields
        self._reader: StateReader | None = None
        self._writers: dict[int, PartitionWriter] = {}
        self._retry_s: dict[int, float] = {}
        """For each partition without a writer after an error, when to make the next."""
        self._ran_s: float | None = None
        self._lags: dict[int, int] = {}
        self._records = Counter(dict.fromkeys(("row", "tombstone", *get_args(RowError)), 0))
        self._written_bytes = 0
        self._size_warnings = Throttle(interval_s=600.0)

    def run(self, stop: threading.Event) -> None:
        """Work until ``stop`` is set. It may be called again after a retryable error."""
        config, partitions = self._config, connect_topics(self._config)
        with ExitStack() as stack:
            topic = FeedTopic(config, self._to, partitions, self._fields)
            stack.callback(topic.close)
            topic_id = topic.prepare()
            recovery = stack.enter_context(closing(Recovery(config, partitions)))
            recovery.scans.tune(_READ_AHEAD)
            survey = stack.enter_context(closing(OffsetSurvey(config)))
            stack.callback(lambda: self._release(list(self._writers)))
            # If the topic was created again, the group begins again with all agents.
            group = feed_group(config, self._to)
            reader = StateReader(recovery, group, scope=topic_id, revoked=self._release)
            self._reader = stack.enter_context(closing(reader))
            stack.callback(setattr, self, "_reader", None)
            survey_s = time.monotonic()
            while not stop.is_set():
                self._ran_s = suspended_clock()
                reader.poll(_POLL_S)
                self._serve(reader, topic, stop)
                if time.monotonic() >= survey_s:
                    if self._is_replaced(reader, survey, topic, topic_id):
                        raise Unavailable(f"topic {self._to} was deleted; all rows are due again")
                    survey_s = time.monotonic() + _SURVEY_S

    def _serve(self, reader: StateReader, topic: FeedTopic, stop: threading.Event) -> None:
        due = reader.due()
        for partition in reader.partitions:
            if stop.is_set() or time.monotonic() < self._retry_s.get(partition, 0):
                continue
            try:
                # At once, even if no row is due: that aborts a former writer's open transaction.
                if partition not in self._writers:
                    self._writers[partition] = PartitionWriter(self._config, topic, partition)
                    self._retry_s.pop(partition, None)
                if partition in due:
                    self._copy(reader, partition, stop)
                self._writers[partition].tend()
            except (RetryableError, *NEEDS_NEW_WRITER) as error:
                self._release([partition])
                self._retry_s[partition] = time.monotonic() + _RETRY_S
                reader.retry(partition, error)

    def _copy(self, reader: StateReader, partition: int, stop: threading.Event) -> None:
        """Write the rows of the next agents that are due. No read happens in a transaction, so a
        slow one cannot make it time out.
        """
        self._writers[partition].take_over()
        rows: list[_Row] = []
        size_bytes, began_s = 0, time.monotonic()
        for item in reader.items(partition):
            value, error = encode_row(item, self._fields)
            rows.append((replace(item, recovered=None), value, error))
            size_bytes += len(value or b"")
            if size_bytes >= _TRANSACTION_BYTES or time.monotonic() - began_s >= _TRANSACTION_S:
                self._commit(reader, partition, rows)
                rows, size_bytes, began_s = [], 0, time.monotonic()
            if stop.is_set():
                break
        if rows:
            self._commit(reader, partition, rows)

    def _commit(self, reader: StateReader, partition: int, rows: Sequence[_Row]) -> None:
        crash_point("feed.rows_read")
        self._writers[partition].write((item.agent_id.encode(), value) for item, value, _ in rows)
        crash_point("feed.rows_written")
        for item, value, error in rows:
            reader.finish(partition, item)
            self._records[error or ("tombstone" if value is None else "row")] += 1
            self._written_bytes += len(value or b"")
            if error == "unprovable":
                log.error("agent %s: its row has no state: %s", item.agent_id, Content(item.error))
            elif error and self._size_warnings.allow() is not None:
                log.warning(
                    "agent %s: its row has no state, since it would exceed %d kB; choose --fields",
                    item.agent_id, MAX_ROW_BYTES // 1000,
                )  # fmt: skip
        self._ran_s = suspended_clock()

    def _release(self, partitions: list[int]) -> None:
        for partition in partitions:
            self._retry_s.pop(partition, None)
            if (writer := self._writers.pop(partition, None)) is not None:
                writer.close()

    def _is_replaced(
        self, reader: StateReader, survey: OffsetSurvey, topic: FeedTopic, topic_id: str
    ) -> bool:
        """Measure the lag, and check that the topic is still the one with the earlier rows."""
        try:
            done = reader.done_below()
            ends = survey.ends("index", done)
            self._lags = {number: max(0, end - done[number]) for number, end in ends.items()}
            return topic.present_id() != topic_id
        except RetryableError as error:
            log.debug("lag not measured: %s", error)
            return False

    def problem(self) -> str:
        """Why the feed does not write; empty if it does."""
        if (reader := self._reader) is None:
            return STARTING
        return reader.problem() or loop_problem(self._ran_s, joined=reader.membership.member.joined)

    def metrics(self) -> Iterator[MetricFamily]:
        """The feed's totals, and the progress of its partitions."""
        yield counter("feed_records", "Records that were committed.", dict(self._records), "type")
        yield counter("feed_bytes", "Uncompressed bytes of their values.", self._written_bytes)
        about = "Records of the index that are not handled yet."
        yield gauge("feed_lag_records", about, self._lags, "partition")
