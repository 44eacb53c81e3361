"""Finds a consistent cut of ``events`` while it is written: no record below the cut depends on one
above it, and no transaction is on both sides. The argument is in docs/decisions/recovery.md.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from confluent_kafka import Message

from headwater.errors import Unavailable, UndecodableRecord
from headwater.kafka.consume.transaction_outcomes import ATTEMPT_HEADER, HEADER, headers_of
from headwater.kafka.offsets import offset_of
from headwater.log.causal_past import PAST_HEADER, decode_past

from .source_cluster import SourceCluster

_QUIET_ATTEMPTS, _ATTEMPTS = 8, 40
_TICK_S = 0.002
"""Longer than the resolution of timestamps."""


class LogCut(NamedTuple):
    """The events below ``ends``, by partition, except those of transactions in ``dropped``."""

    ends: list[int]
    dropped: list[list[int]]


class RecentEvent(NamedTuple):
    """A committed record near the cut. ``transaction`` is its transactional id and attempt.
    ``past`` has offsets that its writer had seen, by partition.
    """

    partition: int
    offset: int
    timestamp: int
    key: bytes
    transaction: tuple[object, object] | None = None
    past: tuple[tuple[int, int], ...] = ()


def find_cut(source: SourceCluster) -> LogCut:
    """A cut that includes all which was acknowledged before the call. Waits for open transactions,
    and raises :class:`Unavailable`.
    """
    for attempt in range(_ATTEMPTS):
        stable = source.stable_events()
        low, high = source.event_ends(), source.event_ends()
        if low != high:
            if attempt < _QUIET_ATTEMPTS:
                continue
            time.sleep(_TICK_S)
            high = source.event_ends()
        if any(
            one > other
            for pair in ((stable, low), (low, high))
            for one, other in zip(*pair, strict=True)
        ):
            continue  # a former leader has answered
        events = _read(source, stable, high)
        if any(each.transaction for each in events):
            # They are decided now, so all their records are below the present ends.
            events += _read(source, high, source.event_ends())
        return choose_cut(events, low, high)
    raise Unavailable("no consistent cut of the log was found, as leaders changed; trying again")


def _read(source: SourceCluster, starts: Sequence[int], ends: Sequence[int]) -> list[RecentEvent]:
    spans = enumerate(zip(starts, ends, strict=True))
    return [_recent(p, message) for p, span in spans for message in source.events(p, *span)]


def _recent(partition: int, message: Message) -> RecentEvent:
    headers, past = headers_of(message), list[tuple[int, int]]()
    if isinstance(encoded := headers.get(PAST_HEADER), bytes):
        with suppress(UndecodableRecord):
            past += decode_past(encoded, 0.0).offsets.items()
    transaction = (headers[HEADER], headers.get(ATTEMPT_HEADER)) if HEADER in headers else None
    place = partition, offset_of(message)
    return RecentEvent(
        *place, message.timestamp()[1], message.key() or b"", transaction, tuple(past)
    )


def choose_cut(events: Sequence[RecentEvent], low: list[int], high: list[int]) -> LogCut:
    """A cut between two successive readings of the ends. ``events`` begin at stable offsets that
    were read before ``low``, are in the order of their partitions' offsets, and have each
    transaction below ``high`` to its end.
    """
    time_ms = max((each.timestamp for each in _below(events, low)), default=-1)
    ends = list(high)
    for each in events:
        if each.timestamp > time_ms and low[each.partition] <= each.offset:
            ends[each.partition] = min(ends[each.partition], each.offset)
    _include_pasts(events, ends, high)
    included = [each for each in _below(events, ends) if each.transaction]
    later = {each.transaction for each in events if each.offset >= ends[each.partition]}
    dropped = _with_dependents(included, later)
    return LogCut(ends, [[e.offset for e in dropped if e.partition == p] for p in range(len(ends))])


def _below(events: Iterable[RecentEvent], ends: Sequence[int]) -> list[RecentEvent]:
    return [each for each in events if each.offset < ends[each.partition]]


def _include_pasts(events: Sequence[RecentEvent], ends: list[int], high: Sequence[int]) -> None:
    """Raise ``ends`` to what the records below them name. That changes nothing if clocks agree."""
    before = None
    while ends != before:
        before = list(ends)
        for partition, offset in (seen for each in _below(events, ends) for seen in each.past):
            if 0 <= partition < len(ends):
                ends[partition] = max(ends[partition], min(offset, high[partition]))


def _with_dependents(
    records: Sequence[RecentEvent], transactions: set[tuple[object, object] | None]
) -> list[RecentEvent]:
    """The records of ``transactions``, and of those that change one of their agents afterwards."""
    dropped, count = set(transactions), -1
    while len(dropped) > count:
        count, keys = len(dropped), set()
        for each in records:
            if each.transaction in dropped or each.key in keys:
                dropped.add(each.transaction)
                keys.add(each.key)
    return [each for each in records if each.transaction in dropped]
