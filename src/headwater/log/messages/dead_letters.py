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
"""The largest record that a letter can keep whole."""
# How much a letter keeps of a record that it does not keep whole.
_KEY_BYTES = 1024
_VALUE_BYTES = 64 << 10
_HEADERS_BYTES = 8192

_REASON_CHARACTERS = 1000
_ERASED = "(erased)"
_SOURCE_HEADER = "headwater.source"
_SOURCE = re.compile(rb"(-?\d{1,19}) (.+)", re.DOTALL)
"""The value of that header: the record's timestamp, and the kind that read it."""

Header = tuple[str, bytes | None]


class DeadLetter(msgspec.Struct, frozen=True, kw_only=True):
    """A record that is part of no state, and why. Fields as in ``schemas/DeadLetter.avsc``."""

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
    # Only the letter of a source has these two fields, unless an older release wrote it. They are
    # not in the schema, and are stored as the letter's first header.
    kind: str = ""
    """The kind of agent whose source has read the record."""
    timestamp_ms: int = -1
    """The record's timestamp."""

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
        """False if the letter is erased, or stands for records that Kafka had deleted."""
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
        """A closed letter without any text.

        It keeps the hash, the kind and the timestamp, by which a repeated letter is recognised.
        Every release looks for repeats only among letters with `has_record`, so the value becomes
        empty rather than None.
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
    """Make the dead letter for a record.

    The letter has the first bytes of the key, value and headers, their full sizes, and the value's
    hash. With ``whole`` it has all bytes, if they fit into one message.
    """
    digest = None if value is None else sha256(value).digest()
    key_size = len(key or b"")
    value_size = len(value or b"")
    headers_size = _size_of(headers)
    if not whole or key_size + value_size + headers_size > _WHOLE_BYTES:
        key = _truncated(key, _KEY_BYTES)
        value = _truncated(value, _VALUE_BYTES)
        headers = _truncated_headers(headers)
    return DeadLetter(
        topic=topic,
        partition=partition,
        offset=offset,
        reason=reason[:_REASON_CHARACTERS],
        key=key,
        value=value,
        headers=headers,
        key_size=key_size,
        value_size=value_size,
        headers_size=headers_size,
        sha256=digest,
        found_at=found_at,
    )


def encode_letter(letter: DeadLetter) -> bytes:
    """Encode a dead letter as a record's value."""
    record = msgspec.structs.asdict(letter)
    source = f"{record.pop('timestamp_ms')} {record.pop('kind')}".encode()
    added = [(_SOURCE_HEADER, source)] if letter.kind else []
    headers = (*added, *letter.headers)
    record["headers"] = [{"name": name, "value": value} for name, value in headers]
    record["headers_size"] += _size_of(added)
    return codec("DeadLetter").encode(record)


def decode_letter(value: bytes) -> DeadLetter:
    """Decode the value of a dead letter's record."""
    record = codec("DeadLetter").decode(value)
    headers = [(header["name"], header["value"]) for header in record.pop("headers")]
    first_name, first_value = headers[0] if headers else ("", None)
    if first_name == _SOURCE_HEADER and (source := _SOURCE.fullmatch(first_value or b"")):
        timestamp_ms, kind = source.groups()
        record["timestamp_ms"] = int(timestamp_ms)
        record["kind"] = kind.decode(errors="replace")
        record["headers_size"] -= _size_of([headers.pop(0)])
    return DeadLetter(**record, headers=tuple(headers))


def _size_of(headers: Iterable[Header]) -> int:
    return sum(len(name.encode()) + len(value or b"") for name, value in headers)


def _truncated(data: bytes | None, size_bytes: int) -> bytes | None:
    return None if data is None else data[:size_bytes]


def _truncated_headers(headers: Iterable[Header]) -> tuple[Header, ...]:
    """The first headers, up to `_HEADERS_BYTES`. The last of them may be cut short."""
    kept = []
    room = _HEADERS_BYTES
    for name, value in headers:
        if room <= 0:
            break
        # A character has up to four bytes.
        name = name[: room // 4]
        room -= len(name.encode())
        value = _truncated(value, max(0, room))
        room -= len(value or b"")
        kept.append((name, value))
    return tuple(kept)
