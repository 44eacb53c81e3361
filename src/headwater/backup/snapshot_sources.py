"""Backups and replicas as sources of snapshots for a recovery."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Protocol

import msgspec

from headwater.backup.archive import Archive, end_of
from headwater.backup.format import SNAPSHOTS
from headwater.backup.pin import BackupPin, read_pin
from headwater.config import Config
from headwater.errors import (
    AgentNotFound,
    ConfigError,
    CorruptData,
    HeadwaterError,
    KeyNotFound,
    Unavailable,
    Unprovable,
)
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.topics.binding import identities_in
from headwater.kafka.topics.layout import read_layout, topics_created_at
from headwater.log.chain import partition_of
from headwater.log.snapshots.chunks import decode_snapshot, is_chunk_key
from headwater.log.snapshots.encoding import Snapshot
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS
from headwater.tiers import open_tier
from headwater.tiers.keys import agent_key
from headwater.wire.compression import Codec, compress, decompress

REPLICA = "replica"
BACKUP = "backup"


class ProofSource(Protocol):
    """Snapshots outside of the cluster: a replica or a backup."""

    @property
    def layer(self) -> str:
        """:data:`REPLICA` or :data:`BACKUP`."""

    def find(self, agent_id: str) -> Iterable[Snapshot]:
        """The agent's snapshots in any order. May raise after some, see :func:`is_answer`."""

    def close(self) -> None:
        """Close connections."""


def is_answer(error: HeadwaterError) -> bool:
    """Whether a source that raised this was read, and cannot verify a state. Any other error leaves
    that unknown: no connection, no rights, a wrong setting, a missing package, a newer format.
    """
    if isinstance(error, CorruptData):
        return error.check != "database"  # which says nothing about the values in it
    return isinstance(error, Unprovable | AgentNotFound)


class BackupSource:
    """Finds an agent's snapshots in the backup, also those that were deleted since. Its address is
    the setting ``backup``, or else the one that the cluster has.
    """

    layer = BACKUP

    def __init__(self, config: Config, partitions: int, readers: ReaderPool) -> None:
        self._config = config
        self._partitions = partitions
        self._readers = readers

    def find(self, agent_id: str) -> Iterator[Snapshot]:
        """The agent's snapshots. Raises after them if the cluster knows of more than was found."""
        partition = partition_of(agent_id.encode(), self._partitions)
        pin = read_pin(self._readers, partition)
        if pin is None and not self._config.backup:
            raise Unprovable("the cluster has no backup")
        address = self._config.backup or (pin.address if pin else "")
        if not address:
            raise ConfigError("set HEADWATER_BACKUP: the backup's address is not published")
        with open_tier(address, self._config, must_exist=True) as tier:
            yield from self._search(Archive(tier), agent_id, pin)

    def _search(self, archive: Archive, agent_id: str, pin: BackupPin | None) -> Iterator[Snapshot]:
        try:
            manifest = archive.manifest()
        except CorruptData as error:  # the segments may be intact
            raise Unavailable(f"the backup's manifest cannot be read: {error}") from error
        names = archive.chain(partition_of(agent_id.encode(), manifest.partitions))
        values: dict[int, tuple[bytes, bytes]] = {}
        damage: list[CorruptData] = []
        for name in names:
            try:
                segment = archive.read(name)
                values.update(_of(agent_id, segment.items, segment.values))
            except CorruptData as error:
                damage.append(error)
        yield from _decoded(values)
        if pin is not None:
            self._check_whole(manifest.created_at, end_of(names).snapshots, pin)
        if damage:
            raise min(damage, key=is_answer)

    def _check_whole(self, created_at: int, reached: int, pin: BackupPin) -> None:
        # A rebuild resets the pin. Until a new backup has begun, the former one is all there is.
        is_former = not pin.snapshots and created_at in identities_in(read_layout(self._config))
        if not is_former and created_at != topics_created_at(self._readers):
            raise ConfigError("this is the backup of other topics; check HEADWATER_BACKUP")
        if reached < pin.snapshots:
            raise Unavailable(
                f"the backup had copied snapshots up to offset {pin.snapshots}, but its segments "
                f"end at {reached}; see `headwater backup verify`"
            )

    def close(self) -> None:
        """Nothing stays open."""


def _of(agent_id: str, items: Any, read: Any) -> Iterator[tuple[int, tuple[bytes, bytes]]]:
    prefix = agent_id.encode() + b"\0"
    wanted = bytearray(i.topic == SNAPSHOTS and i.key.startswith(prefix) for i in items)
    for item, value in read(wanted.__getitem__) if any(wanted) else ():
        if value is not None:
            yield item.offset, (item.key, value)


def _decoded(values: dict[int, tuple[bytes, bytes]]) -> Iterator[Snapshot]:
    def fetch(offsets: Sequence[int]) -> dict[int, bytes]:
        return {offset: values[offset][1] for offset in offsets if offset in values}

    for key, value in values.values():
        if is_chunk_key(key):
            continue
        try:
            yield decode_snapshot(value, fetch)
        except VERIFICATION_ERRORS:
            continue  # other snapshots may suffice


class ReplicaSource:
    """The newest full snapshot of each agent, kept under the agent's own key."""

    layer = REPLICA

    def __init__(self, address: str, config: Config) -> None:
        self._config = config
        self._address = address

    def find(self, agent_id: str) -> Iterable[Snapshot]:
        """The snapshot, if there is one."""
        try:
            with open_tier(self._address, self._config, must_exist=True) as tier:
                return [decode_replica(tier.load(replica_key(agent_id)))]
        except KeyNotFound:
            return []

    def close(self) -> None:
        """Nothing stays open."""


def replica_key(agent_id: str) -> str:
    """The key of an agent's replica."""
    return agent_key("replica", agent_id)


class _Replica(msgspec.Struct, frozen=True):
    size: int
    snapshot: bytes


def encode_replica(snapshot: Snapshot) -> bytes:
    """Encode a snapshot of any size."""
    plain = msgspec.msgpack.encode(snapshot)
    return msgspec.msgpack.encode(_Replica(len(plain), compress(plain, Codec.LZ4)))


def decode_replica(value: bytes) -> Snapshot:
    """Decode a replica. Raises :class:`CorruptData`."""
    try:
        replica = msgspec.msgpack.decode(value, type=_Replica)
        plain = decompress(replica.snapshot, Codec.LZ4, replica.size)
        return msgspec.msgpack.decode(plain, type=Snapshot)
    except msgspec.DecodeError as error:
        raise CorruptData(f"undecodable replica: {error}", "replica") from error


def sources_of(config: Config, partitions: int, readers: ReaderPool) -> list[ProofSource]:
    """The sources in the order of the search. Does not open them. ``readers`` must not wait for
    open transactions.
    """
    found: list[ProofSource] = []
    if config.replica is not None:
        found.append(ReplicaSource(config.replica, config))
    return [*found, BackupSource(config, partitions, readers)]
