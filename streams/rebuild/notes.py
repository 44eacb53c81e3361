"""What a partial rebuild appends to ``events``, so that any later replay reaches the same states.

Its mends are ordinary RESTORE and DELETE records, and the rest are empty barriers. Each has a
`RebuildNote` in a header, which only rebuilds read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import asdict
from itertools import islice
from typing import Any, NamedTuple

import msgspec
from confluent_kafka import Message

from headwater.backup.restore.losses import Losses
from headwater.backup.restore.mends import WRITER, Mend
from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.diagnostics.crash_points import crash_point
from headwater.kafka.consume.transaction_outcomes import header_pairs
from headwater.kafka.produce.writer import Writer, open_writer
from headwater.log.fold import Head
from headwater.log.large_patches import PART_BYTES, cut, encode_large
from headwater.log.lifecycle.entry import LIFE_HEADER, LifeNote, encode_life
from headwater.log.records import RecordType, encode_outside

REBUILD_HEADER = "headwater.rebuild"
_NAMES_A_NOTE, _IN_FLIGHT = 100, 500


class RebuildNote(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The numbers are those of the head that a mend extends, or at which an agent is blocked. A
    barrier of no agent has a ``gap`` that was accepted, or some of the ``losses`` that were found.
    """

    epoch: int = 0
    sequence: int = 0
    version: int = 0
    gap: tuple[int, int] | None = None
    losses: Losses | None = None

    @classmethod
    def of(cls, head: Head) -> RebuildNote:
        """With the numbers of a head."""
        return cls(epoch=head.epoch, sequence=head.sequence, version=head.version)


class NotedEvent(NamedTuple):
    """A record to append: a ``mend``, or else a barrier."""

    partition: int
    agent_id: str
    note: RebuildNote | LifeNote
    mend: Mend | None = None


def note_in(event: Message) -> RebuildNote | None:
    """None if no rebuild has written the event."""
    with suppress(msgspec.DecodeError):
        if header := dict(header_pairs(event)).get(REBUILD_HEADER):
            return msgspec.msgpack.decode(header, type=RebuildNote)
    return None


def loss_notes(losses: Losses) -> Iterator[RebuildNote]:
    """For the run that follows an interrupted one, which would not find the mended losses."""
    for name, value in asdict(losses).items():
        if isinstance(value, dict):
            rows = ((k, each) for k, v in value.items() for each in _pieces(v))
            parts: Iterable[Any] = ({key: each} for key, each in rows)
        else:
            parts = _pieces(value)
        yield from (RebuildNote(losses=Losses(**{name: each})) for each in parts)


def _pieces(value: Any) -> list[Any]:
    if not isinstance(value, tuple):
        return [value]
    return [value[at : at + _NAMES_A_NOTE] for at in range(0, len(value), _NAMES_A_NOTE)]


def merged(parts: Iterable[Losses]) -> Losses:
    """The losses that any of these has."""
    return Losses(**_union([asdict(each) for each in parts]))


def _union(values: list[Any]) -> Any:
    if isinstance(values[0], tuple):
        return tuple(sorted(set().union(*values)))
    if not isinstance(values[0], dict):
        return values[-1]
    by_key: dict[str, list[Any]] = {}
    for key, value in (item for each in values for item in each.items()):
        by_key.setdefault(key, []).append(value)
    return {key: _union(each) for key, each in by_key.items()}


def append_events(config: Config, events: Iterable[NotedEvent], check: Callable[[], None]) -> None:
    """Write them, and wait for the brokers. ``check`` raises once the lock is lost."""
    topic, rest = config.topic("events"), iter(events)
    with closing(open_writer(config, f"writing to {topic}")) as writer:
        while portion := list(islice(rest, _IN_FLIGHT)):
            check()
            for each in portion:
                _put(writer, topic, each)
            writer.settle()
            crash_point("rebuild.noted")


def _put(writer: Writer, topic: str, event: NotedEvent) -> None:
    partition, name, note, mend = event
    if mend is not None and len(mend.patch) > PART_BYTES:
        offsets: list[int] = []
        for piece in cut(mend.patch):
            part = _outside(name, RecordType.PART, piece)
            writer.put(topic, partition, name.encode(), part, offsets.append)
            writer.settle()
        mend = mend._replace(patch=encode_large(mend.patch, offsets))
    if isinstance(note, LifeNote):
        header = LIFE_HEADER, encode_life(note)
    else:
        header = REBUILD_HEADER, msgspec.msgpack.encode(note)
    value = mend.encode() if mend else _outside(name, RecordType.BARRIER, b"")
    writer.put(topic, partition, name.encode(), value, headers=[header])


def _outside(name: str, kind: RecordType, patch: bytes) -> bytes:
    return encode_outside(
        name, kind, patch, node_id=WRITER, incarnation=bytes(16), created_at=wall_ms()
    )
