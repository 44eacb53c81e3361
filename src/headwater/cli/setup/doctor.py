"""The command ``doctor``: checks the installation, the cluster and the services."""

from __future__ import annotations

import shlex
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import click

from headwater.cli import apps
from headwater.cli.connection import explained, load_config, reading, silence_client_logs
from headwater.cli.errors import Exit
from headwater.cli.options import json_option
from headwater.cli.output import age, counted, echo, emit_json, record_json, say, size
from headwater.cli.setup.encryption import describe_keys
from headwater.cli.setup.exposure import exposures
from headwater.cli.setup.kafka_tools import KafkaTools
from headwater.cli.setup.left_conversations import CHECKED_BY_DEFAULT, find_left_conversations
from headwater.cli.setup.topics import ROLE, fix_settings
from headwater.cli.setup.versions import installed_versions
from headwater.concurrency.clock import wall_ms
from headwater.diagnostics.text import printable, suggested
from headwater.errors import (
    AuthenticationFailed,
    ConfigError,
    HeadwaterError,
    KeyUnavailable,
    TopicMismatch,
    TopicsReplaced,
    Unavailable,
    UndecodableRecord,
)
from headwater.fleet.failures.incidents import INCIDENT_TOPICS, WAITING, read_incidents
from headwater.fleet.records import ProcessRole
from headwater.process.services import missing_services

if TYPE_CHECKING:
    from confluent_kafka.admin import AdminClient, ClusterMetadata

    from headwater.config import Config
    from headwater.fleet.failures.alerts import Alert
    from headwater.fleet.failures.incidents import Incident
    from headwater.fleet.processes import ProcessView
    from headwater.kafka.capabilities import ClusterKind
    from headwater.kafka.topics.acls import Role
    from headwater.kafka.topics.setup import TopicProblem, TopicSpec
    from headwater.recovery.partition_states import PartitionState

_ANSWER_TIMEOUT = timedelta(seconds=5)
_FLEET_ROLES = "operator", "reader"
"""The roles that may read what the checks of other processes need."""
_PROGRESS_S = (2.0, 3.0, 3.0, 4.0, 5.0, 6.0)
"""The pauses before looks at whether a compactor with a lag has made progress: a short tail waits
up to 18 s for its commit.
"""
_HANDLING_MS = 30_000
"""How long a failure may wait for a strategy."""
_OPEN_MS = 15_000
"""How long a transaction may take; usually it is a fraction of a second."""
_LISTED = 10
_COLOURS = {"ok": "green", "warning": "yellow", "problem": "red"}


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckResult:
    """The result of one check: ``level`` is ok, warning or problem, ``advice`` says what to do."""

    check: str
    level: str
    message: str
    advice: str
    details: dict[str, Any]


def _ok(check: str, message: str, **details: Any) -> CheckResult:
    return CheckResult(check=check, level="ok", message=message, advice="", details=details)


def _warning(check: str, message: str, advice: str, **details: Any) -> CheckResult:
    return CheckResult(
        check=check, level="warning", message=message, advice=advice, details=details
    )


def _problem(check: str, message: str, advice: str, **details: Any) -> CheckResult:
    return CheckResult(
        check=check, level="problem", message=message, advice=advice, details=details
    )


@click.command()
@click.option(
    "--fix",
    is_flag=True,
    help="Create missing topics, and correct topic settings, also those of Kafka's own topics.",
)
@click.option(
    "--role",
    type=ROLE,
    default="operator",
    help="Check the topics and this role's rights; run it with the role's credentials.",
)
@click.option(
    "--all-conversations",
    is_flag=True,
    help=f"Check all conversations for deleted agents, not {CHECKED_BY_DEFAULT:,} of each adapter.",
)
@json_option
def doctor(fix: bool, role: Role, all_conversations: bool, as_json: bool) -> Exit:
    """Check the installation and say how to fix problems.

    Checks versions, whether `headwater upgrade` is due, Kafka and whether it is supported, access
    rights, topics and their settings, whether they are a copy or were recreated or truncated,
    hanging transactions, replication, the durability of Kafka's own topics, the compactor and its
    lag, which services and feeds run, blocked partitions, refused records, dead letters, the
    backup, failures that were not repaired, alerts, conversations of deleted agents, clocks, and
    Kafka's round trip. Exits with 1 if there is a problem; warnings do not count.
    """
    silence_client_logs()
    config = load_config()
    config = config.with_(read_timeout=min(config.read_timeout, _ANSWER_TIMEOUT))
    if fix:
        _fix_topics(config, role)
    findings = []
    for each in diagnose(config, role, all_conversations):
        findings.append(each)
        if not as_json:  # at once: on a slow Kafka, the checks take a minute or more
            echo(f"  {each.check}: {each.message}", lead=f"{each.level:7}", fg=_COLOURS[each.level])
            for line in each.advice.splitlines():
                echo(f"         -> {line}")
    healthy = all(finding.level != "problem" for finding in findings)
    if as_json:
        emit_json({"ok": healthy, "findings": [record_json(each) for each in findings]})
    return Exit.OK if healthy else Exit.FAILED


def _fix_topics(config: Config, role: Role) -> None:
    from headwater.kafka.topics.setup import connect_fleet, find_problems

    try:
        if missing := missing_topics(config):
            say(f"Creating topics: {', '.join(missing)}")
            try:
                connect_fleet(config.with_(create_topics=True))
            except TopicsReplaced:
                raise
            except TopicMismatch:
                pass  # it has created them, and the older ones are corrected next
        else:
            say("No topics are missing.")
        fix_settings(config, find_problems(config))
        if missing:  # again: with encryption, only a connect that succeeds makes the data key
            connect_fleet(config)
        if config.disk_sync and role.name == "operator":
            _fix_internal_topics(config, role)
    except HeadwaterError as error:
        say(str(error))  # the checks explain it


def _fix_internal_topics(config: Config, role: Role) -> None:
    from headwater.kafka.topics.acls import missing_rights
    from headwater.kafka.topics.durability import internal_problems

    # Brokers create them for the first transactional producer and the first group, as here.
    missing_rights(config, role)
    _compactor_instances(config)
    for problems in internal_problems(config).values():
        fix_settings(config, problems)


def diagnose(config: Config, role: Role, all_conversations: bool = False) -> Iterator[CheckResult]:
    """Run all checks; stops at the first problem that makes further ones impossible. For another
    role than operator and reader, only those whose answer it may read.
    """
    from headwater.kafka.capabilities import Support, api_versions, classify
    from headwater.kafka.clients import admin, metadata
    from headwater.kafka.topics.setup import check_not_deleted

    yield _versions()
    try:
        client = admin(config)
        cluster = metadata(client, config)
        apis = api_versions(config)
    except HeadwaterError as error:
        yield _unreachable(config, error)
        if (kind := classify([config.bootstrap_servers], None, {})).support is not Support.UNKNOWN:
            yield _support(kind)
        return
    yield _brokers(config, cluster)
    hosts = [config.bootstrap_servers, *(str(each.host) for each in cluster.brokers.values())]
    yield _support(classify(hosts, cluster.cluster_id, apis))
    try:
        if lacking := list(_lacking_rights(config, role)):
            yield from lacking
            return
        yield _ok("rights", f"the role {role.name} has all the rights that it needs")
        if missing := _missing(config, cluster):
            _check_format(config, cluster)
            check_not_deleted(client, config, cluster)
            yield _missing_topics(config, cluster, missing)
            yield from _restorable(config, cluster)
            return
        yield _ok("encryption", describe_keys(config))
        yield from _topics(config, cluster)
        yield from _clocks(config, role)
        if role.name not in _FLEET_ROLES:
            return
        yield from _transactions(config)
        yield _replication(config, client, cluster)
        # These checks also read topics that do not sync.
        lenient = config.with_(disk_sync=False, create_topics=False)
        yield from _compactor(lenient, cluster)
        if config.disk_sync:  # after the compactor's group, which may be the cluster's first
            yield from _internal_topics(config)
        yield from _fleet(lenient, cluster)
        yield from (_warning(*each) for each in exposures(config, cluster))
        yield from _conversations(lenient, None if all_conversations else CHECKED_BY_DEFAULT)
        ended = []
    except KeyUnavailable as error:
        ended = [_problem("encryption", str(error), "nothing is damaged; see docs/security.md")]
    except TopicsReplaced as error:
        cause, _, advice = str(error).partition(". To recover, ")
        ended = [_problem("data", cause, advice)]
    except HeadwaterError as error:
        ended = [_problem("settings", str(error), "fix it, then run `headwater doctor` again")]
    yield from (*_round_trip(config), *ended)  # what ended the checks is the last finding


def _conversations(config: Config, limit: int | None) -> Iterator[CheckResult]:
    """Older releases did not delete a conversation with its agent."""
    try:
        with reading(config) as recovery:
            ids, is_complete = find_left_conversations(recovery, limit)
    except HeadwaterError as error:  # another check names the cause
        yield _warning("conversations", f"not checked: {error}", "run `headwater doctor` again")
        return
    details = {"agent_ids": ids, "complete": is_complete}
    scope = "" if is_complete else " among the first ones; --all-conversations checks the rest"
    if not ids:
        yield _ok("conversations", f"none left by deleted agents{scope}", **details)
        return
    advice = [
        "erase each one that nothing uses any more; keep_thread = True keeps a thread on purpose",
        *(printable(f"headwater delete --erase {shlex.quote(each)}") for each in ids[:_LISTED]),
    ]
    if len(ids) > _LISTED:
        advice.append(f"and {len(ids) - _LISTED:,} more, which --json lists as agent_ids")
    message = f"{len(ids):,} left by deleted agents{scope}"
    yield _warning("conversations", message, "\n".join(advice), **details)


def _round_trip(config: Config) -> Iterator[CheckResult]:
    """Of the requests that the other checks have made; it may explain why one timed out."""
    from headwater.fleet.failures.alerts import RULES
    from headwater.fleet.failures.slow_brokers import SLOW_BROKER_MS
    from headwater.kafka.health.round_trips import round_trips_of

    if (slowest := round_trips_of(config).slowest()) is None:
        return
    broker, ms = slowest.broker, round(slowest.seconds * 1000)
    message, details = f"{ms} ms to the slowest broker (id {broker})", {"broker": broker, "ms": ms}
    if ms < SLOW_BROKER_MS:
        yield _ok("round trip", message, **details)
    else:
        advice = RULES["BrokersSlow"].advice
        yield _warning("round trip", f"Kafka is slow: {message}", advice, **details)


def _fleet(config: Config, cluster: ClusterMetadata) -> Iterator[CheckResult]:
    from headwater.fleet.failures.alerts import condition_name, current_alerts
    from headwater.fleet.processes import read_processes
    from headwater.fleet.routes.table import RouteTable, read_routes
    from headwater.lifecycle.queries.awaiting_compactor import read_unwoken

    processes = read_processes(config)
    has_fleet = all(config.topic(name) in cluster.topics for name in INCIDENT_TOPICS)
    incidents = read_incidents(config) if has_fleet else []
    live = [each.process for each in processes if each.is_live and each.process]
    escalations = [each.escalation for each in incidents if each.escalation]
    failures = [each.failure for each in incidents if each.failure and each.status == WAITING]
    routes = read_routes(config) if config.topic("routes") in cluster.topics else RouteTable()
    has_compactor = any(each.beat.role is ProcessRole.COMPACTOR for each in live)
    partitions = len(cluster.topics[config.topic("events")].partitions)
    unwoken = [] if has_compactor else read_unwoken(config, partitions, routes)
    alerts = current_alerts(
        escalations, failures, live, routes, max_overdue=config.max_overdue, unwoken=unwoken
    )
    if failing := [each for each in alerts if each.name == "BackupFailing"]:
        yield _problem("backup", failing[0].message, "")
    else:
        runs = any(each.beat.role is ProcessRole.BACKUP for each in live)
        yield _backup(
            config, len(cluster.topics[config.topic("checkpoints")].partitions), runs=runs
        )
    yield from _buckets(config, partitions)
    yield from _restorable(config, cluster)
    yield _processes(config, processes)
    yield _format(config, processes)
    yield from _feeds(config)
    if has_fleet:
        yield _failures(
            [i for i in incidents if not (i.escalation and condition_name(i.escalation))]
        )
    yield from _alerts(alerts)


def _alerts(alerts: list[Alert]) -> Iterator[CheckResult]:
    if not alerts:
        yield _ok("alerts", "none")
    for each in alerts:
        report = _warning if each.acknowledged else _problem
        title = f"{each.name} (acknowledged)" if each.acknowledged else each.name
        message = f"{title}: {each.message}"
        details = record_json(each, "failure_id severity component command", alert="name")
        yield report("alerts", message, f"{each.advice}\n{printable(each.command)}", **details)


def missing_topics(config: Config) -> list[str]:
    """The names of Headwater topics that do not exist yet."""
    from headwater.kafka.clients import admin, metadata
    from headwater.kafka.topics.setup import ALL, FLEET, key_topics

    cluster = metadata(admin(config), config)
    _check_format(config, cluster)
    existing = cluster.topics
    specs = ALL + FLEET + key_topics(config)
    return [name for spec in specs if (name := config.topic(spec.name)) not in existing]


def _check_format(config: Config, cluster: ClusterMetadata) -> None:
    """Topics of an older format need an upgrade, not the missing ones."""
    from headwater.kafka.topics.layout import check_format

    check_format(config, {name: len(each.partitions) for name, each in cluster.topics.items()})


def _topic_names(config: Config, cluster: ClusterMetadata) -> list[str]:
    from headwater.kafka.topics.setup import ALL, FLEET

    return [name for spec in ALL + FLEET if (name := config.topic(spec.name)) in cluster.topics]


def _missing(config: Config, cluster: ClusterMetadata) -> list[TopicSpec]:
    """The missing topics. Those of nodes and services must exist once one of them does."""
    from headwater.kafka.topics.setup import ALL, FLEET, key_topics

    needed = ALL + FLEET if any(config.topic(s.name) in cluster.topics for s in FLEET) else ALL
    return [
        spec
        for spec in needed + key_topics(config)
        if config.topic(spec.name) not in cluster.topics
    ]


def _missing_topics(
    config: Config, cluster: ClusterMetadata, missing: list[TopicSpec]
) -> CheckResult:
    from headwater.kafka.topics.setup import new_topics, replicas

    advice = "run `headwater doctor --fix`, or `headwater up`"
    if events := cluster.topics.get(config.topic("events")):
        config = config.with_(partitions=len(events.partitions))
        made = new_topics(config, missing, replicas(config, len(cluster.brokers)))
        advice = "\n".join([f"{advice}; or an administrator:", *map(_tools(config).create, made)])
    else:
        advice += "; or give an administrator `headwater topics plan`"
    names = [config.topic(spec.name) for spec in missing]
    return _problem("topics", f"missing: {', '.join(names)}", advice, missing=names)


def _tools(config: Config) -> KafkaTools:
    return KafkaTools(bootstrap_servers=config.bootstrap_servers)


def _lacking_rights(config: Config, role: Role) -> Iterator[CheckResult]:
    from headwater.kafka.topics.acls import missing_rights
    from headwater.recovery.derive import source_topics

    principal = f"User:{config.kafka.get('sasl.username', 'NAME')}"
    for right in missing_rights(config, role, source_topics()):
        names = ", ".join(f"{name}*" if right.prefixed else name for name in right.names)
        yield _problem(
            "rights",
            f"the role {role.name} needs {', '.join(right.operations)} on {right.resource} {names}",
            f"an administrator: {_tools(config).allow(principal, right)}",
            **record_json(right),
        )


def _versions() -> CheckResult:
    found = installed_versions()
    return _ok("versions", ", ".join(f"{name} {number}" for name, number in found.items()), **found)


def _unreachable(config: Config, error: HeadwaterError) -> CheckResult:
    reason = explained(config, error) if isinstance(error, Unavailable) else error
    advice = (
        "check the brokers and HEADWATER_BOOTSTRAP_SERVERS; without that setting, `headwater up` "
        "starts a local Kafka"
    )
    if isinstance(reason, AuthenticationFailed):
        advice = "check the credentials and security.protocol"
    return _problem("kafka", str(reason), advice, alert="BrokersUnreachable")


def _brokers(config: Config, cluster: ClusterMetadata) -> CheckResult:
    brokers = sorted(f"{each.host}:{each.port}" for each in cluster.brokers.values())
    release = _local_release(config)
    message = (
        f"{release or 'Kafka'} at {config.bootstrap_servers}, {counted(len(brokers), 'broker')}"
    )
    details = {"release": release, "brokers": brokers, "cluster_id": cluster.cluster_id}
    if len(brokers) > 1:
        return _ok("kafka", message, **details)
    risk = "the loss of its disk" if config.disk_sync else "and with disk_sync off, a power cut"
    return _warning(
        "kafka",
        f"{message}: without replicas, {risk} can lose acknowledged changes",
        "for important data use three brokers or more, on separate machines",
        **details,
    )


def _local_release(config: Config) -> str | None:
    """The Kafka release if it is a local one: the protocol does not report it."""
    from headwater.local.cluster import running_clusters

    for found in running_clusters():
        if found.bootstrap_servers == config.bootstrap_servers:
            return f"Apache Kafka {found.status.kafka} (local)"
    return None


def _support(kind: ClusterKind) -> CheckResult:
    from headwater.kafka.capabilities import Support

    message = f"{kind.name}: {kind.support}" + (f" ({kind.note})" if kind.note else "")
    details = {"cluster": kind.name, "verdict": kind.support.value}
    if kind.support in (Support.RUN, Support.IMITATED):
        return _ok("support", message, **details)
    report = _problem if kind.support is Support.UNSUPPORTED else _warning
    return report("support", message, "docs/deployment.md lists the supported clusters", **details)


def _topics(config: Config, cluster: ClusterMetadata) -> Iterator[CheckResult]:
    from headwater.kafka.topics.setup import find_problems

    problems = find_problems(config)
    yield from (_topic_problem(config, alike) for alike in _grouped(problems))
    if not problems:
        yield _ok("topics", f"all {len(_topic_names(config, cluster))} exist with correct settings")
    if config.topics:
        yield from _weakened(config, {(each.topic, each.setting) for each in problems})


def _weakened(config: Config, reported: set[tuple[str, str | None]]) -> Iterator[CheckResult]:
    """Settings that endanger data, and pass only because the configuration overrides them."""
    from headwater.kafka.topics.settings import Need
    from headwater.kafka.topics.setup import find_problems

    unsafe = [
        each for each in find_problems(config.with_(topics={})) if each.need >= Need.SAFEGUARD
    ]
    for alike in _grouped([each for each in unsafe if (each.topic, each.setting) not in reported]):
        advice = "the setting `topics` allows this; remove the override to restore the guarantee"
        yield replace(_topic_problem(config, alike), level="warning", advice=advice)


def _grouped(problems: list[TopicProblem]) -> list[list[TopicProblem]]:
    """Problems that differ only in their topics; the most serious first."""
    groups: dict[TopicProblem, list[TopicProblem]] = {}
    for problem in sorted(problems, key=lambda each: -each.need):
        groups.setdefault(replace(problem, topic=""), []).append(problem)
    return list(groups.values())


def _topic_problem(config: Config, alike: list[TopicProblem]) -> CheckResult:
    from headwater.kafka.topics.settings import Need, risk_of

    first, names = alike[0], [each.topic for each in alike]
    message = str(first) if len(alike) == 1 else f"each of {', '.join(names)} {first.summary}"
    if first.need is Need.DURABILITY:
        message += ", or a power cut can lose acknowledged records"
    elif risk := risk_of(first.setting or ""):
        message += f", or {risk}"
    details = {"topics": names, **record_json(first, "setting found needed")}
    commands = "\n".join(map(_tools(config).correct, alike))
    waive = "an empty value for it in the setting `topics` ends this check"
    if first.found is None and first.need is not Need.DURABILITY:
        report = _problem if first.need is Need.REQUIRED else _warning
        return report("topics", message, f"ask the administrator what applies; {waive}", **details)
    if first.need is Need.REQUIRED:
        return _problem("topics", message, commands, **details)
    fix = "run `headwater doctor --fix`"
    if first.need >= Need.SAFEGUARD:
        return _problem("topics", message, f"{fix}; or an administrator:\n{commands}", **details)
    return _warning("topics", message, f"{fix}; if the brokers refuse, {waive}", **details)


def _internal_topics(config: Config) -> Iterator[CheckResult]:
    """If a power cut loses their records, a transaction is undone, or its input is read again."""
    from headwater.kafka.topics.durability import (
        CONSUMER_OFFSETS,
        TRANSACTION_STATE,
        internal_problems,
    )

    found = internal_problems(config)
    for name in (TRANSACTION_STATE, CONSUMER_OFFSETS):
        if name not in found:
            advice = "ask the administrator whether it has a min ISR of 2, or syncs to the disk"
            message = f"{name} is not checked: it is hidden from this login, or not created yet"
            yield _warning("durability", message, advice)
        elif problems := found[name]:
            yield replace(_topic_problem(config, problems), check="durability")
        else:
            yield _ok("durability", f"{name} has two replicas in sync, or syncs to the disk")


def _clocks(config: Config, role: Role) -> Iterator[CheckResult]:
    from headwater.fleet.clocks import wrong_clocks
    from headwater.kafka.health.clock_skew import REFUSED_MS, describe_skew

    wrong = wrong_clocks(config, may_write=not role.read_only, of_fleet=role.name in _FLEET_ROLES)
    for name, ahead_ms in sorted(wrong.items()):
        is_refused = abs(ahead_ms) > REFUSED_MS
        message = f"{name}: its clock is {describe_skew(ahead_ms)}"
        message += ", so it refuses to write" if is_refused else ""
        advice = "synchronise its clock, or else the brokers'"
        report = _problem if is_refused else _warning
        yield report("clocks", message, advice, process=name, ahead_ms=ahead_ms)
    if not wrong:
        yield _ok("clocks", "none is known to be over a minute off Kafka's")


def _transactions(config: Config) -> Iterator[CheckResult]:
    from headwater.kafka.topics.open_transactions import open_transactions

    hanging = [each for each in open_transactions(config) if each.age_ms > _OPEN_MS]
    for each in hanging:
        writers = " or ".join(each.writers)
        restart = f"restart the {writers}, which aborts it; or an administrator: "
        yield _problem(
            "transactions",
            f"{each.topic}[{each.partition}]: a transaction of {writers or 'a client'} "
            f"is open for {age(each.age_ms)}; readers see nothing from offset {each.offset} on",
            (restart if writers else "an administrator: ") + _tools(config).abort(each),
            **record_json(each),
        )
    if not hanging:
        yield _ok("transactions", "none hanging")


def _replication(config: Config, client: AdminClient, cluster: ClusterMetadata) -> CheckResult:
    partitions = {
        f"{name}[{each.id}]": each
        for name in _topic_names(config, cluster)
        for each in cluster.topics[name].partitions.values()
    }
    replicas = min(len(each.replicas) for each in partitions.values())
    behind = [name for name, each in partitions.items() if len(each.isrs) < len(each.replicas)]
    min_isr = _min_insync_replicas(config, client, _topic_names(config, cluster))
    details = {
        "replication": replicas,
        "min_insync_replicas": min_isr,
        "under_replicated": behind,
    }
    if behind:
        names = ", ".join(behind[:5]) + (" ..." if len(behind) > 5 else "")
        return _problem(
            "replication",
            f"{counted(len(behind), 'partition')} with replicas out of sync: {names}",
            "restart the missing broker, or wait until it has caught up",
            **details,
        )
    message = f"{counted(replicas, 'replica')}, min.insync.replicas {min_isr or 'unknown'}"
    has_one_in_sync = 1 in (replicas, min_isr)
    if len(cluster.brokers) > 1 and has_one_in_sync and not config.disk_sync:
        message += "; with disk_sync off, a power cut can lose acknowledged changes"
        return _warning("replication", message, "unset HEADWATER_DISK_SYNC", **details)
    if len(cluster.brokers) >= 3 and replicas < 3:
        advice = "raise the replication to 3 with kafka-reassign-partitions.sh"
        return _warning("replication", message, advice, **details)
    return _ok("replication", message, **details)


def _min_insync_replicas(config: Config, client: AdminClient, names: list[str]) -> int | None:
    from headwater.kafka.topics.setup import fetch_topic_settings

    described = fetch_topic_settings(client, config, names)
    settings = [each.get("min.insync.replicas") for each in described]
    return min((int(each.value) for each in settings if each and each.value), default=None)


def _compactor(config: Config, cluster: ClusterMetadata) -> Iterator[CheckResult]:
    from headwater.kafka.topics.binding import check_positions
    from headwater.recovery.partition_states import partition_states, truncated_tables

    instances = _compactor_instances(config)
    count = min(len(cluster.topics[config.topic(each)].partitions) for each in ("events", "index"))
    check_positions(config, count)
    if truncated := truncated_tables(config, count):
        advice = "if states are missing, stop all processes and run `headwater rebuild`"
        yield _warning("tables", f"the oldest records were deleted: {', '.join(truncated)}", advice)
    states = partition_states(config, count)
    behind = [each for each in states if each.lag and each.blocked_by is None]
    for pause_s in _PROGRESS_S if instances else ():
        if not behind:
            break
        time.sleep(pause_s)
        now = partition_states(config, count)
        behind = [
            each
            for each in behind
            if now[each.partition].lag and now[each.partition].position == each.position
        ]
    if instances and behind:
        unreadable = _unreadable_entries(config, behind)
        behind = [each for each in behind if each.partition not in unreadable]
        states = [
            replace(each, blocked_by=unreadable.get(each.partition, each.blocked_by))
            for each in states
        ]
    yield _compactor_health(instances, states, behind)
    for each in states:
        if each.blocked_by is not None:
            yield _problem(
                "parked",
                f"events[{each.partition}] is parked at offset {each.position}: {each.blocked_by}",
                each.advice,
                partition=each.partition,
                offset=each.position,
            )
    yield from _refused_records(states)


def _unreadable_entries(config: Config, states: list[PartitionState]) -> dict[int, str]:
    """By partition, the problem with the index entry that its next event needs, if there is one."""
    found = {}
    with reading(config) as recovery:
        for each in states:
            message = recovery.points.topic("events").get(each.partition, each.position)
            try:
                if message is not None:
                    recovery.lookup(each.partition, message.key() or b"")
            except UndecodableRecord as error:
                found[each.partition] = str(error)
    return found


def _compactor_health(
    instances: int | None, states: list[PartitionState], behind: list[PartitionState]
) -> CheckResult:
    lag = sum(each.lag for each in states)
    partitions = [record_json(each, "partition position lag") for each in states]
    details = {"instances": instances, "lag": lag, "partitions": partitions}
    if instances == 0:
        message = f"not running; {counted(lag, 'event')} not yet in snapshots"
        advice = "run `headwater compact`, or `headwater up`; without it, recovery gets slower"
        return (_problem if lag else _warning)("compactor", message, advice, **details)
    running = "running" if instances is None else f"{counted(instances, 'instance')} running"
    if behind:
        lags = ", ".join(f"events[{each.partition}] by {each.lag}" for each in behind[:5])
        return _problem(
            "compactor",
            f"{running}, but behind and making no progress: {lags}",
            "check its log; `headwater -v compact` logs more",
            **details,
        )
    return _ok("compactor", f"{running}, lag {counted(lag, 'event')}", **details)


def _processes(config: Config, processes: list[ProcessView]) -> CheckResult:
    """The live processes of each role, and the services that do not run."""
    from headwater.fleet.components import SERVICES
    from headwater.fleet.processes import live_by_role

    live = live_by_role(processes)
    details = {role.lower(): names for role, names in live.items()}
    running = [f"{role} {', '.join(names)}" for role, names in details.items() if names]
    message = "; ".join(running) or "none live"
    missing = {role.lower(): command for role, command in SERVICES.items() if not live[role]}
    if not missing:
        return _ok("processes", message, **details)
    lacks = {name: what for name, what in missing_services(config).items() if name in missing}
    commands = ", ".join(f"`headwater {missing[name]}`" for name in missing if name not in lacks)
    advice = [f"run {commands}, or `headwater up`"] if commands else []
    advice += [f"before you start {name}: {what}" for name, what in lacks.items()]
    message += f"; not running: {', '.join(missing)}"
    return _warning("processes", message, "; ".join(advice), **details)


def _format(config: Config, processes: list[ProcessView]) -> CheckResult:
    """Whether the cluster and its live processes have the newest format."""
    from headwater.fleet.processes import outdated_processes
    from headwater.kafka.topics.layout import read_layout, writable_format
    from headwater.wire import FORMAT

    found, outdated = writable_format(read_layout(config)), outdated_processes(processes)
    details: dict[str, Any] = {"format": found, "outdated": outdated}
    older = f"{found}; an older release runs as {', '.join(outdated)}"
    if found == FORMAT and outdated:
        advice = "upgrade or stop these processes: they fail at the records of this format"
        return _problem("format", older, advice, **details)
    if found == FORMAT:
        return _ok("format", f"{found}, the newest", **details)
    if outdated:
        advice = "upgrade these processes, and then run `headwater upgrade`"
        return _warning("format", older, advice, **details)
    message = f"{found}, in which a change writes a set or an object whole"
    advice = "run `headwater upgrade`, once you no longer need a way back to 0.12.0"
    return _warning("format", message, advice, **details)


def _feeds(config: Config) -> Iterator[CheckResult]:
    """Nothing if no feed has ever run."""
    from headwater.kafka.clients import admin
    from headwater.kafka.groups.feed_lag import read_feeds

    feeds, is_complete = read_feeds(admin(config), config)
    for feed in feeds:
        details = {"topic": feed.topic, "running": feed.is_running, "lag": feed.lag}
        lag = counted(feed.lag, "record")
        if feed.is_running:
            yield _ok("feed", f"{feed.topic}: running, lag {lag}", **details)
        else:
            message = f"{feed.topic}: stopped, lag {lag}; its rows get old, and erased agents stay"
            advice = f"run {suggested('feed', to=feed.topic)} with its options, or delete the topic"
            yield _problem("feed", message, advice, **details)
    if not is_complete:
        yield _warning("feed", "not all brokers have answered", "run `headwater doctor` again")


def _compactor_instances(config: Config) -> int | None:
    """The members of the compactor's consumer group; None if the brokers do not answer."""
    from headwater.kafka.errors import mapped
    from headwater.kafka.groups.coordinator import describe_group

    group = f"{config.prefix}compactor"
    timeout = config.read_timeout.total_seconds()
    try:
        with mapped("reading the compactor's consumer group"):
            return len(describe_group(config, group, timeout).members)
    except Unavailable:
        return None
    except HeadwaterError:
        return 0  # a group without any member so far does not exist


def _refused_records(states: list[PartitionState]) -> Iterator[CheckResult]:
    from headwater.recovery.partition_states import COUNTS

    counts = {name: sum(getattr(each, name) for each in states) for name in COUNTS}
    message = (
        f"{counts['repeats']} duplicate, {counts['stale']} late and {counts['conflicts']} "
        "conflicting records so far, all ignored"
    )
    yield _ok("refused", message, **counts)
    if letters := counts["dead_letters"]:
        message = f"{counted(letters, 'record')} set aside"
        yield _warning(
            "dead letters", message, "see `headwater dead-letters`", dead_letters=letters
        )
    else:
        yield _ok("dead letters", "none from events")


def _restorable(config: Config, cluster: ClusterMetadata) -> Iterator[CheckResult]:
    from headwater.backup.discover import restore_advice

    events = cluster.topics.get(config.topic("events"))
    if advice := restore_advice(config, len(events.partitions) if events else 0):
        yield _warning("backup", "not restored", advice)


def _buckets(config: Config, partitions: int) -> Iterator[CheckResult]:
    """The rules of the backup's bucket, if it is in one."""
    from headwater.backup.bucket import REMEDY, check_bucket
    from headwater.backup.pin import read_pins

    pins = read_pins(config, range(partitions))
    for address in sorted({config.backup or "", *(pin.address for pin in pins)}):
        found = check_bucket(address)
        if found.problem:
            yield _problem("bucket", found.problem, REMEDY)
        elif found.unchecked:
            advice = "make sure that none expires or archives the backup"
            yield _warning("bucket", found.unchecked, advice)


def _backup(config: Config, partitions: int, *, runs: bool) -> CheckResult:
    """Whether the backup is complete. If not, retention keeps records for it for a limited time."""
    from headwater.backup.discover import why_unreadable
    from headwater.backup.pin import read_pins
    from headwater.tiers.urls import check_writable

    pins = read_pins(config, range(partitions))
    place = config.backup or next((pin.address for pin in pins if pin.address and not runs), None)
    try:
        check_writable(place, config.replica)
    except ConfigError as error:
        advice = "change HEADWATER_BACKUP or HEADWATER_REPLICA, then start the backup"
        return _problem("backup", str(error), advice)
    if conflict := apps.backup.location_conflict(config.with_(backup=place), partitions):
        return _problem("backup", conflict, "change HEADWATER_BACKUP, then start the backup")
    if not pins:
        advice = "run `headwater up`, or `headwater backup run --to URL`"
        return _warning("backup", "none", advice)
    oldest = min(pins, key=lambda pin: pin.held_since)
    now_ms = wall_ms()
    age_ms, hold_ms = now_ms - oldest.held_since, oldest.expires_at - oldest.held_since
    details = {"address": oldest.address, "complete_at": oldest.complete_at or None}
    if oldest.complete_at and not oldest.is_stale(now_ms):
        # A service that runs checks its location itself.
        address = oldest.address or config.backup
        if address and not runs and (why := why_unreadable(config, address)):
            message = f"complete {age(age_ms)} ago, but not readable now: {why}"
            advice = "unless that is on another machine: mount it, or run `headwater backup run`"
            return _warning("backup", message, advice, **details)
        return _ok("backup", f"complete {age(age_ms)} ago", **details)
    message = f"not complete for {age(age_ms)}" if oldest.complete_at else oldest.last_complete
    advice = "start it; if it will not run again, `headwater backup release`"
    if age_ms >= hold_ms:
        message += "; retention now deletes records that it has not copied"
        return _problem("backup", message, advice, **details)
    retention = apps.retention.Retention(config, partitions)
    try:
        held = retention.held_bytes(now_ms)
    finally:
        retention.close()
    message += f"; retention keeps about {size(held)} for it"
    return _warning("backup", message, advice, **details, held_bytes=held)


def _failures(incidents: list[Incident]) -> CheckResult:
    found = [each for each in incidents if each.open]
    escalated = [each for each in found if each.needs_person]
    unhandled = [
        each
        for each in found
        if each.status == WAITING and wall_ms() - each.detected_at > _HANDLING_MS
    ]
    details = {
        "open": len(found),
        "escalated": [each.failure_id for each in escalated],
        "unhandled": [each.failure_id for each in unhandled],
    }
    if escalated:
        return _problem(
            "failures",
            f"{counted(len(escalated), 'failure')} escalated; newest: {escalated[0].description}",
            f"{escalated[0].advice}; `headwater failures` lists the ids",
            **details,
        )
    if unhandled:
        return _problem(
            "failures",
            f"{counted(len(unhandled), 'failure')} not handled by any strategy; newest: "
            f"{unhandled[0].description}",
            "run `headwater heal`, or `headwater up`",
            **details,
        )
    handled = sum(each.status != WAITING for each in found)
    message = f"{len(found)} open, {handled} in automatic recovery" if found else "none open"
    return _ok("failures", message, **details)
