"""A self-contained part of a thread's history, and its stored form. No I/O.

A segment is an append-only list of blocks. A block is one byte of flags and a MessagePack list of
entries, deflated against the blocks before it and then encrypted, each if its flag says so.
The entries below are layout 1: a field may be appended with a default, nothing else may change.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Protocol

from msgspec import DecodeError, Raw, Struct, msgpack

from headwater import ConfigError, CorruptData
from headwater.ext.graph_threads.delta import Delta, apply, cost, diff

type Serialized = tuple[str, bytes]
"""A value as LangGraph's serializers return it: type and bytes."""
type CheckpointKey = tuple[str, str]
"""Namespace and id."""
type ChannelVersion = str | int | float | None
type TaskWrite = tuple[str, str, int, str, Serialized]
"""Task path, task id, index, channel and value; LangGraph orders writes by the first three."""
type TranscriptRow = tuple[str, Serialized]
"""A message's id, and the message."""
type ChannelPast = tuple[Serialized | None, list[tuple[str, Serialized]]]
"""What a delta channel is rebuilt from: its last value, and the writes since, with their tasks."""

_DEFLATED, _ENCRYPTED = 1, 2
_WINDOW_BYTES = 1 << 15
_LARGEST_DEFLATED = 1 << 16
_SMALL_BYTES = 512
_LARGE_BYTES = 4096


class Cipher(Protocol):
    """LangGraph's ``CipherProtocol``."""

    def encrypt(self, plaintext: bytes) -> tuple[str, bytes]:
        """The cipher's name, and the ciphertext."""

    def decrypt(self, ciphername: str, ciphertext: bytes) -> bytes:
        """The plaintext."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockCodec:
    """How blocks are written. Each block says how it is read."""

    cipher: Cipher | None = None
    compress: bool = True

    def encode(self, raw: bytes, window: bytes) -> bytes:
        """The block for packed entries that follow ``window``."""
        flags = 0
        if self.compress and len(raw) <= _LARGEST_DEFLATED:
            packer = zlib.compressobj(2, wbits=-15, memLevel=6, zdict=window[-6144 - len(raw) :])
            flags, raw = _DEFLATED, packer.compress(raw) + packer.flush()
        if self.cipher is not None:
            flags, raw = flags | _ENCRYPTED, msgpack.encode(self.cipher.encrypt(raw))
        return bytes([flags]) + raw

    def decode(self, block: bytes, window: bytes) -> bytes:
        """The packed entries of a block."""
        raw = block[1:]
        if block[0] & _ENCRYPTED:
            if self.cipher is None:
                raise ConfigError("the thread is encrypted; it needs its EncryptedSerializer")
            raw = self.cipher.decrypt(*msgpack.decode(raw))
        if block[0] & _DEFLATED:
            raw = zlib.decompressobj(-15, window).decompress(raw, _LARGEST_DEFLATED)
        return raw


class CheckpointInfo(Struct, array_like=True, frozen=True, gc=False):
    """A checkpoint without its values."""

    ns: str
    id: str
    parent: str | None
    body: Serialized
    metadata: Serialized
    root: str | None
    """In a subgraph: the checkpoint of the root graph that called it."""
    derived: list[str]
    """Channels without a value that may be delta channels."""
    versions: dict[str, ChannelVersion]
    """Of the channels with a value."""
    pointers: dict[str, tuple[str, int]]
    """For each transcript channel: the transcript's id, and how many of its rows count."""

    @property
    def key(self) -> CheckpointKey:
        """Its key in a thread."""
        return self.ns, self.id


@dataclass(slots=True, kw_only=True)
class WholeCheckpoint:
    """A checkpoint with all that belongs to it, independent of any segment."""

    info: CheckpointInfo
    values: dict[str, Serialized]
    writes: list[TaskWrite] = field(default_factory=list)
    transcripts: dict[str, list[TranscriptRow]] = field(default_factory=dict)
    inherited: dict[str, ChannelPast] | None = None
    """For derived channels, in place of ancestors that were deleted or are in a page."""


class _ValueEntry(Struct, array_like=True, tag=0, gc=False):
    """Other entries refer to a value by its position among the segment's values."""

    source: str
    encoding: str
    size: int
    content: bytes | tuple[int, Delta]


class CheckpointEntry(Struct, array_like=True, tag=1, gc=False):
    """A checkpoint in a segment."""

    info: CheckpointInfo
    values: dict[str, int]
    inherited: dict[str, tuple[int | None, list[tuple[str, int]]]] | None


class _WritesEntry(Struct, array_like=True, tag=2, gc=False):
    key: CheckpointKey
    rows: list[tuple[str, str, int, str, int]]


class _TranscriptRowsEntry(Struct, array_like=True, tag=3, gc=False):
    """Appends the first ``shared`` rows of ``base``, then ``rows``; a number is a row of it."""

    ns: str
    id: str
    base: str
    shared: int
    rows: list[int | TranscriptRow]


type _Entry = _ValueEntry | CheckpointEntry | _WritesEntry | _TranscriptRowsEntry
_decode = msgpack.Decoder(list[_Entry]).decode
_check = msgpack.Decoder(_Entry).decode


class HistorySegment:
    """The entries of a segment, indexed. Not thread-safe, even for reading."""

    def __init__(self, codec: BlockCodec, blocks: Iterable[bytes] = ()) -> None:
        self.codec = codec
        self.blocks: list[bytes] = []
        self.weight = 0
        """About its size before compression."""
        self.checkpoints: dict[CheckpointKey, CheckpointEntry] = {}
        self.latest: dict[str, str] = {}
        self.highest_id = ""
        """Of the checkpoints of all namespaces."""
        self.children: dict[tuple[str, str | None], CheckpointInfo] = {}
        """By the key of a parent: its last child."""
        self.transcripts: dict[tuple[str, str], list[TranscriptRow]] = {}
        self._writes: dict[CheckpointKey, dict[tuple[str, int], tuple[str, str, int, str, int]]]
        self._writes = {}
        self._values: list[_ValueEntry] = []
        self._last: dict[str, int] = {}
        self._expanded: dict[str, tuple[int, bytes]] = {}
        self._unsealed: list[Raw] = []
        self._unsealed_bytes = 0
        self._window = b""
        for block in blocks:
            self.take(block)

    def take(self, block: bytes) -> None:
        """Append a stored block."""
        try:
            raw = self.codec.decode(block, self._window)
            for entry in _decode(raw):
                self._index(entry)
        except (DecodeError, zlib.error, IndexError) as error:
            raise CorruptData(f"a block of the thread cannot be read: {error}", "block") from error
        self._append(block, raw)

    def seal(self) -> list[bytes]:
        """Make a block of what was added since the last one; returns all blocks."""
        if self._unsealed:
            raw = msgpack.encode(self._unsealed)
            self.weight -= self._unsealed_bytes
            self._unsealed, self._unsealed_bytes = [], 0
            self._append(self.codec.encode(raw, self._window), raw)
        return self.blocks

    def _append(self, block: bytes, raw: bytes) -> None:
        self.blocks.append(block)
        self.weight += len(raw)
        self._window = (self._window + raw[-_WINDOW_BYTES:])[-_WINDOW_BYTES:]

    def _add(self, entry: _Entry) -> None:
        packed = msgpack.encode(entry)
        _check(packed)  # one entry with a field of the wrong type would make the thread unreadable
        self._unsealed.append(Raw(packed))
        self._unsealed_bytes += len(packed)
        self.weight += len(packed)
        self._index(entry)

    def _index(self, entry: _Entry) -> None:
        if isinstance(entry, _ValueEntry):
            if entry.size >= _SMALL_BYTES:
                self._last[entry.source] = len(self._values)
            self._values.append(entry)
        elif isinstance(entry, CheckpointEntry):
            info = entry.info
            self.checkpoints[info.ns, info.id] = entry
            self.latest[info.ns] = max(info.id, self.latest.get(info.ns, ""))
            self.highest_id = max(info.id, self.highest_id)
            self.children[info.ns, info.parent] = info
        elif isinstance(entry, _WritesEntry):
            known = self._writes.setdefault(entry.key, {})
            for row in entry.rows:
                known[row[1], row[2]] = row
        else:
            base = self.transcripts.get((entry.ns, entry.base), [])
            rows = self.transcripts.setdefault((entry.ns, entry.id), [])
            rows += base[: entry.shared]
            rows += [base[row] if isinstance(row, int) else row for row in entry.rows]

    # Reading.

    def size_of(self, numbers: Iterable[int]) -> int:
        """The bytes of values, without expanding them."""
        return sum(self._values[number].size for number in numbers)

    def value(self, number: int) -> Serialized:
        """A value. The last one of each source is kept, as the likely base of the next."""
        deltas, at, wanted = [], number, self._values[number]
        while True:
            entry = self._values[at]
            known, data = self._expanded.get(entry.source, (-1, b""))
            if isinstance(entry.content, bytes):
                data = entry.content
                break
            if known == at:
                break
            if not 0 <= entry.content[0] < at:
                raise CorruptData("a value of the thread has no base", "delta")
            at, delta = entry.content
            deltas.append(delta)
        if deltas:
            buffer = bytearray(data)
            for delta in reversed(deltas):
                apply(buffer, delta)
            data = bytes(buffer)
            self._expanded[wanted.source] = number, data
        return wanted.encoding, data

    def writes(self, key: CheckpointKey) -> list[tuple[str, str, int, str, int]]:
        """A checkpoint's writes in LangGraph's order, with the numbers of their values."""
        return sorted(self._writes.get(key, {}).values())

    def written(self, key: CheckpointKey, task: str, index: int) -> Serialized | None:
        """The value of one of a checkpoint's writes, if it is stored."""
        row = self._writes.get(key, {}).get((task, index))
        return None if row is None else self.value(row[4])

    def inherited(self, entry: CheckpointEntry, channel: str) -> ChannelPast:
        """What a checkpoint holds of a channel's past."""
        seed, writes = (entry.inherited or {})[channel]
        value = None if seed is None else self.value(seed)
        return value, [(task, self.value(number)) for task, number in writes]

    def whole(self, entry: CheckpointEntry) -> WholeCheckpoint:
        """A checkpoint with its content; with what it inherited only if it has no parent."""
        info, inherited = entry.info, None
        if info.parent is None and entry.inherited is not None:
            inherited = {name: self.inherited(entry, name) for name in entry.inherited}
        return WholeCheckpoint(
            info=info,
            values={name: self.value(number) for name, number in entry.values.items()},
            writes=[(*row[:4], self.value(row[4])) for row in self.writes(info.key)],
            transcripts={t: self.transcripts[info.ns, t][:n] for t, n in info.pointers.values()},
            inherited=inherited,
        )

    # Writing.

    def add(self, whole: WholeCheckpoint) -> None:
        """Add a checkpoint, as its differences from what the segment has."""
        info = whole.info
        parent = self.checkpoints.get((info.ns, info.parent or ""))
        for name, (id_, _) in info.pointers.items():
            base = parent.info.pointers.get(name, ("", 0))[0] if parent else ""
            self._add_rows(info.ns, id_, whole.transcripts[id_], base)
        before = parent.values if parent else {}
        values = {k: self._add_value(k, v, before.get(k)) for k, v in whole.values.items()}
        inherited = {
            name: (
                None if seed is None else self._add_value(name, seed),
                [(task, self._add_value(f">{name}", value)) for task, value in writes],
            )
            for name, (seed, writes) in (whole.inherited or {}).items()
        }
        self._add(CheckpointEntry(info, values, None if whole.inherited is None else inherited))
        self.add_writes(info.key, whole.writes)

    def add_writes(self, key: CheckpointKey, writes: Iterable[TaskWrite]) -> None:
        """Of writes with the same task and index the first counts; the last if it is negative."""
        known, rows = self._writes.get(key, {}), {}
        for path, task, index, name, value in writes:
            if index < 0 or not ((task, index) in known or (task, index) in rows):
                rows[task, index] = path, task, index, name, self._add_value(f">{name}", value)
        if rows:
            self._add(_WritesEntry(key, list(rows.values())))

    def _add_rows(self, ns: str, id_: str, rows: list[TranscriptRow], base: str) -> None:
        if (known := self.transcripts.get((ns, id_))) is not None:
            if len(rows) > len(known):
                self._add(_TranscriptRowsEntry(ns, id_, "", 0, [*rows[len(known) :]]))
            return
        places = {row: n for n, row in enumerate(self.transcripts.get((ns, base), ()))}
        parts = [places.get(row, row) for row in rows]
        shared = next((n for n, part in enumerate(parts) if part != n), len(parts))
        self._add(_TranscriptRowsEntry(ns, id_, base, shared, parts[shared:]))

    def _add_value(self, source: str, value: Serialized, previous: int | None = None) -> int:
        """``source`` is the channel's name, after ``>`` for a write to it."""
        if previous is not None and self.value(previous) == value:
            return previous
        type_, data = value
        content: bytes | tuple[int, Delta] = data
        least = len(data) - _SMALL_BYTES // 2
        smallest = _LARGE_BYTES if previous is None and self.codec.compress else _SMALL_BYTES
        for base in self._bases(source, len(data), previous) if len(data) >= smallest else ():
            delta = diff(self.value(base)[1], data)
            if cost(delta) < least:
                content, least = (base, delta), cost(delta)
            if least < _LARGE_BYTES:  # deflate finds what is left of it in the preceding blocks
                break
        self._add(_ValueEntry(source, type_, len(data), content))
        self._expanded[source] = len(self._values) - 1, data
        return len(self._values) - 1

    def _bases(self, source: str, size: int, previous: int | None) -> Iterator[int]:
        """Likely bases. LangGraph passes the same content as input, as write, as value of a channel
        and to subgraphs: so after the source's own last value, others of a similar size.
        """
        own = self._last.get(source) if previous is None else previous
        if own is not None:
            yield own
        if size >= _LARGE_BYTES:
            others = (n for n in self._last.values() if n != own)
            similar = (n for n in others if size / 2 < self._values[n].size < size * 2)
            yield from sorted(similar, reverse=True)[:3]
