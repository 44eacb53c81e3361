"""The two new tables, and the checks that the brokers will take them, before any is deleted."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from confluent_kafka.admin import NewTopic

from headwater.config import Config
from headwater.errors import AuthenticationFailed, ConfigError
from headwater.kafka import clients
from headwater.kafka.topics import setup
from headwater.kafka.topics.acls import topic_operations
from headwater.kafka.topics.settings import TopicSetting, need_of, negotiate
from headwater.kafka.topics.specs import TopicSpec
from headwater.upgrade.topic_set import TopicSet, TopicShape

_SIZE, _IN_SYNC = "max.message.bytes", "min.insync.replicas"
_BATCH_BYTES = 1_000_000
"""The default of a producer's ``batch.size``."""
_OVERHEAD_BYTES = 512
"""What a batch, headers and encryption add to a record."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NewTable:
    """A table keeps its settings. One that an administrator has just created ``is_kept``."""

    name: str
    partitions: int
    replication: int
    settings: list[TopicSetting]
    exists: bool
    is_kept: bool = False

    def shape(self, config: Config, suffix: str = "") -> TopicShape:
        """With the settings that the brokers accept for a topic of this name and ``suffix``. Like a
        first connect, it leaves out optional ones. Raises :class:`ConfigError`.
        """

        def ask(settings: list[TopicSetting]) -> str | None:
            name, values = config.topic(self.name + suffix), {e.key: e.value for e in settings}
            topic = NewTopic(name, self.partitions, self.replication, config=values)
            return setup.refusal_of(config, topic)

        talk = negotiate(self.settings, ask(self.settings))
        try:
            proposal = next(talk)
            while True:
                proposal = talk.send(ask(proposal))
        except StopIteration as end:
            agreed: list[TopicSetting] = end.value
        if refusal := ask(agreed):
            raise ConfigError(f"the brokers refuse a new {config.topic(self.name)}: {refusal}")
        values, ranges = {each.key: each.value for each in agreed}, [(0, 0)] * self.partitions
        return TopicShape(replication=self.replication, settings=values, ranges=ranges)


def new_tables(there: TopicSet, partitions: int) -> list[NewTable]:
    """In the order of their creation: a missing one first, and the one with the states last."""
    tables = (_new_table(there, spec, partitions) for spec in (setup.INDEX, setup.SNAPSHOTS))
    return sorted(tables, key=lambda each: each.exists)


def _new_table(there: TopicSet, spec: TopicSpec, partitions: int) -> NewTable:
    config, name = there.config, spec.name
    replication = config.replication or there.shape("events").replication
    usual = setup.settings_of(config, spec, replication)
    shape = there.shape(name) if name in there.existing() else None
    table = NewTable(
        name=name,
        partitions=partitions,
        replication=replication,
        settings=usual,
        exists=shape is not None,
    )
    is_compacted = shape is not None and shape.settings.get("cleanup.policy") == "compact"
    if shape is None or not is_compacted or len(shape.ranges) < partitions:
        return table
    known = {(each.key, each.value): each for each in usual}
    own = [
        known.get((key, value)) or TopicSetting(key=key, value=value, need=need_of(key))
        for key, value in shape.settings.items()
    ]
    return replace(
        table,
        partitions=len(shape.ranges),
        replication=shape.replication,
        settings=own,
        is_kept=not any(end for _, end in shape.ranges),
    )


def check_limits(
    there: TopicSet, tables: list[NewTable], sizes: Mapping[str, int], warn: Callable[[str], None]
) -> Config:
    """Raise :class:`ConfigError` unless the brokers take the tables, and by topic a record of the
    size in ``sizes``. Returns the settings to write with. Changes nothing.
    """
    config = there.config
    try:
        check_rights(config, tables, sizes)
        settings = {n: _effective(config, n) for n in sizes.keys() & there.existing().keys()}
        settings |= {each.name: _tried(config, each, warn) for each in tables}
        limits = {name: int(each[_SIZE]) for name, each in settings.items() if _SIZE in each}
        for name, limit_bytes in limits.items():
            if (size_bytes := sizes[name] + _OVERHEAD_BYTES) > limit_bytes:
                raise ConfigError(
                    f"{config.topic(name)} has {_SIZE}={limit_bytes}, but has to take records of "
                    f"{size_bytes} bytes; raise that limit"
                )
    except ConfigError as error:
        raise type(error)(f"{error}. No table was deleted") from error
    # Compression can enlarge a batch a little.
    batch_bytes = min([_BATCH_BYTES, *(each * 31 // 32 for each in limits.values())])
    return config.with_(kafka={**config.kafka, "batch.size": batch_bytes})


def check_rights(config: Config, tables: list[NewTable], written: Mapping[str, int]) -> None:
    """Brokers report rights only for topics that exist, and some report none."""
    needed = {name: {"Write"} for name in written} | {"layout": {"Write", "Delete"}}
    for each in tables:
        needed[each.name] = {"Read", "Write"}
        if each.exists and not each.is_kept:
            needed[each.name].add("Delete")
    held = topic_operations(config, [config.topic(name) for name in needed])
    for name, operations in needed.items():
        if lacking := sorted(operations - (held.get(config.topic(name)) or operations)):
            raise AuthenticationFailed(
                f"this login lacks the right to {' and '.join(lacking)} topic "
                f"{config.topic(name)}; log in as a Kafka administrator"
            )


def _tried(config: Config, table: NewTable, warn: Callable[[str], None]) -> dict[str, str]:
    """The settings that the table will have, with the inherited ones."""
    topic, wanted = config.topic(table.name), {each.key: each.value for each in table.settings}
    brokers = len(clients.metadata(clients.admin(config), config).brokers)
    own = wanted if table.is_kept else table.shape(config).settings
    if table.exists and not table.is_kept:
        try:  # "already exists" is the answer before any policy
            own = table.shape(config, "-trial").settings
        except AuthenticationFailed:
            warn(
                f"the settings of {topic} are not tried, without the right to create {topic}-trial"
            )
            if table.replication > brokers:
                raise ConfigError(f"{topic} needs {table.replication} brokers to run") from None
    if left_out := sorted(wanted.keys() - own.keys()):
        warn(f"the brokers refuse these settings, which {topic} will lack: {', '.join(left_out)}")
    settings = _effective(config, "layout", only_defaults=True) | own
    if int(settings.get(_IN_SYNC, 1)) > (replicas := min(table.replication, brokers)):
        raise ConfigError(
            f"{topic} has {_IN_SYNC}={settings[_IN_SYNC]}, but only {replicas} of its replicas can "
            "be in sync; start the missing brokers, or lower that setting"
        )
    return settings


def _effective(config: Config, name: str, *, only_defaults: bool = False) -> dict[str, str]:
    """A topic's settings, or what they would be if it had none of its own."""
    found: dict[str, str] = {}
    for key, entry in setup.described_settings(config, name).items():
        values = [entry, *entry.synonyms.values()]
        usable = (each for each in values if not (only_defaults and setup.is_own(each)))
        if (value := next((each.value for each in usable), None)) is not None:
            found[key] = value
    return found
