"""The record by which a backup tells the cluster how far it is, and where it is.

A backup keeps it in each partition of ``checkpoints``. Retention deletes nothing that was not
copied, and a recovery that needs the backup finds its address here.

Its key is ``!backup``, so a backup to a second location overwrites the first one's position. An
address with credentials is not stored, and the setting ``backup`` always takes precedence. Events
that a checkpoint needs stay until the backup has that checkpoint's own snapshot. After ``--hold``,
retention ignores the backup and escalates a DATA_INCONSISTENCY.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from datetime import UTC, datetime

import msgspec

from headwater.config import Config
from headwater.errors import UndecodableRecord
from headwater.kafka import clients
from headwater.kafka.consume.reader import ReaderPool

BACKUP_KEY = b"!backup"

_FIRST_LOOK, _FURTHER = 1024, 4


class BackupPin(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a backup: it has copied all records below these offsets.

    The backup writes it before its first copy, after each segment that its tier has acknowledged,
    and regularly while it has nothing to copy; and a tombstone at its end. It is a lease:
    retention ignores it from ``expires_at`` on. ``complete_at`` is the last time at which the
    backup had everything; both are in milliseconds since 1970. ``address`` is the tier's, for
    processes on machines that can reach it; empty if it contains credentials.

    ``complete_at`` is 0 if it is unknown, as for a backup that was moved. The lease has then begun
    at ``resumed_at``. ``bucket_problem`` names the rules by which the bucket destroys the backup.
    """

    events: int
    snapshots: int
    checkpoints: int
    complete_at: int
    expires_at: int
    address: str = ""
    resumed_at: int = 0
    bucket_problem: str = ""

    @property
    def held_since(self) -> int:
        """When the lease began."""
        return self.complete_at or self.resumed_at

    @property
    def last_complete(self) -> str:
        """A sentence about ``complete_at``."""
        if not self.complete_at:
            return "the backup has not completed a copy since it was moved or released"
        complete = datetime.fromtimestamp(self.complete_at / 1000, UTC)
        return f"the backup was last complete at {complete:%Y-%m-%d %H:%M} UTC"

    def is_stale(self, now_ms: int) -> bool:
        """Whether a third of the time has passed for which retention waits for the backup."""
        return now_ms - self.held_since >= (self.expires_at - self.held_since) / 3


_decode = msgspec.msgpack.Decoder(BackupPin)
_encode = msgspec.msgpack.Encoder()


def encode_pin(pin: BackupPin) -> bytes:
    """Encode a backup's progress as a record's value."""
    return _encode.encode(pin)


def decode_pin(value: bytes) -> BackupPin:
    """Decode a backup's progress. Raises :class:`UndecodableRecord`."""
    try:
        return _decode.decode(value)
    except msgspec.DecodeError as error:
        raise UndecodableRecord(f"undecodable progress record of a backup: {error}") from error


def read_pin(readers: ReaderPool, partition: int) -> BackupPin | None:
    """The progress of the backup of a partition; None if there is no backup.

    The record is written without a transaction, so ``readers`` must not wait for open ones.
    """
    topic = readers.topic("checkpoints")
    # From the end back: a running backup writes it every few minutes.
    for part in topic.scan_back(partition, *topic.range(partition), _FIRST_LOOK, _FURTHER):
        if found := [m.value() for m in part if m.key() == BACKUP_KEY]:
            return None if found[-1] is None else decode_pin(found[-1])
    return None


def read_pins(config: Config, partitions: Iterable[int]) -> list[BackupPin]:
    """The progress of the backup in these partitions; nothing for a partition without a backup."""
    with closing(ReaderPool(config, clients.UNDECIDED)) as readers:
        return [pin for p in partitions if (pin := read_pin(readers, p)) is not None]
