"""The roles of processes, and what each needs of the brokers: topics, groups, transactional ids.

An administrator grants it by `headwater topics plan`. The simulator checks that no process uses
more, and a test runs every role on a broker that allows nothing else.

Notes:
- A refused write raises ``AuthenticationFailed`` without waiting for a timeout. If a right is
  revoked while a change is being retried, the change may be in the log despite the error.
- For a login that may write nothing, brokers log a denied ``IdempotentWrite`` for each idle
  producer. Reading and waiting for a result still work. The console creates no producers.
- A ``caller`` can use ``start``, ``send``, ``call``, ``wake``, ``stop_turn``, ``result``, labels
  and all reads, and can open or delete an agent that has no owner. Its ``cancel`` of a running
  agent raises, but the compactor still completes the cancellation. With custom code, it can fence
  owners, and forge routes and heartbeats. It cannot report or clear failures.
- Every role but ``reader``, ``caller``, ``backup`` and ``insights`` can write to ``audit``. A
  record names the user's local login and, with PLAIN or SCRAM, the configured principal. A caller's
  actions appear only in the agent's own log.
- ``doctor`` warns about overlapping prefixes when it runs with the shorter one. To keep both, deny
  that tenant's principals access to the longer one::

    kafka-acls.sh --bootstrap-server kafka:9093 --add --deny-principal User:acme-caller
        --operation All --resource-pattern-type prefixed
        --topic acme.eu. --group acme.eu. --transactional-id acme.eu.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from confluent_kafka import KafkaError, KafkaException, TopicCollection

from headwater.config import Config
from headwater.kafka import clients
from headwater.kafka.errors import mapped
from headwater.kafka.groups.coordinator import describe_group
from headwater.kafka.topics.setup import (
    ALL,
    AUDIT,
    CHECKPOINTS,
    COMMANDS,
    COMMITS,
    DEAD_LETTERS,
    ESCALATIONS,
    EVENTS,
    FLEET,
    HEARTBEATS,
    INDEX,
    LAYOUT,
    METRICS,
    OPERATIONS,
    OUTCOMES,
    RECOVERY,
    REPLIES,
    ROUTES,
    SAMPLES,
    SNAPSHOTS,
    SOURCES,
    TopicSpec,
    key_topics,
)

TOPIC, GROUP, TRANSACTIONAL_ID = "topic", "group", "transactional-id"
"""The kinds of resources, as Kafka's tools name them."""

_SOURCE_GROUPS, _STATES_GROUPS, _FEED_GROUPS = "source.", "states.", "feed."


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessRight:
    """Operations on resources of one kind: on those with these ``names`` or, if it is ``prefixed``,
    on all whose names begin so.
    """

    resource: str
    names: tuple[str, ...]
    operations: tuple[str, ...]
    prefixed: bool = False

    def covers(self, name: str) -> bool:
        """Whether it is about the resource of this name."""
        return name.startswith(self.names) if self.prefixed else name in self.names


@dataclass(frozen=True, slots=True, kw_only=True)
class Role:
    """What processes of one kind do with Headwater's topics.

    They ``prune`` topics by deleting their oldest records, are members of the consumer group
    ``group``, and write in transactions whose ids begin with ``transactions``. With ``derives``
    they also read the topics from which states derive. With ``fences`` they claim agents, for which
    they may have to abort a client's transaction. With ``hosts`` they read the sources of kinds.
    With ``sends`` they run an application's transactions, which may write to its topics.
    With ``streams`` they may call ``hw.states``, and with ``feeds`` they keep the topics of feeds.
    With ``read_only`` they write nothing, not even the layout or heartbeats.
    """

    name: str
    about: str
    reads: tuple[TopicSpec, ...]
    writes: tuple[TopicSpec, ...]
    prunes: tuple[TopicSpec, ...] = ()
    group: str = ""
    transactions: str = ""
    derives: bool = False
    fences: bool = False
    hosts: bool = False
    sends: bool = False
    streams: bool = False
    feeds: bool = False
    read_only: bool = False

    def group_id(self, config: Config) -> str:
        """The consumer group that shares the work among the processes of this role."""
        return config.prefix + self.group

    def transactional_id(self, config: Config, partition: int | None = None) -> str:
        """The transactional id of the writer, or of the one of a partition."""
        number = "" if partition is None else f"-{partition}"
        return f"{config.prefix}{self.transactions}{number}"

    def rights(
        self,
        config: Config,
        sources: Iterable[str] = (),
        intake: Iterable[str] = (),
        outputs: Iterable[str] = (),
        feeds: Sequence[str] = (),
    ) -> list[AccessRight]:
        """All rights that the role needs. ``sources`` are topics from which states derive,
        ``intake`` the topics of kinds' sources, ``outputs`` those of ``tx.send``, and ``feeds``
        those of ``headwater feed``.
        """
        keys = key_topics(config)
        read = [*_names(config, self.reads + keys), *(sources if self.derives else ())]
        read += intake if self.hosts else ()
        rights = [
            _right(TOPIC, [config.prefix], "Describe", "DescribeConfigs", prefixed=True),
            _right(GROUP, [config.prefix], "Describe", prefixed=True),
            _right(TOPIC, [config.topic(LAYOUT.name), *read], "Read"),
        ]
        if not self.read_only:  # the first process of all writes the layout
            written = _names(config, (LAYOUT, HEARTBEATS, *self.writes))
            written += outputs if self.sends else ()
            rights.append(_right(TOPIC, written, "Write"))
        if keys and self is OPERATOR:  # who can overwrite a data key can destroy everything
            rights.append(_right(TOPIC, _names(config, keys), "Write"))
        if self.prunes:
            rights.append(_right(TOPIC, _names(config, self.prunes), "Delete"))
        if self.group:
            rights.append(_right(GROUP, [self.group_id(config)], "Read"))
        if self.hosts:
            rights.append(_right(GROUP, [config.prefix + _SOURCE_GROUPS], "Read", prefixed=True))
        if self.streams:
            rights.append(_right(GROUP, [states_group(config, "")], "Read", prefixed=True))
        if self.feeds:
            rights.append(_right(GROUP, [feed_group(config, "")], "Read", prefixed=True))
        # The checks for a stopped feed ask whether its topic exists.
        if named := [topic for topic in feeds if not topic.startswith(config.prefix)]:
            rights.append(_right(TOPIC, named, "Describe"))
        if self.feeds and feeds:
            rights.append(_right(TOPIC, feeds, "Read", "Write", "DescribeConfigs"))
        for role in (self, CLIENT) if self.fences else (self,):
            if role.transactions:
                name = role.transactional_id(config)
                rights.append(_right(TRANSACTIONAL_ID, [name], "Write", prefixed=True))
        return rights


def source_group(config: Config, kind: str, topic: str) -> str:
    """The consumer group of the nodes that read a topic for a kind."""
    return f"{config.prefix}{_SOURCE_GROUPS}{kind}.{topic}"


def states_group(config: Config, name: str) -> str:
    """The consumer group of the programs that call ``hw.states`` with this name."""
    return f"{config.prefix}{_STATES_GROUPS}{name}"


def feed_group(config: Config, topic: str) -> str:
    """The consumer group of the feed that writes a topic. Its transactional ids begin so too."""
    return f"{config.prefix}{_FEED_GROUPS}{topic}"


def _names(config: Config, specs: Iterable[TopicSpec]) -> list[str]:
    return [config.topic(spec.name) for spec in specs]


def _right(
    resource: str, names: Iterable[str], *operations: str, prefixed: bool = False
) -> AccessRight:
    unique = tuple(dict.fromkeys(names))
    return AccessRight(resource=resource, names=unique, operations=operations, prefixed=prefixed)


_STATES = (EVENTS, SNAPSHOTS, INDEX, CHECKPOINTS)
"""What recoveries read."""
_CLIENT_READS = (*_STATES, HEARTBEATS, ROUTES, REPLIES, DEAD_LETTERS)
"""A repair asks nodes for their copies, and a replaced version is read from dead letters."""
_CLIENT_WRITES = (EVENTS, AUDIT, COMMANDS, DEAD_LETTERS, OPERATIONS, ROUTES)
"""Commands ask nodes to release agents, and a repair sets events aside as dead letters. Starts and
labels are routes.
"""

CLIENT = Role(
    name="client",
    about="programs that open agents with headwater.connect()",
    # They report failures, and clear them.
    reads=(*_CLIENT_READS, RECOVERY),
    writes=(*_CLIENT_WRITES, RECOVERY),
    transactions="client",
    derives=True,
    sends=True,
    streams=True,
)
NODE = Role(
    name="node",
    about="headwater node run",
    reads=(*CLIENT.reads, COMMANDS),
    writes=(*CLIENT.writes, REPLIES),
    transactions=CLIENT.transactions,
    derives=True,
    hosts=True,
    sends=True,
    streams=True,
)
COMPACTOR = Role(
    name="compactor",
    about="headwater compact, skip-record",
    # It completes starts, reports and deletions as a client does.
    reads=(*_CLIENT_READS, OUTCOMES),
    writes=(*_CLIENT_WRITES, SNAPSHOTS, INDEX, CHECKPOINTS, COMMITS),
    group="compactor",
    transactions="compactor",
    fences=True,
)
DETECTOR = Role(
    name="detector",
    about="headwater detect",
    reads=(*_STATES, HEARTBEATS, RECOVERY, ROUTES, METRICS, REPLIES, OPERATIONS),
    writes=(RECOVERY, AUDIT, COMMANDS),
    group="detectors",
)
STRATEGIES = Role(
    name="strategies",
    about="headwater heal",
    reads=(*CLIENT.reads, OUTCOMES, ESCALATIONS, COMMANDS, METRICS),
    writes=(*CLIENT.writes, OUTCOMES, ESCALATIONS),
    group="strategies",
    transactions=CLIENT.transactions,
    derives=True,
)
RETENTION = Role(
    name="retention",
    about="headwater retain, prune",
    # It reports a backup that has stopped, deletes expired agents as a client does, and removes
    # what erased ones have left in any topic.
    reads=(*CLIENT.reads, AUDIT, OUTCOMES, ESCALATIONS),
    writes=(*CLIENT.writes, *_STATES, ROUTES, OUTCOMES, ESCALATIONS),
    prunes=(EVENTS, DEAD_LETTERS, AUDIT),
    transactions="retention",
    fences=True,
)
BACKUP = Role(
    name="backup",
    about="headwater backup",
    reads=(*_STATES, ROUTES),
    writes=(CHECKPOINTS,),
    group="backup",
)
INSIGHTS = Role(
    name="insights",
    about="headwater insights",
    reads=(HEARTBEATS, OUTCOMES, COMMITS, SAMPLES, SOURCES),
    writes=(SAMPLES, SOURCES, METRICS),
    group="insights",
)
FEED = Role(
    name="feed",
    about="headwater feed",
    reads=_STATES,
    writes=(),
    transactions=_FEED_GROUPS,
    feeds=True,
)
OPERATOR = Role(
    name="operator",
    about="a person with the other commands",
    reads=(*ALL, *FLEET),
    writes=(*CLIENT.writes, ESCALATIONS),
    transactions=CLIENT.transactions,
    derives=True,
    streams=True,
)
READER = Role(
    name="reader",
    about="headwater console, and commands and programs that only read",
    reads=OPERATOR.reads,
    writes=(),
    streams=True,
    read_only=True,
)
CALLER = Role(
    name="caller",
    about="programs that start agents, send to them and read them, and command no node",
    reads=(*_STATES, HEARTBEATS, ROUTES, DEAD_LETTERS),
    writes=(EVENTS, OPERATIONS, ROUTES),
    transactions=CLIENT.transactions,
    sends=True,
)
ROLES = {
    role.name: role
    for role in (
        *(CLIENT, NODE, COMPACTOR, DETECTOR, STRATEGIES),
        *(RETENTION, BACKUP, INSIGHTS, FEED, OPERATOR, READER, CALLER),
    )
}
"""All roles, by name."""


def missing_rights(config: Config, role: Role, sources: Iterable[str] = ()) -> list[AccessRight]:
    """The rights that a role needs and the credentials of ``config`` do not have. Leaves out topics
    that do not exist yet.
    """
    rights = role.rights(config, sources)
    held = _held(config, role, rights)
    missing = []
    for right in rights:
        for operation in right.operations:
            lacking = tuple(
                name
                for name, operations in held[right.resource].items()
                if right.covers(name) and operation not in operations
            )
            if lacking:
                names = right.names if right.prefixed else lacking
                missing.append(replace(right, names=names, operations=(operation,)))
    return missing


def _held(
    config: Config, role: Role, rights: Sequence[AccessRight]
) -> dict[str, dict[str, frozenset[str]]]:
    """The allowed operations on each resource, by kind and name."""
    named = [name for r in rights if r.resource == TOPIC and not r.prefixed for name in r.names]
    held = {TOPIC: topic_operations(config, [*_names(config, (*ALL, *FLEET)), *named])}
    with mapped("asking for access rights"):
        held[GROUP] = _group_operations(config, role.group_id(config)) if role.group else {}
    # Kafka has no other way to ask. No writer uses these ids, so none is fenced.
    ids = [f"{name}-doctor" for r in rights if r.resource == TRANSACTIONAL_ID for name in r.names]
    held[TRANSACTIONAL_ID] = {name: _transactional(config, name) for name in ids}
    return held


def topic_operations(config: Config, names: Sequence[str]) -> dict[str, frozenset[str]]:
    """What this login may do with each of these topics that exists."""
    client, timeout_s = clients.admin(config), config.read_timeout.total_seconds()
    topics = TopicCollection(list(dict.fromkeys(names)))
    with mapped("asking for access rights"):
        asked = client.describe_topics(
            topics, include_authorized_operations=True, request_timeout=timeout_s
        )
        return _operations({name: each.result for name, each in asked.items()})


_DENIED = (KafkaError.TOPIC_AUTHORIZATION_FAILED, KafkaError.GROUP_AUTHORIZATION_FAILED)
_ABSENT = (KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError.GROUP_ID_NOT_FOUND)


def _operations(described: Mapping[str, Callable[[], Any]]) -> dict[str, frozenset[str]]:
    found = {}
    for name, describe in described.items():
        try:
            operations = describe().authorized_operations
        except KafkaException as error:
            code = error.args[0].code()
            if code in _DENIED:
                found[name] = frozenset[str]()
            elif code not in _ABSENT:
                raise
        else:
            # DESCRIBE_CONFIGS is DescribeConfigs for Kafka's tools.
            found[name] = frozenset(each.name.title().replace("_", "") for each in operations or ())
    return found


def _group_operations(config: Config, group: str) -> dict[str, frozenset[str]]:
    timeout_s = config.read_timeout.total_seconds()
    ask = partial(describe_group, config, group, timeout_s, include_authorized_operations=True)
    return _operations({group: ask})


def _transactional(config: Config, name: str) -> frozenset[str]:
    producer = clients.producer(config, transactional_id=name)
    with mapped("asking for access rights"):
        try:
            producer.init_transactions(config.read_timeout.total_seconds())
        except KafkaException as error:
            if error.args[0].code() != KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED:
                raise
            return frozenset()
    return frozenset({"Write"})
