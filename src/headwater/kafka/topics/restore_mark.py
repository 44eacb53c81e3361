"""The mark in ``layout`` that a restore or a partial rebuild may have lost the newest effects.

While it is set, agents treat their new effects as unknown. The last record with the header counts.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from confluent_kafka import Message

from headwater.config import Config
from headwater.kafka.topics.layout import append_layout, read_layout

_HEADER = "headwater.restored"


def mark_in(records: Iterable[Message]) -> int:
    """The time in ms of the restore that these records of the layout name; 0 without a mark."""
    return next(reversed(_marks_in(records)), 0)


def was_restored(records: Iterable[Message]) -> bool:
    """Whether these records of the layout have a mark, even one that was removed later."""
    return any(_marks_in(records))


def mark_headers(records: Iterable[Message]) -> list[Any]:
    """The headers of the records that have set or removed the mark."""
    changes: list[Message] = []
    for record in records:
        if mark_in([*changes, record]) != mark_in(changes):
            changes.append(record)
    return [each.headers() for each in changes]


def _marks_in(records: Iterable[Message]) -> list[int]:
    found: list[Any] = [dict(each.headers() or ()).get(_HEADER) for each in records]
    return [int(value) for value in found if value]


def write_mark(config: Config, restored_at: int) -> None:
    """Set the mark, or remove it with 0."""
    records = read_layout(config)
    if mark_in(records) != restored_at:
        append_layout(config, records[0].value() or b"", [(_HEADER, b"%d" % restored_at)])
