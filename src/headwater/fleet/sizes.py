"""Size limits of records, and lists split or truncated to fit them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

RECORD_BYTES = 900_000
"""The largest record; a Kafka message holds slightly more."""

LIST_BYTES = 200_000
"""The largest list in a record, so that several fit."""


def json_bytes(value: Any) -> int:
    """The size of a value as JSON, which is close to its size in a record."""
    return len(msgspec.json.encode(value))


def pieces[T](items: Iterable[T], limit_bytes: int = LIST_BYTES) -> Iterator[list[T]]:
    """Split items, in order, into lists of at most ``limit_bytes`` each."""
    piece: list[T] = []
    size = 0
    for item in items:
        item_bytes = json_bytes(item) + 1
        if piece and size + item_bytes > limit_bytes:
            yield piece
            piece, size = [], 0
        piece.append(item)
        size += item_bytes
    if piece:
        yield piece


def fitting[T](items: Iterable[T], limit_bytes: int = LIST_BYTES) -> list[T]:
    """The first items that fit into ``limit_bytes``."""
    return next(pieces(items, limit_bytes), [])
