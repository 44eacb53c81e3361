"""Headwater's topics: how they are made, and the check at connect."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import NoReturn

from confluent_kafka import KafkaError, KafkaException, Message
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ClusterMetadata,
    ConfigEntry,
    ConfigResource,
    ConfigSource,
    NewTopic,
    ResourceType,
)

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.threads import pause
from headwater.config import Config
from headwater.errors import (
    AuthenticationFailed,
    ConfigError,
    RetryableError,
    TopicMismatch,
    TopicsReplaced,
    Unavailable,
)
from headwater.kafka import clients
from headwater.kafka.errors import mapped, to_headwater
from headwater.kafka.topics import binding
from headwater.kafka.topics.guard import RECOVER
from headwater.kafka.topics.identity import ask_ids, told_ids
from headwater.kafka.topics.layout import check_format, layout_reader, read_layout
from headwater.kafka.topics.settings import (
    FLUSH,
    MIN_IN_SYNC,
    SYNC,
    Need,
    Negotiation,
    TopicSetting,
    is_unsynced,
    need_of,
    negotiate,
    override,
    overrides_for,
)
from headwater.kafka.topics.settings_cache import unchecked
from headwater.kafka.topics.specs import (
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
    KEYS,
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
)
from headwater.wire import FORMAT

__all__ = [
    "ALL",
    "AUDIT",
    "CHECKPOINTS",
    "COMMANDS",
    "COMMITS",
    "DEAD_LETTERS",
    "DEFAULT_PARTITIONS",
    "ESCALATIONS",
    "EVENTS",
    "FLEET",
    "HEARTBEATS",
    "INDEX",
    "KEYS",
    "LAYOUT",
    "METRICS",
    "OPERATIONS",
    "OUTCOMES",
    "RECOVERY",
    "REPLIES",
    "ROUTES",
    "SAMPLES",
    "SNAPSHOTS",
    "SOURCES",
    "TopicProblem",
    "TopicSpec",
    "TopicsMissing",
    "accept_topics",
    "check_not_deleted",
    "check_topics",
    "connect_fleet",
    "connect_topics",
    "correct_settings",
    "create",
    "create_missing",
    "described_settings",
    "fetch_topic_settings",
    "find_problems",
    "find_unsynced",
    "is_own",
    "key_topics",
    "new_topics",
    "partition_counts",
    "present_binding",
    "refusal_of",
    "replicas",
    "settings_of",
    "sync_topics",
    "takes_old_timestamps",
]

log = logging.getLogger("headwater.topics")


DEFAULT_PARTITIONS = 12
_ASK_S = 3.0
_THROTTLED_S = 0.5
_LAGGING_S = 1.0
# The client declares the member, and returns its number.
_OWN = (ConfigSource.DYNAMIC_TOPIC_CONFIG, ConfigSource.DYNAMIC_TOPIC_CONFIG.value)
_REFUSALS = (KafkaError.POLICY_VIOLATION, KafkaError.INVALID_CONFIG, KafkaError.INVALID_REQUEST)
_TIMESTAMP_LIMITS = ("message.timestamp.before.max.ms", "message.timestamp.difference.max.ms")
_LARGEST_BATCH = "1000012"
"""A producer's 1,000,000 bytes and the log's header."""


class TopicsMissing(TopicMismatch):
    """Topics do not exist, and may not be created. ``existing`` names those that the cluster had at
    that moment: a second look could find the others, if another process is creating them.
    """

    def __init__(self, message: str, existing: frozenset[str] = frozenset()) -> None:
        super().__init__(message)
        self.existing = existing

    def has_any(self, config: Config, specs: Iterable[TopicSpec]) -> bool:
        """Whether the cluster had one of these topics."""
        return any(config.topic(spec.name) in self.existing for spec in specs)


def key_topics(config: Config) -> tuple[TopicSpec, ...]:
    """The topics that only encrypted installations have."""
    return () if config.encryption_key is None else (KEYS,)


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicProblem:
    """A topic that is not as it must be: it has the wrong value of a ``setting``, or, if that is
    None, too few partitions. ``needed`` is the right value or number. ``found`` is None if the
    brokers do not report it, and ``inherited`` if it is their default.
    """

    topic: str
    setting: str | None
    found: str | None
    needed: str
    need: Need = Need.REQUIRED
    inherited: bool = False

    @property
    def summary(self) -> str:
        """The problem without its topic."""
        if self.setting is None:
            return f"has {self.found} partitions and needs {self.needed}"
        verb = "needs" if self.need >= Need.SAFEGUARD else "should have"
        if self.found is None:
            return f"does not report {self.setting} and {verb} {self.needed}"
        return f"has {self.setting}={self.found} and {verb} {self.needed}"

    def __str__(self) -> str:
        return f"topic {self.topic} {self.summary}"


def connect_topics(config: Config, *, first_format: int = FORMAT) -> int:
    """Make the topics that are missing (if ``config.create_topics``) and check them all. A new
    cluster gets ``first_format``.

    Returns the number of partitions over which agents are spread. Raises
    :class:`TopicMismatch` for a topic that is missing or not as it must be, and
    :class:`TopicsReplaced` for one that the data was not written in.
    """
    return _connect(config, ALL, first_format)


def connect_fleet(config: Config) -> int:
    """:func:`connect_topics`, and the topics of the fleet as well."""
    return _connect(config, ALL + FLEET)


def _connect(config: Config, specs: tuple[TopicSpec, ...], first_format: int = FORMAT) -> int:
    admin, specs = clients.admin(config), specs + key_topics(config)
    with layout_reader(config) as read:
        cluster = create_missing(admin, config, specs)
        partitions = _open_layout(admin, config, cluster, read, first_format)
    with unchecked(config, specs) as due:
        if due:
            check_topics(admin, config, cluster, partitions, due)
    if config.encryption_key is not None:
        from headwater.kafka.encryption.data_keys import connect_keys

        connect_keys(config)
    return partitions


def _open_layout(
    admin: AdminClient,
    config: Config,
    cluster: ClusterMetadata,
    read: Callable[[], list[Message]],
    first_format: int = FORMAT,
) -> int:
    here = _binding_here(admin, config, cluster, must_exist=True)
    return binding.open_layout(admin, config, _count(cluster, config), here, read(), first_format)


def _binding_here(
    admin: AdminClient, config: Config, cluster: ClusterMetadata, *, must_exist: bool
) -> binding.TopicBinding:
    def ask() -> dict[str, str | None]:
        ids = told_ids(ask_ids(admin, config, map(config.topic, binding.BOUND)))
        if must_exist and None in ids.values():
            _raise_for_lagging_broker(config)
        return {name: ids[config.topic(name)] for name in binding.BOUND}

    ids = _insist(admin, config, ask)
    return binding.TopicBinding(prefix=config.prefix, cluster=str(cluster.cluster_id), ids=ids)


def _raise_for_lagging_broker(config: Config) -> NoReturn:
    """Brokers hear of new topics at different times. Pauses first, since `_insist` does not."""
    pause(0.02)
    raise Unavailable(f"a broker does not know all topics {config.prefix}*; try again")


def present_binding(config: Config, *, must_exist: bool = False) -> binding.TopicBinding:
    """The topics as they are now, whatever the layout says."""
    admin = clients.admin(config)
    return _binding_here(admin, config, clients.metadata(admin, config), must_exist=must_exist)


def check_not_deleted(admin: AdminClient, config: Config, cluster: ClusterMetadata) -> None:
    """Raise :class:`TopicsReplaced` if a topic is missing that others still refer to."""
    if not any(config.topic(name) in cluster.topics for name in binding.BOUND):
        return

    def check() -> None:
        here = _binding_here(admin, config, cluster, must_exist=False)
        binding.check_not_deleted(admin, config, _count(cluster, config), here)

    try:
        check()
    except TopicsReplaced:
        pause(_LAGGING_S)  # a broker may not have heard of new topics yet
        check()


def accept_topics(config: Config) -> bool:
    """Bind the data to the topics as they are now, see :func:`binding.accept`. Creates missing
    ones first.
    """
    admin = clients.admin(config)
    cluster = clients.metadata(admin, config)
    existing = _count(cluster, config)
    if (count := existing.get(config.topic(EVENTS.name))) is None:
        raise TopicsReplaced(f"{config.topic(EVENTS.name)} does not exist. {RECOVER}")
    check_format(config, existing)
    if missing := [spec for spec in ALL if config.topic(spec.name) not in existing]:
        cluster.topics |= _create(admin, config.with_(partitions=count), missing).topics
    here = _binding_here(admin, config, cluster, must_exist=True)
    return binding.accept(config, _count(cluster, config), here)


def create(config: Config, specs: list[TopicSpec]) -> None:
    """Create topics, even if others still refer to former ones of these names."""
    if specs:
        _create(clients.admin(config), config, specs)


def refusal_of(config: Config, topic: NewTopic) -> str | None:
    """Why the brokers would refuse a topic's settings. Creates nothing, and raises other errors.
    For a topic that exists, they check only the right to create it.
    """
    admin = clients.admin(config)
    refusals = _insist(admin, config, lambda: _request_topics(admin, [topic], trial=True))
    return refusals.get(topic.topic)


def described_settings(config: Config, name: str) -> dict[str, ConfigEntry]:
    """All settings of a topic, also the ones that it inherits from the brokers."""
    return fetch_topic_settings(clients.admin(config), config, [config.topic(name)])[0]


def is_own(setting: ConfigEntry) -> bool:
    """Whether a topic has a setting of its own, and does not inherit it."""
    return setting.source in _OWN


def takes_old_timestamps(config: Config, name: str) -> bool:
    """Whether a topic is known to accept records of any age."""
    found = described_settings(config, name)
    limits = [int(found[key].value or 0) for key in _TIMESTAMP_LIMITS if key in found]
    return min(limits, default=0) > wall_ms()


def create_missing(
    admin: AdminClient, config: Config, specs: tuple[TopicSpec, ...]
) -> ClusterMetadata:
    """Make those of the topics that are missing, if that is allowed; the cluster afterwards."""
    cluster = clients.metadata(admin, config)
    missing = [spec for spec in specs if config.topic(spec.name) not in cluster.topics]
    if missing:
        check_format(config, _count(cluster, config))
    if any(spec.name in binding.BOUND for spec in missing):
        check_not_deleted(admin, config, cluster)
    if missing == [KEYS] and not config.create_topics:
        raise TopicMismatch(
            f"encryption_key is set, but {config.topic('keys')} does not exist: encryption is not "
            "on yet, or that topic was deleted; see docs/security.md#encryption"
        )
    if missing and not config.create_topics:
        names = ", ".join(config.topic(spec.name) for spec in missing)
        raise TopicsMissing(
            f"missing topics: {names}; make them with `headwater doctor --fix`, allow it with "
            "HEADWATER_CREATE_TOPICS=true, or give an administrator `headwater topics plan`",
            frozenset(cluster.topics),
        )
    if missing:
        # Not asked again: another broker may not know the new topics yet.
        cluster.topics |= _create(admin, config, missing).topics
    return cluster


def check_topics(
    admin: AdminClient,
    config: Config,
    cluster: ClusterMetadata,
    partitions: int,
    specs: tuple[TopicSpec, ...],
) -> None:
    """Raise :class:`TopicMismatch` for what topics require and lack; log missing safeguards."""
    problems = _problems(admin, config, cluster, partitions, specs)
    if listed := "; ".join(str(each) for each in problems if each.need is Need.REQUIRED):
        raise TopicMismatch(f"{listed}; `headwater doctor` prints the commands that correct this")
    if unsynced := [each.topic for each in problems if each.need is Need.DURABILITY]:
        raise TopicMismatch(
            "a power cut can lose acknowledged changes, since these topics need only one in-sync "
            f"replica and do not sync to the disk: {', '.join(unsynced)}; run `headwater doctor "
            "--fix`, or set HEADWATER_DISK_SYNC=false for data that you can lose"
        )
    unsafe = [each for each in problems if each.need is Need.SAFEGUARD and each.found is not None]
    for problem in {each.setting: each for each in reversed(unsafe)}.values():
        _warn_once(problem)


@cache
def _warn_once(problem: TopicProblem) -> None:
    log.warning("%s, and other topics may, too; run `headwater doctor`", problem)


def find_problems(config: Config) -> list[TopicProblem]:
    """What is wrong with the topics that exist; all of :data:`ALL` must. Makes none."""
    admin = clients.admin(config)
    cluster = clients.metadata(admin, config)
    known = ALL + FLEET + key_topics(config)
    specs = tuple(spec for spec in known if config.topic(spec.name) in cluster.topics)
    partitions = _open_layout(admin, config, cluster, partial(read_layout, config))
    return _problems(admin, config, cluster, partitions, specs)


def find_unsynced(
    config: Config, cluster: ClusterMetadata, names: list[str], *, prefers_replicas: bool = False
) -> list[TopicProblem]:
    """A problem for each of these topics, by full name, that can lose acknowledged records in a
    power cut. With ``prefers_replicas``, one with three replicas needs a min ISR of 2, not a sync.
    """
    described = fetch_topic_settings(clients.admin(config), config, names) if names else []
    problems = []
    for name, settings in zip(names, described, strict=True):
        replication = _replication(cluster, name)
        in_sync = "2" if prefers_replicas and replication >= 3 else "1"
        if problem := _durability_problem(name, replication, settings, in_sync):
            problems.append(problem)
    return problems


def sync_topics(config: Config, names: list[str]) -> None:
    """Make these topics sync where they must. It is for new topics, whose inherited min ISR shows
    only once they exist. If the brokers refuse, the next check of the topics reports it.
    """
    if config.disk_sync and names:
        cluster = _await_leaders(clients.admin(config), config, names)
        with suppress(AuthenticationFailed):
            correct_settings(config, find_unsynced(config, cluster, names))


def correct_settings(
    config: Config, problems: Iterable[TopicProblem]
) -> dict[TopicProblem, str | None]:
    """Change wrong settings; for each the brokers' refusal, or None. Required ones are left to an
    administrator: such a topic may be another application's, or have lost records.
    """
    admin = clients.admin(config)
    wrong = [each for each in problems if _is_correctable(each)]
    refusals: dict[TopicProblem, str | None] = {}
    # A request for each key, so that one that is refused does not hold up the others.
    for key in dict.fromkeys(each.setting for each in wrong):
        batch = [each for each in wrong if each.setting == key]
        refusals |= _insist(admin, config, partial(_alter, admin, batch))
    unsynced = [each for each in wrong if each.need is Need.DURABILITY]
    if refused := [each for each in unsynced if each.setting == MIN_IN_SYNC and refusals[each]]:
        refusals |= correct_settings(config, [_sync_problem(each.topic, None) for each in refused])
    if changed := [each for each in unsynced if refusals[each] is None]:
        _insist(admin, config, partial(_check_applied, admin, config, changed))
    return refusals


def _is_correctable(problem: TopicProblem) -> bool:
    if problem.need is Need.DURABILITY:
        return True
    return problem.need is not Need.REQUIRED and problem.found is not None


def _check_applied(admin: AdminClient, config: Config, changed: list[TopicProblem]) -> None:
    """A broker applies a change after the controller's answer, and a connect may follow at once."""
    described = fetch_topic_settings(admin, config, [each.topic for each in changed])
    for problem, settings in zip(changed, described, strict=True):
        entry = settings.get(problem.setting or "")
        if entry is not None and entry.value not in (None, problem.needed):
            pause(0.02)
            raise Unavailable(f"{problem}: a broker has not applied the change yet; try again")


def _alter(admin: AdminClient, problems: list[TopicProblem]) -> dict[TopicProblem, str | None]:
    changes = {problem: _change(problem) for problem in problems}
    futures = admin.incremental_alter_configs(list(changes.values()), request_timeout=_ASK_S)
    return {
        problem: _refusal(futures[change], f"changing topic {problem.topic}")
        for problem, change in changes.items()
    }


def _change(problem: TopicProblem) -> ConfigResource:
    key, operation = problem.setting or "", AlterConfigOpType.SET
    entry = ConfigEntry(key, problem.needed, incremental_operation=operation)
    return ConfigResource(ResourceType.TOPIC, problem.topic, incremental_configs=[entry])


def settings_of(config: Config, spec: TopicSpec, replication: int) -> list[TopicSetting]:
    """The settings of a topic with so many replicas, with the configuration's overrides."""
    in_sync = max(1, replication - 1)
    erasing = _for_erasure(spec, config.erase_step_ms)
    values = (
        spec.settings
        | erasing
        | {
            "min.insync.replicas": str(in_sync),
            "unclean.leader.election.enable": "false",
        }
    )
    enough = {"min.insync.replicas": str(min(2, in_sync))}
    if spec is not DEAD_LETTERS:  # whose records wrap others
        enough["max.message.bytes"] = _LARGEST_BATCH
    needs = {key: Need.REQUIRED if key in spec.checked else need_of(key) for key in values}
    usual = [
        TopicSetting(key=key, value=value, need=needs[key], enough=enough.get(key))
        for key, value in values.items()
    ]
    if config.erase_within is not None:  # asked for, so brokers must not refuse them
        usual = override(usual, erasing)
    names = (each.name for each in (*ALL, *FLEET, KEYS))
    overrides = overrides_for(spec.name, config.topics, names)
    if config.disk_sync and is_unsynced(values | overrides, replication):
        usual.append(SYNC)
    return override(usual, overrides)


def _for_erasure(spec: TopicSpec, step_ms: int) -> dict[str, str]:
    """The settings by which brokers remove deleted records from their files in time."""
    if spec in (EVENTS, DEAD_LETTERS, AUDIT):
        limits = {"segment.ms": step_ms}
    elif spec in (HEARTBEATS, COMMANDS, REPLIES):
        limits = {"segment.ms": step_ms, "retention.ms": 4 * step_ms}
    elif spec in (SNAPSHOTS, INDEX, CHECKPOINTS):
        limits = {"min.compaction.lag.ms": step_ms // 2, "max.compaction.lag.ms": step_ms}
    elif spec in (ROUTES, RECOVERY, OUTCOMES, ESCALATIONS):
        limits = {"max.compaction.lag.ms": step_ms}  # which also closes segments
    else:
        return {}
    usual = spec.settings
    return {key: str(ms) for key, ms in limits.items() if key not in usual or ms < int(usual[key])}


def new_topics(config: Config, specs: Iterable[TopicSpec], replication: int) -> list[NewTopic]:
    """The topics to create, with ``replication`` replicas of each partition."""
    return [
        _new_topic(config, spec, replication, settings_of(config, spec, replication))
        for spec in specs
    ]


def _new_topic(
    config: Config, spec: TopicSpec, replication: int, settings: list[TopicSetting]
) -> NewTopic:
    return NewTopic(
        config.topic(spec.name),
        num_partitions=spec.partitions or config.partitions or DEFAULT_PARTITIONS,
        replication_factor=replication,
        config={setting.key: setting.value for setting in settings},
    )


def partition_counts(admin: AdminClient, config: Config) -> dict[str, int]:
    """The number of partitions of each topic that exists, by its full name."""
    return _count(clients.metadata(admin, config), config)


def _count(metadata: ClusterMetadata, config: Config) -> dict[str, int]:
    topics = metadata.topics
    return {name: len(t.partitions) for name, t in topics.items() if name.startswith(config.prefix)}


def _create(admin: AdminClient, config: Config, specs: list[TopicSpec]) -> ClusterMetadata:
    """Make topics, without optional settings that are refused, and wait until all have leaders."""
    replication = _insist(
        admin, config, lambda: replicas(config, len(clients.metadata(admin, config).brokers))
    )
    named = {config.topic(spec.name): spec for spec in specs}

    def request(proposals: _Proposals, *, trial: bool = False) -> dict[str, str]:
        topics = [_new_topic(config, named[n], replication, s) for n, s in proposals.items()]
        return _insist(admin, config, lambda: _request_topics(admin, topics, trial=trial))

    wanted = {name: settings_of(config, spec, replication) for name, spec in named.items()}
    if refusals := request(wanted):
        negotiations = {name: negotiate(wanted[name], text) for name, text in refusals.items()}
        agreed = _negotiate_together(negotiations, partial(request, trial=True))
        for name, text in request(agreed).items():
            listed = ", ".join(f"{each.key}={each.value}" for each in agreed[name])
            raise ConfigError(
                f"the brokers refuse topic {name} with {listed}: {text}; ask their administrator, "
                "or change the setting `topics`, `partitions` or `replication`"
            )
        left_out = {each.key for n in agreed for each in wanted[n] if each not in agreed[n]}
        log.info("topic settings refused and left out: %s", ", ".join(sorted(left_out)))
        wanted |= agreed
    inheriting = [name for name in wanted if all(each.key != MIN_IN_SYNC for each in wanted[name])]
    sync_topics(config, inheriting)
    return _await_leaders(admin, config, named)


_Proposals = dict[str, list[TopicSetting]]


def _negotiate_together(
    negotiations: Mapping[str, Negotiation], ask: Callable[[_Proposals], dict[str, str]]
) -> _Proposals:
    """One request for all topics in each round: some services allow only two a second."""
    agreed: _Proposals = {}
    refusals: dict[str, str] = {}
    while True:
        proposals = {}
        for name in sorted(negotiations.keys() - agreed.keys()):
            try:
                proposals[name] = negotiations[name].send(refusals.get(name))
            except StopIteration as end:
                agreed[name] = end.value
        if not proposals:
            return agreed
        refusals = ask(proposals)


def _request_topics(admin: AdminClient, topics: list[NewTopic], *, trial: bool) -> dict[str, str]:
    """The refusals by topic. A ``trial`` creates nothing."""
    futures = admin.create_topics(topics, request_timeout=_ASK_S, validate_only=trial)
    answers = {name: _refusal(future, f"making topic {name}") for name, future in futures.items()}
    return {name: text for name, text in answers.items() if text is not None}


def replicas(config: Config, brokers: int) -> int:
    """How many replicas new topics get. Raises :class:`Unavailable` while no broker is registered,
    as for a moment after all of them were held up.
    """
    if config.replication is None and not brokers:
        raise Unavailable("no broker is registered in the cluster now; try again")
    return config.replication or min(3, brokers)


def _refusal(future: Future[None], doing: str) -> str | None:
    """Why the brokers refuse a topic's settings; None if they do not. Raises other errors."""
    try:
        future.result()
    except KafkaException as error:
        cause: KafkaError = error.args[0]
        if cause.code() in _REFUSALS:
            return str(cause.str())
        if cause.code() == KafkaError.THROTTLING_QUOTA_EXCEEDED:
            pause(_THROTTLED_S)
            raise Unavailable(f"{doing}: {cause.str()}; try again") from error
        # Another process connected for the first time at the same moment.
        if cause.code() != KafkaError.TOPIC_ALREADY_EXISTS:
            raise to_headwater(cause, doing) from error
    return None


def _insist[T](admin: AdminClient, config: Config, call: Callable[[], T]) -> T:
    """Repeat ``call`` while there is no controller or a broker lags, up to the read timeout."""
    deadline = time.monotonic() + config.read_timeout.total_seconds()
    while True:
        try:
            return call()
        except RetryableError:
            if time.monotonic() > deadline:
                raise
        # The client waits for the controller that it knows of; the metadata name the new one.
        clients.metadata(admin, config)


def _await_leaders(admin: AdminClient, config: Config, names: Iterable[str]) -> ClusterMetadata:
    deadline = time.monotonic() + config.read_timeout.total_seconds()
    wanted = set(names)
    while True:
        metadata = clients.metadata(admin, config)
        topics = metadata.topics
        leaders = [
            p.leader for name in wanted & set(topics) for p in topics[name].partitions.values()
        ]
        if wanted <= set(topics) and leaders and min(leaders) >= 0:
            return metadata
        if time.monotonic() > deadline:
            raise Unavailable("new topics have no leaders yet; try again")
        pause(0.02)


def _problems(
    admin: AdminClient,
    config: Config,
    cluster: ClusterMetadata,
    partitions: int,
    specs: tuple[TopicSpec, ...],
) -> list[TopicProblem]:
    problems = []
    for spec in specs:
        name = config.topic(spec.name)
        found, needed = len(cluster.topics[name].partitions), spec.partitions or partitions
        if found < needed:
            problems.append(
                TopicProblem(topic=name, setting=None, found=str(found), needed=str(needed))
            )
    names = [config.topic(spec.name) for spec in specs]
    described = fetch_topic_settings(admin, config, names)
    for spec, name, settings in zip(specs, names, described, strict=True):
        replication = _replication(cluster, name)
        wanted = {each.key: each for each in settings_of(config, spec, replication)}
        in_sync = wanted[MIN_IN_SYNC].value if MIN_IN_SYNC in wanted else "1"
        unsynced = _durability_problem(name, replication, settings, in_sync)
        if unsynced and config.disk_sync:
            problems.append(unsynced)
            wanted.pop(unsynced.setting or "", None)
        # Whether a topic has to sync depends on the min ISR that it has, not on the wanted one.
        others = [each for each in wanted.values() if each.need is not Need.DURABILITY]
        problems += _wrong_settings(name, others, settings)
    return problems


def _replication(cluster: ClusterMetadata, name: str) -> int:
    placed = cluster.topics[name].partitions.values()
    return min((len(each.replicas) for each in placed), default=1)


def _durability_problem(
    topic: str, replication: int, described: Mapping[str, ConfigEntry], wanted_in_sync: str
) -> TopicProblem | None:
    """The one change that makes a topic durable: a higher min ISR if that is wanted, or a sync."""
    values = {key: entry.value for key, entry in described.items()}
    if not is_unsynced(values, replication):
        return None
    if replication == 1 or wanted_in_sync == "1":
        return _sync_problem(topic, values.get(FLUSH))
    return TopicProblem(
        topic=topic, setting=MIN_IN_SYNC, found="1", needed=wanted_in_sync, need=Need.DURABILITY
    )


def _sync_problem(topic: str, found: str | None) -> TopicProblem:
    return TopicProblem(topic=topic, setting=FLUSH, found=found, needed=SYNC.value, need=SYNC.need)


def fetch_topic_settings(
    admin: AdminClient, config: Config, names: list[str]
) -> list[dict[str, ConfigEntry]]:
    """All settings of each of these topics, which must exist. The names include the prefix."""
    resources = [ConfigResource(ResourceType.TOPIC, name) for name in names]

    def describe() -> list[dict[str, ConfigEntry]]:
        described = admin.describe_configs(resources, request_timeout=_ASK_S)
        try:
            with mapped("reading the topics' settings"):
                return [described[resource].result() for resource in resources]
        except TopicMismatch:
            _raise_for_lagging_broker(config)

    return _insist(admin, config, describe)


def _wrong_settings(
    topic: str, wanted: list[TopicSetting], described: Mapping[str, ConfigEntry]
) -> Iterator[TopicProblem]:
    for setting in wanted:
        entry = described.get(setting.key)
        found = None if entry is None else entry.value
        own = entry is not None and is_own(entry)
        if not setting.accepts(found, inherited=not own):
            yield TopicProblem(
                topic=topic,
                setting=setting.key,
                found=found,
                needed=setting.value,
                need=setting.need,
                inherited=not own,
            )
