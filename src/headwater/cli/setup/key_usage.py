"""Which keys the stored records and objects need, and how many of them are plain text.

It reads every record and object once, and keeps only counts. It decrypts nothing but the backup's
address, and does not connect as other commands do, which would turn encryption on.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field

from confluent_kafka import Message

from headwater.backup.pin import read_pins
from headwater.config import Config
from headwater.diagnostics.text import without_password
from headwater.encryption import keyring_of
from headwater.encryption.records import data_key_of
from headwater.errors import (
    ConfigError,
    CorruptData,
    HeadwaterError,
    KeyNotFound,
    KeyUnavailable,
    TopicMismatch,
    UndecodableRecord,
)
from headwater.kafka import clients
from headwater.kafka.consume.reader import Reader
from headwater.kafka.encryption.data_keys import StoredKey, read_keys
from headwater.kafka.topics.setup import ALL, FLEET, KEYS, LAYOUT, METRICS, SAMPLES, SOURCES
from headwater.tiers import open_tier
from headwater.wire import codec

TOPIC, BACKUP, TIER = "topic", "backup", "tier"

_WITHOUT_CONTENT = (LAYOUT, METRICS, SAMPLES, SOURCES)
"""They are plain text in every installation."""

Advance = Callable[[str], None]


@dataclass(slots=True, kw_only=True)
class LocationUsage:
    """The counts of one topic or tier; incomplete if it has an ``error``.

    ``masters`` counts by the master key that is needed. ``former_data_keys`` are the records among
    them from before the last rotation; in the topic ``keys``, the superseded copies of data keys
    that a former master key can unwrap, which ``wrappings`` counts by that key.
    ``unreadable`` ones are damaged or name an unknown key.
    """

    kind: str
    name: str
    plain: int = 0
    newest_plain_at: int | None = None
    masters: Counter[str] = field(default_factory=Counter)
    former_data_keys: int = 0
    wrappings: Counter[str] = field(default_factory=Counter)
    unreadable: int = 0
    error: HeadwaterError | None = None

    def count_plain(self, at_ms: int | None) -> None:
        """Count a plain record or object that was written then."""
        self.plain += 1
        if at_ms is not None:
            self.newest_plain_at = max(at_ms, self.newest_plain_at or 0)


@dataclass(slots=True, kw_only=True)
class KeyUsage:
    """``master`` is the current master key: the setting's first, else that of the newest data key.
    ``data_keys`` is None if the cluster is not encrypted, or was not read.
    """

    master: str | None = None
    data_keys: list[StoredKey] | None = None
    locations: list[LocationUsage] = field(default_factory=list)

    def former_masters(self) -> dict[str, list[LocationUsage]]:
        """The other master keys that are still needed, each with the locations that need it."""
        names = {name for each in self.locations for name in each.masters if name != self.master}
        return {n: [each for each in self.locations if n in each.masters] for n in sorted(names)}

    def former_wrappings(self) -> Counter[str]:
        """The superseded copies of data keys that brokers still serve, by their master key."""
        return sum((each.wrappings for each in self.locations), Counter())


def key_usage(
    config: Config,
    tiers: Sequence[str] = (),
    *,
    has_cluster: bool = True,
    advance: Advance = lambda text: None,
) -> KeyUsage:
    """Count in the topics, the backup, the replica and further ``tiers``. Raises Headwater's errors
    if the cluster or its data keys cannot be read; other errors are noted in their locations.
    """
    usage, backup = KeyUsage(), config.backup
    if (keyring := keyring_of(config)) is not None:
        usage.master = keyring.master_ids()[0]
    if has_cluster:
        partitions = _count_topics(config.with_(encryption_key=None), usage, advance)
        if keyring is not None and usage.data_keys:
            keyring.unwrap_anew(usage.data_keys[-1].key)  # a wrong key must not count as current
        backup = backup or _published_backup(config, partitions, usage)
    kinds = dict.fromkeys(tiers, TIER) | dict.fromkeys(
        filter(None, (backup, config.replica)), BACKUP
    )
    for address, kind in kinds.items():
        with _location(usage, kind, without_password(address)) as location:
            _count_objects(config, address, location, advance)
    return usage


@contextmanager
def _location(usage: KeyUsage, kind: str, name: str) -> Iterator[LocationUsage]:
    usage.locations.append(location := LocationUsage(kind=kind, name=name))
    try:
        yield location
    except HeadwaterError as error:
        location.error = error


def _count_topics(config: Config, usage: KeyUsage, advance: Advance) -> int:
    """Returns the number of agents' partitions. ``config`` has no key, so values stay as stored."""
    existing = clients.metadata(clients.admin(config), config).topics
    if config.topic(LAYOUT.name) not in existing:
        raise TopicMismatch(f"there are no topics {config.prefix}* at {config.bootstrap_servers}")
    usage.data_keys = read_keys(config)
    keys = {each.key.id: each for each in usage.data_keys or () if not each.is_discarded}
    if keys and usage.master is None:
        usage.master = [*keys.values()][-1].key.master
    names = (config.topic(s.name) for s in (*ALL, *FLEET, KEYS) if s not in _WITHOUT_CONTENT)
    # Aborted records are on the brokers' disks, too.
    with closing(Reader(config, clients.UNDECIDED)) as reader:
        for name in filter(existing.__contains__, names):
            records = _records(reader, name, existing[name].partitions, advance)
            count = _count_wrapped if name == config.topic(KEYS.name) else _count_records
            with _location(usage, TOPIC, name) as location:
                count(records, keys, location)
    return len(existing[config.topic("checkpoints")].partitions)


def _records(
    reader: Reader, topic: str, partitions: Iterable[int], advance: Advance
) -> Iterator[Message]:
    for partition in sorted(partitions):
        advance(f"{topic}[{partition}]")
        for batch in reader.scan(topic, partition, None):
            yield from batch


def _count_records(
    records: Iterable[Message], keys: Mapping[bytes, StoredKey], location: LocationUsage
) -> None:
    current = next(reversed(list(keys)), None)
    for record in records:
        if not (value := record.value()):
            continue
        if (key_id := data_key_of(value)) is None:
            location.count_plain(record.timestamp()[1])
        elif key_id in keys:
            location.masters[keys[key_id].key.master] += 1
            if key_id != current:
                location.former_data_keys += 1
        else:
            location.unreadable += 1


def _count_wrapped(
    records: Iterable[Message], keys: Mapping[bytes, StoredKey], location: LocationUsage
) -> None:
    location.masters.update(each.key.master for each in keys.values())
    for record in records:
        with suppress(UndecodableRecord):
            copy = codec("DataKey").decode(record.value() or b"")
            newest = keys.get(copy["key_id"])
            if newest is not None and copy["master"] != newest.key.master:
                location.former_data_keys += 1
                location.wrappings[copy["master"]] += 1


def _published_backup(config: Config, partitions: int, usage: KeyUsage) -> str | None:
    """The backup's address, if the cluster has a backup. Notes an error if that is unknown."""
    try:
        if usage.data_keys is not None and config.encryption_key is None:
            raise KeyUnavailable("its address is encrypted; set HEADWATER_BACKUP or the key")
        if (pin := next(iter(read_pins(config, range(partitions))), None)) is None:
            return None
        if not pin.address:
            raise ConfigError("its address is not published; set HEADWATER_BACKUP")
    except HeadwaterError as error:
        usage.locations.append(LocationUsage(kind=BACKUP, name=BACKUP, error=error))
        return None
    return pin.address


def _count_objects(config: Config, address: str, location: LocationUsage, advance: Advance) -> None:
    with open_tier(address, config, must_exist=True) as tier:
        for number, entry in enumerate(tier.list()):
            advance(f"{location.name}: {number:,} objects")
            try:
                master = tier.master_key_of(entry.key)
            except KeyNotFound:
                continue  # deleted since it was listed
            except CorruptData:
                location.unreadable += 1
                continue
            if master is None:
                location.count_plain(entry.saved_at_ms)
            else:
                location.masters[master] += 1
