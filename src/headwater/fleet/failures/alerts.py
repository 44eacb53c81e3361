"""Alerts: the escalations that are not resolved, by name and with what to do about them.

An escalation is either that of a failure, or that of a :class:`Condition`. The latter has no other
records, and its id ends with the name of its alert.

Restarting the process that observed a problem does not resolve its alert. An alert that is resolved
by hand fires again if its cause remains. A problem with an agent, a compactor or the backup must
last for 5 s to fire, and be gone for 5 s to resolve. ``doctor`` shows it at once, even without
``heal``.

- BrokersUnreachable fires once the lease of ``heal`` has been expired for five leases, and at least
  10 s. Each instance sends it directly, even if it has never reached Kafka. After the outage,
  compactors, backup and retention have a minute to catch up before their alerts fire.
- CompactorLag resolves at half of ``max_compactor_lag``.
- FeedLag fires after one to two times ``max_compactor_lag``, whether or not the feed runs.
- ReconcilerFailing fires after a minute, also if the compactor cannot read ``routes``.
- BackupFailing fires after two failed passes in a row.
- BackupExpiring fires about a minute after a rule is added, or after the next ``backup once``. It
  resolves up to 20 minutes after the rule is removed, and ``backup status`` shows that at once.
- BackupStale fires after a third of ``--hold``. Retention raises it, so it also covers a backup
  that is stopped or runs from cron.
- ExpiryOverdue also fires if retention has not run for an hour, even without keep times, because
  erasure needs it too. A delay of up to ten minutes is normal.
- AuditOverdue gives a new detector 15 minutes to catch up.
- AgentFailing quotes the error from when it fired, and ``doctor`` shows the latest. It resolves
  when a step succeeds, or the agent is paused, stopped, quarantined or deleted.
- AgentPaused does not fire for a pause by a person, or for a child, which fails instead.
- MessageSetAside also covers agents that programs open. It resolves when all such messages are
  taken or dropped, or the agent is deleted. A cancelled agent never takes them.
- AgentFailing, AgentPaused, MessageSetAside and StateTooNew fire separately for the first ten
  agents of a kind. Any further agents share one alert for ``kind:NAME``.
- EffectUnknown covers only hosted agents.
- SourceDeadLetters and SourceRewound cover the last hour. The former also resolves if its node
  restarts. The latter names one partition, and the node's log names any others.
- SourceUnread fires after one to two times ``max_overdue``. It needs the group's committed offsets,
  which exist once the source has read a record, and ``Describe`` on the group and its topic.
- ServiceDown fires if no new instance starts within 10 s. A clean shutdown causes only a warning in
  ``doctor``.
- ServiceCrashLooping reports no further crashes, and resolves when an instance has run for a
  minute.
- DrillFailed resolves when the drill passes, and DrillOverdue when it runs, even by hand.
"""

from __future__ import annotations

import dataclasses
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from hashlib import sha256
from typing import NamedTuple

from msgspec.structs import replace

from headwater.concurrency.clock import wall_ms
from headwater.diagnostics.text import shell_line
from headwater.fleet.components import SERVICES, agent_component, kind_component, role_of
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.drills import drill_conditions
from headwater.fleet.failures.overdue import DueAgent, due_agents, evident_conditions
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import (
    AgentMode,
    AgentReport,
    Escalation,
    EscalationStatus,
    FailureEvent,
    FailureType,
    ProcessRole,
    Route,
    RouteStatus,
    Severity,
)
from headwater.fleet.routes.table import RouteTable

DRILL_LABEL = {"drill": "true"}
"""Marks the alerts that a drill provokes, for Alertmanager and in the metric."""
FAILED_STEPS = 3
"""An agent is failing after so many failed steps in a row."""
_AGENTS_OF_KIND = 10
"""So many agents of a kind get an alert of their own; the others share one."""


class AlertRule(NamedTuple):
    """What to do about an alert. In ``command``, ``{name}`` is that of its component. The
    escalation of a condition gets this ``type`` and ``severity``. ``for_kind`` is the command where
    many agents share the alert.
    """

    advice: str
    command: str
    type: FailureType = FailureType.DATA_INCONSISTENCY
    severity: Severity = Severity.HIGH
    for_kind: str = "nodes --agents"


EXPIRY_OVERDUE_S = 3600
RULES = {
    "BrokersUnreachable": AlertRule(
        "No agent can change its state. Check the brokers, the network and the credentials.",
        "doctor", FailureType.NETWORK_PARTITION, Severity.CRITICAL,
    ),
    "BrokersSlow": AlertRule(
        "Agents are slow, and no node is at fault. Check the brokers' load, disks and network.",
        "doctor", FailureType.PERFORMANCE_DEGRADATION, Severity.MEDIUM,
    ),
    "TopicLost": AlertRule(
        "No process can start. Rebuild the tables or restore the backup, as this command advises.",
        "doctor", severity=Severity.CRITICAL,
    ),
    "CompactorLag": AlertRule(
        "Recoveries get slower, and sleeping agents wait. Start a compactor, or one more.",
        "compact", FailureType.PERFORMANCE_DEGRADATION, Severity.MEDIUM,
    ),
    "FeedLag": AlertRule(
        "Its rows are old, and erased agents stay. Start an instance, or delete its topic.",
        "doctor", FailureType.PERFORMANCE_DEGRADATION, Severity.MEDIUM,
    ),
    "PartitionParked": AlertRule(
        "Its agents get no new snapshots. Find the record that blocks it, and the remedy.",
        "doctor",
    ),
    "ReconcilerFailing": AlertRule(
        "Interrupted starts, stops and deletions are not completed. Remove the cause of the error.",
        "doctor --role compactor",
    ),
    "BackupFailing": AlertRule(
        "New changes have no second copy. Restore access to the backup's location.",
        "backup status",
    ),
    "BackupExpiring": AlertRule(
        "A rule of its bucket deletes or archives the backup. Exclude the backup from that rule.",
        "backup status",
    ),
    "BackupStale": AlertRule(
        "Start the backup, or release it if it will not run again.", "backup run"
    ),
    "ExpiryOverdue": AlertRule(
        "Data outlives its keep time. Start retention, read its log, or add an instance.",
        "doctor --role retention", FailureType.TIMEOUT,
    ),
    "AuditOverdue": AlertRule(
        "Damage may go unnoticed. Read the detectors' logs for errors, or add a detector.",
        "verify", severity=Severity.MEDIUM,
    ),
    "AgentFailing": AlertRule(
        "Its node keeps retrying. Read the traceback, and remove the cause of the error.",
        "history --timeline -- {name}", FailureType.PERFORMANCE_DEGRADATION, Severity.MEDIUM,
        "agents --kind={name} --status=failing",
    ),
    "AgentPaused": AlertRule(
        "Its node has stopped retrying. Remove the cause of the error, then resume the agent.",
        "resume -- {name}", FailureType.PERFORMANCE_DEGRADATION, for_kind="resume --kind={name}",
    ),
    "MessageSetAside": AlertRule(
        "The agent may wait for it. Remove the cause of the error, then deliver it again.",
        "redeliver -- {name}", for_kind="redeliver --all",
    ),
    "StateTooNew": AlertRule(
        "Start a node with the code that wrote this state, or newer.", "locate -- {name}",
        for_kind="nodes",
    ),
    "NoNodeForKind": AlertRule(
        "Start a node with this kind. For schedules, any node will do.", "nodes",
        FailureType.TIMEOUT,
    ),
    "NodesFull": AlertRule(
        "Add a node with this kind, or raise --max-agents or --threads.", "nodes --agents",
        FailureType.RESOURCE_EXHAUSTION,
    ),
    "QueueStalled": AlertRule(
        "Find what holds the places or permits. End it, or raise the limit.", "locate -- {name}",
        FailureType.TIMEOUT, Severity.MEDIUM, "agents --kind={name} --status=running",
    ),
    "AgentsNotClaimed": AlertRule(
        "Check that a detector runs, and search the nodes' logs for these agents.", "doctor",
        FailureType.TIMEOUT,
    ),
    "AgentsNotWoken": AlertRule(
        "Start a compactor, or remove what stops it. The agents then continue.", "doctor",
        FailureType.TIMEOUT,
    ),
    "ScheduleBlocked": AlertRule(
        "Let that run finish, or cancel it. The schedule then continues.", "schedules list",
        FailureType.TIMEOUT, Severity.MEDIUM,
    ),
    "SourceDeadLetters": AlertRule(
        "No agent got these records. Read their reasons, and redeliver them after a fix.",
        "dead-letters --limit 20", severity=Severity.MEDIUM,
    ),
    "SourceBlocked": AlertRule(
        "Its records wait in Kafka. Read the node's log, and remove the cause.", "doctor",
        FailureType.PERFORMANCE_DEGRADATION,
    ),
    "SourceUnread": AlertRule(
        "Start a node with this source. If the source is retired, delete its consumer group.",
        "nodes", FailureType.TIMEOUT,
    ),
    "SourceRewound": AlertRule(
        "Agents keep what they got of the lost records. Find out why the topic lost them.",
        "doctor", severity=Severity.MEDIUM,
    ),
    "EffectUnknown": AlertRule(
        "Find out whether the call took place, confirm or withdraw it, then start the agent.",
        "effects --agent={name}",
    ),
    "DrillFailed": AlertRule(
        "A real failure may not be recovered. Remove the cause, then run the drill again.",
        "drill {name} --shadow", FailureType.PERFORMANCE_DEGRADATION,
    ),
    "DrillOverdue": AlertRule(
        "Restart its scheduler, or end its schedule with `headwater drill forget DRILL`.",
        "drill history", FailureType.TIMEOUT, Severity.MEDIUM,
    ),
    "ServiceDown": AlertRule(
        "Read the end of its log, and start it.", "{service}", FailureType.NODE_FAILURE
    ),
    "ServiceCrashLooping": AlertRule(
        "Read its log, and check its memory limit.", "failures --all", FailureType.NODE_FAILURE
    ),
    "ServiceStalled": AlertRule(
        "It runs, but does no work. Read its log, and restart it.", "doctor", FailureType.TIMEOUT
    ),
    "Escalation": AlertRule(
        "See what happened and what automatic recovery has tried.", "incident {id}"
    ),
}  # fmt: skip
"""All alerts, by name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Alert:
    """An escalation for a person. ``since`` is in milliseconds since 1970. ``command`` is quoted
    for the shell, and ``words`` are its arguments without quotes. ``drill`` says whether a drill
    has provoked it.
    """

    name: str
    failure_id: str
    severity: Severity
    component: str
    message: str
    since: int
    acknowledged: bool
    advice: str
    command: str
    words: tuple[str, ...] = ()
    drill: bool = False

    @classmethod
    def of(cls, escalation: Escalation) -> Alert:
        """The alert of an escalation."""
        name = condition_name(escalation) or _failure_name(escalation)
        rule = RULES.get(name, RULES["Escalation"])
        is_shared = escalation.component.startswith("kind:") and "{name}" in rule.command
        command = rule.for_kind if is_shared else rule.command
        words = words_for(command, escalation.component, escalation.failure_id)
        return cls(
            name=name,
            failure_id=escalation.failure_id,
            severity=escalation.severity,
            component=escalation.component,
            message=escalation.message,
            since=escalation.opened_at,
            acknowledged=escalation.status is EscalationStatus.ACKNOWLEDGED,
            advice=rule.advice,
            command=shell_line(["headwater", *words]),
            words=words,
            drill=bool(escalation.drill),
        )


def words_for(command: str, component: str, failure_id: str) -> tuple[str, ...]:
    """The arguments of a rule's command, for one alert."""
    kind, _, name = component.partition(":")
    role = role_of(name if kind == "service" else component)
    return tuple(
        word.format(name=name, id=failure_id)
        for word in command.replace("{service}", SERVICES.get(role, "") if role else "").split()
        if word != "--" or name.startswith("-")
    )


def condition_name(escalation: Escalation) -> str:
    """The name of its condition; empty for the escalation of a failure."""
    found = re.fullmatch(r"[0-9a-f]{16}-([A-Z]\w+)", escalation.failure_id)
    return found[1] if found else ""


def _failure_name(escalation: Escalation) -> str:
    if escalation.type is FailureType.NODE_FAILURE:
        return "ServiceDown" if role_of(escalation.component) in SERVICES else "Escalation"
    return "EffectUnknown" if escalation.component.startswith("effects:") else "Escalation"


def escalation_of(condition: Condition, mark: str, now_ms: int, by: str = "") -> Escalation:
    """A new escalation. ``mark`` distinguishes it from earlier ones of the same condition."""
    name, component, message = condition
    rule = RULES.get(name, RULES["Escalation"])
    digest = sha256(f"{name}\0{component}\0{mark}".encode(errors="replace")).hexdigest()
    return Escalation(
        failure_id=f"{digest[:16]}-{name}",
        type=rule.type,
        severity=rule.severity,
        component=component,
        message=message,
        by=by,
        opened_at=now_ms,
        updated_at=now_ms,
    )


def resolved(escalation: Escalation, now_ms: int, by: str) -> Escalation:
    """The end of an escalation."""
    return replace(escalation, status=EscalationStatus.RESOLVED, by=by, updated_at=now_ms)


def firing(escalations: Iterable[Escalation]) -> list[Alert]:
    """The alerts, the most severe first, then the newest. Of each id the last record counts."""
    last = {each.failure_id: each for each in escalations}.values()
    alerts = [Alert.of(each) for each in last if each.status is not EscalationStatus.RESOLVED]
    return sorted(alerts, key=lambda each: (-list(Severity).index(each.severity), -each.since))


def strategies_down(failures: Iterable[FailureEvent]) -> Condition | None:
    """The one failure that no strategy can escalate: that of the last instance of them."""
    for failure in failures:
        if not failure.resolved and role_of(failure.component) is ProcessRole.STRATEGIES:
            message = "no strategies run: failures are not repaired, and alerts are not sent"
            return Condition("ServiceDown", failure.component, message)
    return None


def current_alerts(
    escalations: Iterable[Escalation],
    failures: Iterable[FailureEvent],
    live: Collection[NodeProcess],
    routes: RouteTable,
    *,
    max_overdue: timedelta | None = timedelta(minutes=1),
    unwoken: Iterable[DueAgent] = (),
) -> list[Alert]:
    """The alerts of these escalations, and those that failures, live processes and routes would
    raise if the strategies ran; the latter have no id. A condition has its present message.
    ``max_overdue`` is None if ``live`` may lack processes.
    """
    alerts = firing(escalations)
    open_ = {(each.name, each.component) for each in alerts}
    conditions = observed_conditions(live, routes.get, route_conditions(routes), open_)
    observed = [*conditions, strategies_down(failures)]
    if max_overdue is not None:
        before_ms = wall_ms() - max_overdue // timedelta(milliseconds=1)
        observed += evident_conditions(due_agents(routes, live, unwoken), live, before_ms)
    new = (each for each in observed if each is not None and each[:2] not in open_)
    pending = firing(escalation_of(each, "", wall_ms()) for each in new)
    present = {each[:2]: each.message for each in observed if each is not None}
    alerts = [
        dataclasses.replace(each, message=present.get((each.name, each.component), each.message))
        for each in alerts
    ]
    return [*alerts, *(dataclasses.replace(each, failure_id="") for each in pending)]


def is_paused_by_node(route: Route | None) -> bool:
    """Whether an agent is paused because it has no attempts left, and not by a command."""
    if route is None or route.status is not RouteStatus.PAUSED:
        return False
    return route.given_up


def route_conditions(routes: RouteTable) -> list[tuple[str, Condition]]:
    """The conditions that routes show, each with its agent's kind."""
    found = [("", each) for each in drill_conditions(routes, wall_ms())]
    for name, kind in routes.set_aside.items():
        message = f"a message to agent {name} is set aside, because its changes kept failing"
        found.append((kind, Condition("MessageSetAside", agent_component(name), message)))
    for route in (each for each in routes.pending() if each.needed_version):
        name = route.agent_id
        message = f"agent {name} waits for a newer node: {route.reason}"
        found.append((route.kind, Condition("StateTooNew", agent_component(name), message)))
    return found


def observed_conditions(
    live: Iterable[NodeProcess],
    route_of: Callable[[str], Route | None],
    of_routes: Iterable[tuple[str, Condition]],
    open_: Collection[tuple[str, str]] = (),
) -> Iterator[Condition]:
    """The conditions that the heartbeats of live processes show, and :func:`route_conditions`.
    ``open_`` has the names and components of those whose alerts fire.
    """
    by_kind: defaultdict[tuple[str, str], list[Condition]] = defaultdict(list)
    for kind, condition in of_routes:
        by_kind[condition.name, kind_component(kind)].append(condition)
    for process in live:
        yield from process.conditions or ()
        for agent in process.busy.values():
            suspect = agent.restarts >= FAILED_STEPS or agent.state is AgentMode.PAUSED
            if suspect and (found := _agent_condition(agent, route_of(agent.agent_id))):
                by_kind[found.name, kind_component(agent.kind)].append(found)
    for shared, alike in by_kind.items():
        alike.sort(key=lambda each: (each[:2] not in open_, each))
        own = sum(each[:2] in open_ for each in alike)
        # While the shared alert fires, an agent that recovers must not make room for a new alert.
        own = own if shared in open_ else max(own, _AGENTS_OF_KIND)
        yield from alike[:own]
        if rest := alike[own:]:
            # No error's text: an erasure finds only the records of the agent's own component.
            yield Condition(*shared, f"{len(rest)} more of this kind, such as {rest[0].component}")


def _agent_condition(agent: AgentReport, route: Route | None) -> Condition | None:
    name, component = agent.agent_id, agent_component(agent.agent_id)
    if route is not None and is_paused_by_node(route):
        message = f"agent {name} was paused by its node: {route.reason}"
        return Condition("AgentPaused", component, message)
    if agent.state is AgentMode.PAUSED:
        return None
    message = f"the steps of agent {name} keep failing: {agent.last_error}"
    return Condition("AgentFailing", component, message)
