"""Dead letters: records of events, or of a source, that are part of no agent's state."""

from __future__ import annotations

import re
from collections.abc import Iterable
from hashlib import sha256

import msgspec

from headwater.wire import codec

MESSAGE_BYTES = 1_200_000
"""Message limit of the dead-letters topic: an event of a broker's default limit fits in whole, with
its description.
"""

_WHOLE_BYTES = 1_100_000
_KEY_BYTES = 1024
_VALUE_BYTES = 64 << 10
_HEADERS_BYTES = 8192
_REASON_CHARACTERS = 1000
_ERASED = "(erased)"
_SOURCE_HEADER = "headwater.source"
_SOURCE = re.compile(rb"(-?\d{1,19}) (.+)", re.DOTALL)

Header = tuple[str, bytes | None]


class DeadLetter(msgspec.Struct, frozen=True, kw_only=True):
    """A record that is part of no state, and why. Fields as in ``schemas/DeadLetter.avsc``.

    That of a source also has the ``kind`` that read it and the record's ``timestamp_ms``, unless an
    older release wrote it. Both are stored as its first header.
    """

    topic: str
    partition: int
    offset: int
    reason: str
    key: bytes | None
    value: bytes | None
    headers: tuple[Header, ...]
    key_size: int
    value_size: int
    headers_size: int
    sha256: bytes | None
    found_at: int
    kind: str = ""
    timestamp_ms: int = -1

    @property
    def agent_id(self) -> str:
        """The agent that the key names."""
        return (self.key or b"").partition(b"\0")[0].decode(errors="replace")

    @property
    def place(self) -> str:
        """Where the record is, as in ``tickets[3]@1234``."""
        return f"{self.topic}[{self.partition}]@{self.offset}"

    @property
    def has_record(self) -> bool:
        """False if it is erased, or stands for records that Kafka had deleted."""
        return self.value is not None or bool(self.headers) or self.timestamp_ms >= 0

    def of_kind(self, kind: str) -> DeadLetter:
        """The letter with the kind whose source has read it."""
        return msgspec.structs.replace(self, kind=kind)

    def erased(self) -> DeadLetter:
        """The letter without the record's content."""
        return msgspec.structs.replace(
            self, reason=_ERASED, value=None, headers=(), sha256=None, kind="", timestamp_ms=-1
        )

    def redacted(self) -> DeadLetter:
        """A closed letter without any text. It keeps the hash, the kind and the timestamp, by which
        a repeat is found. Every release looks for repeats only among letters that `has_record`, so
        the value becomes empty rather than None.
        """
        value = b"" if self.has_record else None
        return msgspec.structs.replace(self, reason=_ERASED, key=None, value=value, headers=())

    @property
    def is_whole(self) -> bool:
        """Whether no byte of the record was cut off."""
        kept = len(self.key or b""), len(self.value or b""), _size_of(self.headers)
        return kept == (self.key_size, self.value_size, self.headers_size)


def dead_letter(
    *,
    topic: str,
    partition: int,
    offset: int,
    reason: str,
    key: bytes | None,
    value: bytes | None,
    found_at: int,
    headers: tuple[Header, ...] = (),
    whole: bool = False,
) -> DeadLetter:
    """The dead letter for a record: the first bytes of key, value and headers, their sizes, and the
    value's hash. With ``whole`` all bytes, if they fit into one message.
    """
    digest = None if value is None else sha256(value).digest()
    sizes = len(key or b""), len(value or b""), _size_of(headers)
    if not whole or sum(sizes) > _WHOLE_BYTES:
        key = key and key[:_KEY_BYTES]
        value, headers = value and value[:_VALUE_BYTES], _first(headers)
    return DeadLetter(
        topic=topic,
        partition=partition,
        offset=offset,
        reason=reason[:_REASON_CHARACTERS],
        key=key,
        value=value,
        headers=headers,
        key_size=sizes[0],
        value_size=sizes[1],
        headers_size=sizes[2],
        sha256=digest,
        found_at=found_at,
    )


def encode_letter(letter: DeadLetter) -> bytes:
    """Encode a dead letter as a record's value."""
    record = msgspec.structs.asdict(letter)
    source = f"{record.pop('timestamp_ms')} {record.pop('kind')}".encode()
    added = [(_SOURCE_HEADER, source)] if letter.kind else []
    record["headers"] = [{"name": n, "value": value} for n, value in (*added, *letter.headers)]
    record["headers_size"] += _size_of(added)
    return codec("DeadLetter").encode(record)


def decode_letter(value: bytes) -> DeadLetter:
    """Decode the value of a dead letter's record."""
    record = codec("DeadLetter").decode(value)
    headers = [(each["name"], each["value"]) for each in record.pop("headers")]
    name, first = headers[0] if headers else ("", None)
    if name == _SOURCE_HEADER and (source := _SOURCE.fullmatch(first or b"")):
        record["timestamp_ms"], record["kind"] = int(source[1]), source[2].decode(errors="replace")
        record["headers_size"] -= _size_of([headers.pop(0)])
    return DeadLetter(**record, headers=tuple(headers))


def _size_of(headers: Iterable[Header]) -> int:
    return sum(len(name.encode()) + len(value or b"") for name, value in headers)


def _first(headers: Iterable[Header]) -> tuple[Header, ...]:
    """The headers that fit into the limit, the last one cut."""
    kept, room = [], _HEADERS_BYTES
    for name, value in headers:
        if room <= 0:
            break
        # A character has up to four bytes.
        name = name if len(name) * 4 <= room else name[: room // 4]
        room -= len(name.encode())
        value = value and value[: max(0, room)]
        room -= len(value or b"")
        kept.append((name, value))
    return tuple(kept)
