"""An installation's data keys: wrapped in the topic ``keys``, and unwrapped in each process.

A record in ``layout`` names the first one. That marks the installation as encrypted for good, and
decides between processes that turn encryption on at once. No data key is ever removed, and each
record holds a whole one, so writers need no lock.

The first process that encrypts refuses to start while a process without a key sends heartbeats.

After a rotation, running processes use the new data key within about a minute. The copies under the
old master key remain until the brokers compact ``keys``, which takes about a day at most. That
relies on the topic's ``segment.ms``, which ``headwater doctor --fix`` sets. Without it, the copies
stay if the previous data key was less than a day old: rotate again a day later.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from itertools import chain

from headwater.concurrency.clock import wall_ms
from headwater.config import LONGEST_LEASE, Config
from headwater.encryption import DataKey, Keyring, WrappedKey
from headwater.encryption.keyring import DECRYPT_ONLY
from headwater.errors import (
    ConfigError,
    KeyUnavailable,
    TerminalError,
    UndecodableRecord,
    UnsupportedFormat,
)
from headwater.kafka import clients
from headwater.kafka.consume.reader import Reader
from headwater.kafka.encryption.key_cache import (
    DISCARDED,
    FIRST,
    DataKeys,
    StoredKey,
    cached_keys,
    scan_keys,
)
from headwater.kafka.health.clock_skew import REFUSED_MS
from headwater.kafka.produce.writer import open_writer
from headwater.kafka.topics.layout import mark_encrypted
from headwater.wire import codec

__all__ = [
    "StoredKey",
    "check_keys",
    "connect_keys",
    "data_keys",
    "discard_key",
    "read_keys",
    "rotate_keys",
]

log = logging.getLogger("headwater.encryption")

_HEARTBEAT_PARTITIONS = 4


def read_keys(config: Config) -> list[StoredKey] | None:
    """See :func:`scan_keys`."""
    return scan_keys(config, clients.key_scanner)


def data_keys(config: Config) -> DataKeys:
    """See :func:`cached_keys`."""
    return cached_keys(config, clients.key_scanner)


def connect_keys(config: Config) -> None:
    """Load the current data key; make the first one if the installation has none."""
    keys = data_keys(config)
    if not keys.connect(config):
        _turn_on(config, keys.keyring)
        if not keys.connect(config):
            raise KeyUnavailable("the data key that was just written cannot be read yet")


def _write(config: Config, keys: Sequence[StoredKey]) -> None:
    """Each record has the time at which its key was made, if the brokers accept that."""
    try:
        _send(config, keys, backdated=True)
    except TerminalError:  # as for message.timestamp.before.max.ms; any other is raised again
        _send(config, keys, backdated=False)


def _send(config: Config, keys: Sequence[StoredKey], *, backdated: bool) -> None:
    topic = config.topic("keys")
    with closing(open_writer(config, f"writing to {topic}")) as writer:
        for each in keys:
            key = each.key
            fields = {"key_id": key.id, "master": key.master, "wrapped": key.wrapped}
            ages = {"generation": each.generation, "created_at": each.created_at}
            value = codec("DataKey").encode(fields | ages)
            at_ms = each.created_at if backdated else None
            writer.put(topic, 0, key.id.hex().encode(), value, timestamp_ms=at_ms)
        writer.settle()


def _new_key(keyring: Keyring, generation: int) -> StoredKey:
    return StoredKey(key=keyring.wrap(DataKey()), generation=generation, created_at=wall_ms())


def _turn_on(config: Config, keyring: Keyring) -> None:
    if keyring.encrypts and (running := sorted(_plain_processes(config))):
        raise ConfigError(
            f"topics {config.prefix}* are not encrypted, and are in use by {', '.join(running[:5])}"
            f". To turn encryption on, stop all processes, or first restart each with "
            f"{DECRYPT_ONLY} before its encryption_key"
        )
    keyring.master_ids()  # read anew
    first = _new_key(keyring, FIRST)
    try:
        _write(config, [first])
    except ConfigError as error:
        raise ConfigError(
            f"{error}. Where brokers check rights, an operator makes the first data key, with "
            "`headwater encryption rotate`"
        ) from error
    mark_encrypted(config, first.key.id)
    log.info("topics %s* are encrypted from now on", config.prefix)


def _plain_processes(config: Config) -> set[str]:
    """The processes whose heartbeats are plain text, and whose leases hold."""
    topic, now_ms = config.topic("heartbeats"), wall_ms()
    since_ms = now_ms - round(LONGEST_LEASE.total_seconds() * 1000)
    since_ms -= REFUSED_MS  # by the broker's clock, which may be behind
    until_ms: dict[str, int] = {}
    # Without keys, so that the heartbeats of a process that has just won the race do not count.
    with closing(Reader(config.with_(encryption_key=None), clients.SCANS_TO_THE_END)) as reader:
        for partition in range(_HEARTBEAT_PARTITIONS):
            if (start := reader.first_after(topic, partition, since_ms)) is None:
                continue
            for message in chain.from_iterable(reader.scan(topic, partition, start)):
                with suppress(UndecodableRecord, UnsupportedFormat):
                    beat = codec("Heartbeat").decode(message.value() or b"")
                    if beat["kind"] == "BEAT":
                        end_ms = beat["sent_at"] + beat["lease_ms"]
                        until_ms[beat["node_id"]] = 0 if beat["mode"] == "STOPPED" else end_ms
    return {name for name, end_ms in until_ms.items() if end_ms > now_ms}


def _existing_keys(config: Config) -> list[StoredKey]:
    keys = read_keys(config)
    if keys is None:
        raise ConfigError(f"topics {config.prefix}* are not encrypted")
    return keys


def check_keys(config: Config) -> list[StoredKey] | None:
    """The data keys, after unwrapping each; None if the installation is not encrypted. Raises
    :class:`KeyUnavailable`.
    """
    keyring = data_keys(config).keyring
    keyring.master_ids()  # read anew
    if (found := read_keys(config)) is None:
        return None
    keys = [each for each in found if not each.is_discarded]
    for each in keys:
        keyring.unwrap_anew(each.key)
    return keys


def rotate_keys(config: Config) -> list[StoredKey]:
    """Wrap all data keys under the current master key, and begin a new one; returns them all.
    Writes nothing unless each can be unwrapped.
    """
    keyring = data_keys(config).keyring
    keyring.master_ids()  # read anew
    keys = [each for each in _existing_keys(config) if not each.is_discarded]
    anew = [replace(each, key=keyring.wrap(keyring.unwrap(each.key))) for each in keys]
    # Oldest first: a process that can unwrap the current key can then unwrap all.
    _write(config, anew)
    # Brokers compact only closed segments, and close one for a batch with a much later timestamp.
    # So the new key goes in its own batch, which closes the segment with the new wrappings.
    _write(config, [_new_key(keyring, keys[-1].generation + 1)])
    connect_keys(config)
    return [each for each in _existing_keys(config) if not each.is_discarded]


def discard_key(config: Config, key_id: bytes) -> None:
    """Declare that the installation has no such data key: records that name it count as damaged.
    Raises :class:`ConfigError` if it has.
    """
    if any(each.key.id == key_id and not each.is_discarded for each in _existing_keys(config)):
        raise ConfigError(f"data key {key_id.hex()} exists; only an unknown one can be discarded")
    nothing = WrappedKey(id=key_id, master="", wrapped=b"")
    _write(config, [StoredKey(key=nothing, generation=DISCARDED, created_at=wall_ms())])
