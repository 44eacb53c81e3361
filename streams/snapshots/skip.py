"""Writes an operator's decision to skip events that no available release can read.

The compactor parks its partition at such an event. Writing the decision with the partition's
transactional id fences the compactor. So no position after the event is committed before the
decision, and the next takeover reads the decision first.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.errors import Conflict, UndecodableRecord, UnsupportedFormat
from headwater.kafka import clients
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.offsets import offset_of
from headwater.log.chain import record_digest
from headwater.log.records import parse
from headwater.log.skips import Skip, encode_skip
from headwater.recovery.index import read_index

from .store import Committed, KafkaStore, take_over_and_write


@dataclass(frozen=True, slots=True, kw_only=True)
class UnreadableRecord:
    """An event that this release cannot read. ``digest`` is the one in the hash chain."""

    offset: int
    key: bytes | None
    size_bytes: int
    digest: bytes
    problem: str


def unreadable_records(config: Config, partition: int, start: int) -> Iterator[UnreadableRecord]:
    """The unreadable events from offset ``start`` on that are not skipped yet."""
    pool = ReaderPool(config, clients.SCANS)
    try:
        skips = read_index(pool, partition).skips
        for message in pool.topic("events").scan(partition, start):
            key, value = message.key(), message.value()
            try:
                parse(key, value, skips)
            except UndecodableRecord:
                continue  # becomes a dead letter
            except UnsupportedFormat as error:
                yield UnreadableRecord(
                    offset=offset_of(message),
                    key=key,
                    size_bytes=len(value or b""),
                    digest=record_digest(value or b""),
                    problem=str(error),
                )
    finally:
        pool.close()


def skip_records(
    config: Config,
    partition: int,
    records: Sequence[UnreadableRecord],
    *,
    reason: str,
    decided_by: str,
) -> None:
    """Make all readers skip ``records`` from now on. There must be at least one, and they must be
    in order of offsets.

    Raises :class:`Conflict` if a compactor has already processed the first of them.
    """
    now = wall_ms()
    skips = [
        Skip(
            offset=record.offset,
            digest=record.digest,
            reason=reason,
            decided_by=decided_by,
            decided_at=now,
        )
        for record in records
    ]

    def write(store: KafkaStore, committed: Committed) -> None:
        position = committed.position.next_offset
        first = records[0].offset
        # If the decision is stored already, an earlier attempt was committed after all.
        if position > first and first not in committed.skips:
            raise Conflict(
                f"a compactor has already processed events[{partition}]@{first}; its "
                f"position is {position}, so nothing was skipped"
            )
        for skip in skips:
            store.put_index(skip.key, encode_skip(skip))
            store.put_checkpoint(skip.key, encode_skip(skip))  # for a rebuild of the index

    take_over_and_write(config, partition, write)
