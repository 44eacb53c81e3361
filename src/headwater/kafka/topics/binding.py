"""Binds stored data to the topics that it was written in, and refuses others at connect.

A header in the ``layout`` topic names prefix, cluster and topic ids; the last one counts. A mirror
copies the header, but not the ids. Earlier releases ignore it, and their installations get one once
their data has shown no sign of a copy.

The first process to bind an older installation recognises a copy only from the last 500 records of
each partition. Brokers before Kafka 2.8 have no topic ids, so there a copy is recognised by prefix
and cluster id, and a recreated topic by the compactor's position.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress

import msgspec
from confluent_kafka import Message
from confluent_kafka.admin import AdminClient

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.errors import HeadwaterError, TopicsReplaced, Unavailable, UndecodableRecord
from headwater.kafka import clients
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.consume.transaction_outcomes import headers_of
from headwater.kafka.headers import first_data_key
from headwater.kafka.offsets import LATEST, told_offsets
from headwater.kafka.produce.writer import Headers
from headwater.kafka.topics.data_format import note_format
from headwater.kafka.topics.guard import (
    REBUILD,
    RECOVER,
    TABLES,
    TopicGuard,
    advice_for,
    differing,
    guard_of,
    guard_topics,
)
from headwater.kafka.topics.layout import (
    INSPECTION_TIMEOUT,
    append_layout,
    encode_layout,
    format_headers,
    read_layout,
    recorded_partitions,
    upgrade_in,
    writable_format,
)
from headwater.kafka.topics.positions import PositionCheck, lacks_markers, last_position
from headwater.kafka.topics.restore_mark import mark_in
from headwater.log.fold import Admission, admit, genesis
from headwater.log.records import parse
from headwater.log.snapshots.full_and_incremental import decode_entry
from headwater.wire import PREVIOUS_FORMAT

log = logging.getLogger("headwater.kafka")

BOUND = ("layout", "events", "snapshots", "index", "checkpoints")
"""The topics on which states depend. All others may be created again."""
BINDING_HEADER = "headwater.topics"

_ACCEPT = "If all offsets were preserved, `headwater topics accept` checks and accepts the topics"
_REBUILDING = "rebuilding"
"""In place of the ids of the tables. It differs from every id, so release 0.4 refuses them, too."""
_INSPECTED = 500
"""How many offsets at the end of each partition a connect inspects."""
_ASK_S = 1.0


class TopicBinding(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Where data is. ``ids`` has each of `BOUND`: None if it does not exist, empty if the brokers
    give no ids. ``identities`` are the times of creation that rebuilds have found or set in the
    layout: the backups with any of them are of these events.

    ``forks`` has the end offsets of ``events``, by partition, at each rebuild since the first one
    that accepted a loss. Later events extend the heads of that rebuild, which a replay from another
    backup may not reach.
    """

    prefix: str
    cluster: str
    ids: dict[str, str | None]
    identities: tuple[int, ...] = ()
    forks: tuple[tuple[int, ...], ...] = ()

    @property
    def is_rebuilding(self) -> bool:
        """Whether a rebuild has deleted the tables, and not finished."""
        return _REBUILDING in self.ids.values()

    def rebuilding(self) -> TopicBinding:
        """The binding for that time."""
        return msgspec.structs.replace(self, ids=self.ids | dict.fromkeys(TABLES, _REBUILDING))


def open_layout(
    admin: AdminClient,
    config: Config,
    existing: dict[str, int],
    here: TopicBinding,
    records: list[Message],
    first_format: int,
) -> int:
    """The number of partitions over which agents are spread. Writes the layout of new topics, with
    ``first_format``, and binds those of earlier releases. ``existing`` has the number of partitions
    of each topic, and ``records`` are those of the layout.

    Raises :class:`TopicsReplaced`, and what :func:`recorded_partitions` does.
    """
    records = records or _first_layout(admin, config, existing, here, first_format)
    partitions = recorded_partitions(config, existing, records)
    _compare(config, records, here)
    ids = {config.topic(name): each for name, each in here.ids.items()}
    if not _is_bound(records, here) and guard_of(config).ids != ids:
        _bind_inspected(config, partitions, records[0], here)
    guard_topics(config, ids)
    guard_of(config).was_rebuilt = bool(identities_in(records))
    guard_of(config).lossy_rebuilds = len(_forks_in(records))
    guard_of(config).restored_at = mark_in(records)
    note_format(config, writable_format(records))
    return partitions


def check_not_deleted(
    admin: AdminClient, config: Config, existing: dict[str, int], here: TopicBinding
) -> None:
    """Raise :class:`TopicsReplaced` if a missing topic had data, and so must not be created."""
    if config.topic("layout") in existing:
        _compare(config, read_layout(config), here)
    elif here.ids["layout"] is None and _has_records(admin, config, existing):
        raise _without_layout(config)


def accept(config: Config, existing: dict[str, int], here: TopicBinding) -> bool:
    """Bind the data to these topics after a thorough check; False if it is bound to them already.
    Raises :class:`TopicsReplaced` if its offsets do not fit them.
    """
    records = read_layout(config)
    _check_not_rebuilding(_last_binding(records) or here)
    if records:
        partitions, value = recorded_partitions(config, existing, records), records[0].value()
    else:
        partitions = config.partitions or existing[config.topic("events")]
        value = encode_layout(partitions, wall_ms())
    if records and _is_bound(records, here):
        check_positions(config, partitions)
        return False
    prefixes = {bound.prefix for bound in filter(None, map(_binding_in, records))}
    if first_data_key(records) and prefixes - {config.prefix}:
        raise TopicsReplaced(f"encrypted records cannot be read under another prefix. {RECOVER}")
    _inspect(config, partitions, is_thorough=True)
    # The format was lost with the layout, and only `headwater upgrade` may raise it.
    append_layout(config, value or b"", binding_headers(here, None if records else PREVIOUS_FORMAT))
    return True


def check_rebuildable(records: list[Message], here: TopicBinding) -> TopicBinding:
    """The binding in the layout's ``records``, with the identities and forks of all of them. Raises
    :class:`TopicsReplaced` if another topic than the tables is not the one that it names.
    """
    bound = _last_binding(records) or here
    others = {name: each for name, each in here.ids.items() if name not in TABLES}
    if cause := mismatch(bound, msgspec.structs.replace(here, ids=others)):
        raise TopicsReplaced(f"{cause}. {RECOVER}. {_ACCEPT}")
    forks = _forks_in(records)
    return msgspec.structs.replace(bound, identities=identities_in(records), forks=tuple(forks))


def _forks_in(records: list[Message]) -> set[tuple[int, ...]]:
    return {ends for each in map(_binding_in, records) if each for ends in each.forks}


def identities_in(records: list[Message]) -> tuple[int, ...]:
    """The identities in the records of the layout, oldest first; none without a rebuild."""
    return tuple(sorted({at for b in map(_binding_in, records) if b for at in b.identities}))


def check_positions(config: Config, partitions: int) -> None:
    """Raise what :class:`PositionCheck` does for any partition."""
    with _readers(config) as (committed, undecided):
        PositionCheck(committed, undecided).afresh(range(partitions))


def _first_layout(
    admin: AdminClient, config: Config, existing: dict[str, int], here: TopicBinding, number: int
) -> list[Message]:
    # Another process may have written the layout and then an event meanwhile.
    has_records = _has_records(admin, config, existing)
    if not has_records:
        partitions = config.partitions or existing[config.topic("events")]
        append_layout(config, encode_layout(partitions, wall_ms()), binding_headers(here, number))
    if records := read_layout(config):
        return records
    if has_records:
        raise _without_layout(config)
    raise Unavailable("the layout that was just written cannot be read yet; try again")


def _has_records(admin: AdminClient, config: Config, existing: Mapping[str, int]) -> bool:
    topics = [topic for topic in map(config.topic, ("events", "index")) if topic in existing]
    ends = (told_offsets(admin, each, range(existing[each]), LATEST, _ASK_S) for each in topics)
    return any(any(each.values()) for each in ends)


def _without_layout(config: Config) -> TopicsReplaced:
    return TopicsReplaced(
        f"topics {config.prefix}* have data, but no layout: {config.topic('layout')} was deleted "
        f"or created again, or the others are a copy. {RECOVER}. {_ACCEPT}"
    )


def binding_headers(here: TopicBinding, first_format: int | None = None) -> Headers:
    """The headers of a layout record that binds the data to these topics. The first record of a
    layout also names the format.
    """
    first = None if first_format is None else format_headers(first_format)
    return [*(first or ()), (BINDING_HEADER, msgspec.json.encode(here))]


def _binding_in(record: Message) -> TopicBinding | None:
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode(headers_of(record).get(BINDING_HEADER) or b"", type=TopicBinding)
    return None


def _is_bound(records: list[Message], here: TopicBinding) -> bool:
    """By the last record, since one after a binding may be from a mirror; and with ids, if the
    brokers give them now.
    """
    unmarked = (each for each in records if not (first_data_key([each]) or upgrade_in(each)))
    bound = _binding_in([*unmarked][-1])
    if bound is None or mismatch(bound, here):
        return False
    return bool(bound.ids.get("layout")) or not here.ids["layout"]


def _last_binding(records: list[Message]) -> TopicBinding | None:
    return next(filter(None, map(_binding_in, reversed(records))), None)


def _check_not_rebuilding(bound: TopicBinding) -> None:
    if bound.is_rebuilding:
        raise TopicsReplaced(
            f"a rebuild of topics {bound.prefix}* is running, or was interrupted. To recover, wait "
            "for it to end, or run `headwater rebuild` again; see docs/replay.md"
        )


def _compare(config: Config, records: list[Message], here: TopicBinding) -> None:
    if (bound := _last_binding(records)) is None:
        return
    _check_not_rebuilding(bound)
    if cause := mismatch(bound, here):
        missing = (name for name, each in here.ids.items() if each is None)
        advice = advice_for([*differing(bound.ids, here.ids), *missing])
        if advice == RECOVER:
            advice = f"{advice}. {_ACCEPT}"
        raise TopicsReplaced(f"{cause}. {advice}")


def mismatch(bound: TopicBinding, here: TopicBinding) -> str | None:
    """Why data that is ``bound`` to some topics cannot be read in those ``here``, if so."""
    replaced = differing(bound.ids, here.ids)
    has_ids = bound.ids.get("layout") and here.ids["layout"]
    has_moved = (bound.prefix, bound.cluster) != (here.prefix, here.cluster)
    if "layout" in replaced or (has_moved and not has_ids):
        return (
            f"topics {here.prefix}* are a copy of {bound.prefix}* in cluster {bound.cluster}, as a "
            "mirror makes it. Headwater's records refer to each other by offset, so agents would "
            "lose changes here"
        )
    missing = [name for name, each in here.ids.items() if each is None]
    for names, what in ((replaced, "deleted and created again"), (missing, "deleted")):
        if names:
            listed = ", ".join(here.prefix + name for name in names)
            return f"{listed}: {what}, but the other topics still refer to the former records"
    return None


def _bind_inspected(config: Config, partitions: int, layout: Message, here: TopicBinding) -> None:
    timeout = min(config.read_timeout, INSPECTION_TIMEOUT)
    try:
        _inspect(config.with_(read_timeout=timeout), partitions, is_thorough=False)
        append_layout(config, layout.value() or b"", binding_headers(here), timeout)
    except TopicsReplaced:
        raise
    except HeadwaterError as error:
        # A partition may be offline, or closed to this role. Readers check positions anyway.
        log.debug("topics %s* stay unbound: %s", config.prefix, error)


@contextmanager
def _readers(config: Config) -> Iterator[tuple[ReaderPool, ReaderPool]]:
    guard = TopicGuard(config, {})
    with (
        closing(ReaderPool(config, clients.SCANS_TO_THE_END, guard)) as committed,
        closing(ReaderPool(config, clients.UNDECIDED, guard)) as undecided,
    ):
        yield committed, undecided


def _inspect(config: Config, partitions: int, *, is_thorough: bool) -> None:
    """Raise if the data shows that its offsets are not those at which it was written. A thorough
    check reads all of it, and also refuses what a damaged record could cause.
    """
    with _readers(config) as (committed, undecided):
        check = PositionCheck(committed, undecided)
        for partition in range(partitions):
            offsets = None if is_thorough else _INSPECTED
            if topic := lacks_markers(committed, undecided, partition, offsets):
                check.guard.refuse(
                    f"{topic}[{partition}] has transactions without their markers: it is a copy "
                    "with other offsets, as a mirror makes it, so agents would lose changes here"
                )
            check(partition)
            end = _snapshots_end(committed, partition)
            check.require("snapshots", partition, end if is_thorough else min(end, 1))
            if is_thorough and not _has_beginning(committed, partition):
                check.guard.refuse(
                    f"{config.topic('index')}[{partition}] is empty, and {config.topic('events')} "
                    "lacks the first records of its agents, so no compactor can build the index",
                    REBUILD,
                )


def _snapshots_end(readers: ReaderPool, partition: int) -> int:
    """The offset after the snapshots that the newest index entries list."""
    index, reached = readers.topic("index"), 0
    first, end = index.range(partition)
    for message in index.scan(partition, max(first, end - _INSPECTED), end):
        if (value := message.value()) and not (message.key() or b"!").startswith(b"!"):
            with suppress(UndecodableRecord):
                reached = max([reached, *(p.offset + 1 for p in decode_entry(value).snapshots)])
    return reached


def _has_beginning(readers: ReaderPool, partition: int) -> bool:
    """Whether there is a position, or else each agent's first record."""
    if last_position(readers.topic("index"), partition) is not None:
        return True
    events, has_first = readers.topic("events"), dict[str, bool]()
    if events.range(partition)[0]:
        return False
    for message in events.scan(partition):
        with suppress(UndecodableRecord):
            change = parse(message.key(), message.value())
            admission = admit(genesis(change.agent_id), change)
            if admission is not Admission.BARRIER and not has_first.get(change.agent_id):
                has_first[change.agent_id] = admission is Admission.ADMITTED
    return all(has_first.values())
