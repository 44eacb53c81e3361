"""The record in the ``layout`` topic: the number of partitions, and the format of the data.

The number of partitions over which agents are spread is recorded once, when the topics are made.
Partitions that are added later stay unused. The first record counts: a process that lost the race
to write it follows it.

The format is in a header, which earlier releases ignore. Their own record has none: the data then
shows its format, and a second record notes that it is format 2.

A later record marks the installation as encrypted, and names its first data key. Another marks an
upgrade to a newer format. The rest are those of :mod:`headwater.kafka.topics.binding`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from datetime import timedelta

from confluent_kafka import Message

from headwater.config import Config
from headwater.errors import HeadwaterError, KeyUnavailable, TopicMismatch, UnsupportedFormat
from headwater.kafka import clients
from headwater.kafka.consume.reader import Reader, ReaderPool
from headwater.kafka.headers import KEY_HEADER, first_data_key, headers_of
from headwater.kafka.health.round_trips import round_trips_of
from headwater.kafka.produce.writer import Headers, open_writer
from headwater.wire import (
    FORMAT,
    MARKER,
    OLDEST_FORMAT,
    PREVIOUS_FORMAT,
    check_not_newer,
    codec,
    is_outdated,
)

log = logging.getLogger("headwater.kafka")

_FORMAT_HEADER = "headwater.format"
# Format 3 parses the format of every record as a number, and so refuses to connect with this text.
_ENCRYPTED_FORMAT = b"4: these topics are encrypted; upgrade headwater"
# Format 4 takes only the first record's number, and refuses this text in the same way.
_UPGRADED_FORMAT = b"%d: these topics are in a newer format; upgrade headwater"
_MEASUREMENTS = 4
INSPECTION_TIMEOUT = timedelta(seconds=3)


def recorded_partitions(config: Config, existing: dict[str, int], records: list[Message]) -> int:
    """The number of partitions over which agents are spread, by the records of the layout.
    ``existing`` has the number of partitions of each topic, by its full name.

    Raises :class:`UnsupportedFormat` for data that this release cannot open as it is.
    """
    _check_format(config, existing, records)
    recorded = int(codec("Layout").decode(records[0].value() or b"")["partitions"])
    if config.partitions not in (None, recorded):
        raise TopicMismatch(
            f"agents are spread over {recorded} partitions, as recorded when the topics were made; "
            f"the configuration says {config.partitions}: leave it out, or set {recorded}"
        )
    return recorded


def check_format(config: Config, existing: dict[str, int]) -> None:
    """Raise :class:`UnsupportedFormat` as :func:`recorded_partitions`; topics may be missing."""
    if config.topic("layout") in existing and (records := read_layout(config)):
        _check_format(config, existing, records)


def _check_format(config: Config, existing: dict[str, int], records: list[Message]) -> None:
    if config.encryption_key is None and first_data_key(records) is not None:
        raise KeyUnavailable(
            f"topics {config.prefix}* are encrypted: set HEADWATER_ENCRYPTION_KEY to their key"
        )
    found = recorded_format(records) or _learn_format(config, existing, records[0])
    if found is None:
        return
    check_not_newer(f"topics {config.prefix}* are", found)
    if found < OLDEST_FORMAT:
        raise UnsupportedFormat(
            f"topics {config.prefix}* are in format {found}: stop all processes that use them, and "
            "run `headwater upgrade`, which also continues an upgrade that was interrupted"
        )


def _learn_format(config: Config, existing: dict[str, int], layout: Message) -> int | None:
    timeout = min(config.read_timeout, INSPECTION_TIMEOUT)
    try:
        found = format_of_data(config.with_(read_timeout=timeout), existing)
        if found == OLDEST_FORMAT:
            append_layout(config, layout.value() or b"", format_headers(found))
    except HeadwaterError as error:
        # A partition may be offline, or closed to this role. Readers check each record anyway.
        log.debug("the format of topics %s* is not known: %s", config.prefix, error)
        return None
    return found


def recorded_format(records: list[Message]) -> int | None:
    """The format that the records of the layout topic name, if they do."""
    if upgrades := list(filter(None, map(upgrade_in, records))):
        return max(upgrades)
    named = map(_format_in, records)
    first, *later = (int(each or 0) for each in named if each != _ENCRYPTED_FORMAT)
    return first or (OLDEST_FORMAT if OLDEST_FORMAT in later else None)


def writable_format(records: list[Message]) -> int:
    """The format in which this release writes to a cluster with these records in its layout."""
    recorded = recorded_format(records) if records else None
    return max(recorded or 0, PREVIOUS_FORMAT)


def upgrade_in(record: Message) -> int | None:
    """The new format, if the record marks an upgrade."""
    named = _format_in(record)
    number, colon, _ = named.partition(b":")
    return int(number) if colon and named != _ENCRYPTED_FORMAT else None


def _format_in(record: Message) -> bytes:
    named = headers_of(record).get(_FORMAT_HEADER)
    return named if isinstance(named, bytes) else b""


def mark_upgraded(config: Config) -> None:
    """Raise the cluster's format to this release's, unless it is there. Earlier releases cannot
    connect afterwards.
    """
    records = read_layout(config)
    if writable_format(records) < FORMAT:
        headers = [(_FORMAT_HEADER, _UPGRADED_FORMAT % FORMAT)]
        append_layout(config, records[0].value() or b"", headers)


def mark_encrypted(config: Config, key_id: bytes) -> None:
    """Name the first data key. If another process has done so before, its record counts."""
    append_layout(config, read_layout(config)[0].value() or b"", encryption_headers(key_id))


def encryption_headers(key_id: bytes) -> Headers:
    """The headers of the layout record that names the first data key."""
    return [(_FORMAT_HEADER, _ENCRYPTED_FORMAT), (KEY_HEADER, key_id)]


def format_of_data(config: Config, existing: dict[str, int]) -> int | None:
    """The format of topics whose layout names none, by their oldest records; None without any."""
    found = None
    with closing(Reader(config, clients.UNDECIDED | clients.POINT_READS)) as reader:
        for topic in map(config.topic, ("index", "events")):
            for partition in range(existing.get(topic, 0)):
                values = (each.value() or b"" for each in _records(reader, topic, partition))
                oldest = next((value for value in values if value.startswith(MARKER)), None)
                values.close()
                if oldest is not None and is_outdated(oldest):
                    return OLDEST_FORMAT - 1
                found = found if oldest is None else OLDEST_FORMAT
    return found


def read_layout(config: Config) -> list[Message]:
    """The records of the layout topic."""
    with layout_reader(config) as read:
        return read()


@contextmanager
def layout_reader(config: Config) -> Iterator[Callable[[], list[Message]]]:
    """:func:`read_layout` by a client that is created now. It measures the distance at the end."""
    with closing(Reader(config, clients.POINT_READS)) as reader:
        yield lambda: list(_records(reader, config.topic("layout"), 0))
        with suppress(HeadwaterError):  # later requests measure it, too
            for _ in range(_MEASUREMENTS):
                if round_trips_of(config).is_distance_unsure:
                    reader.end(config.topic("layout"), 0)


def topics_created_at(readers: ReaderPool) -> int:
    """When the topics were made, in milliseconds since 1970: it tells them from others of the same
    names. 0 while that is not known.
    """
    for message in readers.topic("layout").scan(0):
        return int(codec("Layout").decode(message.value() or b"")["created_at"])
    return 0


def encode_layout(partitions: int, created_at: int) -> bytes:
    """The value of a layout record."""
    return codec("Layout").encode({"partitions": partitions, "created_at": created_at})


def format_headers(number: int) -> Headers:
    """The headers of a layout record for data in this format."""
    return [(_FORMAT_HEADER, b"%d" % number)]


def _records(reader: Reader, topic: str, partition: int) -> Iterator[Message]:
    for batch in reader.scan(topic, partition, None):
        yield from batch


def append_layout(
    config: Config, value: bytes, headers: Headers, timeout: timedelta | None = None
) -> None:
    """Add a record to the layout topic."""
    name = config.topic("layout")
    with closing(open_writer(config, f"writing to {name}", timeout)) as writer:
        writer.put(name, 0, None, value, headers=headers)
        writer.settle()
