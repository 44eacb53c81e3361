"""Shared fetches for a service that then works through partitions in turn.

Reading a few records of one partition takes up to five requests, and reading those of all its
broker's partitions takes no more. Nothing is kept beyond one block, so each pass reads what the
brokers have stored.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Collection, Generator, Iterator, Mapping
from contextlib import closing, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

from confluent_kafka import Message

from headwater.errors import HeadwaterError
from headwater.kafka.consume.reader import ReaderPool, TopicReader
from headwater.kafka.offsets import offset_of

log = logging.getLogger("headwater.reader")

MOST_BYTES = 16 << 20
_RECORD_BYTES = 250
"""The memory of a record besides its value."""
_LONGEST_SPAN = 16_384
"""A longer read fills its own fetches."""

Spans = Mapping[int, tuple[int, int]]
"""By partition, the first offset and the one after the last."""
_PartitionView = tuple[str, object, int]
"""A topic, an isolation level and a partition."""


@dataclass(slots=True)
class _FetchedSpan:
    """All records from ``start`` to before ``end``."""

    start: int = 0
    end: int = 0
    records: list[Message] = field(default_factory=list)

    def between(self, start: int, until: int) -> list[Message]:
        low, high = (bisect_left(self.records, at, key=offset_of) for at in (start, until))
        return self.records[low:high]


class Prefetch:
    """What a block of :func:`prefetching` has fetched."""

    def __init__(self) -> None:
        self.spans: dict[_PartitionView, _FetchedSpan] = {}
        self.ranges: dict[_PartitionView, tuple[int, int]] = {}
        self._left_bytes = MOST_BYTES

    def fetch(self, topic: TopicReader, spans: Spans) -> None:
        """Read spans side by side, until the block has `MOST_BYTES` or a read has failed. The rest
        is left to each partition's own read, which raises its own errors.
        """
        wanted = {p: span for p, span in spans.items() if 0 < span[1] - span[0] <= _LONGEST_SPAN}
        if not wanted or self._left_bytes <= 0:
            return
        found = {p: _FetchedSpan(start, start) for p, (start, _) in wanted.items()}
        try:
            with closing(each for each in topic.scan_many(wanted)) as batches:
                for p, batch, is_whole in batches:
                    found[p].records += batch
                    found[p].end = wanted[p][1] if is_whole else offset_of(batch[-1]) + 1
                    self._left_bytes -= sum(map(len, batch)) + _RECORD_BYTES * len(batch)
                    if self._left_bytes <= 0:
                        break
        except HeadwaterError as error:
            log.debug("partitions are read one by one: %s", error)
            self._left_bytes = 0
        else:
            self.spans |= {_view(topic, p): span for p, span in found.items()}

    def fix_ranges(self, topic: TopicReader, ranges: Spans) -> None:
        """Let partitions begin and end where they did just now, until a read fails or their
        leaders are doubted. :meth:`TopicReader.end` still asks, because the check of positions uses
        it.
        """
        self.ranges |= {_view(topic, p): each for p, each in ranges.items()}

    def clear(self) -> None:
        """Leave all further reads to the brokers."""
        self.spans, self.ranges = {}, {}


_NOTHING = Prefetch()
_current: ContextVar[Prefetch] = ContextVar("headwater_prefetch", default=_NOTHING)


@contextmanager
def prefetching() -> Iterator[Prefetch]:
    """Within the block, what it has fetched serves this thread's reads through any
    :class:`PrefetchingPool` of the same isolation level.
    """
    token = _current.set(prefetch := Prefetch())
    try:
        yield prefetch
    finally:
        _current.reset(token)
        prefetch.clear()


class PrefetchingPool(ReaderPool):
    """Readers whose topics ask the brokers only for what :func:`prefetching` lacks."""

    def topic(self, name: str) -> TopicReader:
        """See :meth:`ReaderPool.topic`."""
        return _PrefetchedTopic(self._config.topic(name), self)

    def doubt_leaders(self) -> None:
        """Also drops what they have answered."""
        _current.get().clear()
        super().doubt_leaders()


class _PrefetchedTopic(TopicReader):
    def range(self, partition: int) -> tuple[int, int]:
        return _current.get().ranges.get(_view(self, partition)) or super().range(partition)

    def batches(
        self, partition: int, start: int | None = None, until: int | None = None
    ) -> Generator[list[Message]]:
        prefetch, span = _current.get(), self._fetched(partition)
        if start is not None:
            _, end = prefetch.ranges.get(_view(self, partition), (0, -1))
            if until is None and start <= end:
                until = end
            if until is not None and span.start <= start < span.end:
                yield span.between(start, until)
                start = span.end
        try:
            yield from super().batches(partition, start, until)
        except HeadwaterError:
            prefetch.clear()  # the caller may ask whether retention has moved the first offset
            raise

    def pick(self, partition: int, offsets: Collection[int]) -> Iterator[list[Message]]:
        span, wanted = self._fetched(partition), frozenset(offsets)
        if before := [at for at in wanted if at < span.start]:
            yield from super().pick(partition, before)
        if found := [each for each in span.records if each.offset() in wanted]:
            yield found
        if after := [at for at in wanted if at >= span.end]:
            yield from super().pick(partition, after)

    def _fetched(self, partition: int) -> _FetchedSpan:
        return _current.get().spans.get(_view(self, partition)) or _FetchedSpan()


def _view(topic: TopicReader, partition: int) -> _PartitionView:
    return topic.name, topic._pool._tuning.get("isolation.level"), partition
