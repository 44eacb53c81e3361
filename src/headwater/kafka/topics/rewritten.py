"""Topics that are kept for ever, and that retention rewrites to remove erased content.

It appends a copy of every record, with the original's offset in a header, and then deletes all
that it has copied. So records can be there twice, and behind newer ones.
"""

from __future__ import annotations

from collections.abc import Iterable

from confluent_kafka import Message

from headwater.kafka.offsets import offset_of

_ORIGIN = "origin"


def is_copy(message: Message) -> bool:
    """Whether a record repeats an earlier one."""
    return origin_of(message) != message.offset()


def copy_headers(message: Message) -> list[tuple[str, bytes]]:
    """The headers for a copy of a record."""
    return [(_ORIGIN, b"%d" % origin_of(message))]


def in_first_order(messages: Iterable[Message]) -> list[Message]:
    """The newest copy of each record of a partition, in the order of the originals."""
    newest = {origin_of(message): message for message in messages}
    return [newest[offset] for offset in sorted(newest)]


def origin_of(message: Message) -> int:
    """The offset at which a record was first written."""
    named = dict(message.headers() or ()).get(_ORIGIN)
    return int(named) if named and named.isdigit() else offset_of(message)
