"""The commands that resolve an incident. Pure."""

from __future__ import annotations

from typing import NamedTuple

from headwater.fleet.components import reported_agent
from headwater.fleet.failures.alerts import Alert, words_for
from headwater.fleet.failures.incidents import FINISHED, WAITING, Incident
from headwater.fleet.failures.reports import STRATEGY

_START_NODE = ("Start a node", "node run MODULE:CLASS")
_REPAIRS: dict[str, list[tuple[str, str]]] = {
    "TopicLost": [
        ("If only tables are lost, derive them again", "rebuild"),
        ("If events are lost, restore the backup", "restore-cluster --from URL"),
    ],
    "FeedLag": [("Start an instance", "feed --to={name}")],
    "PartitionParked": [("If no release can read the record", "skip-record PARTITION@OFFSET")],
    "BackupFailing": [("Try a pass", "backup once")],
    "BackupStale": [("If it will not run again", "backup release")],
    "ExpiryOverdue": [("Start retention", "retain")],
    "AuditOverdue": [("Add a detector", "detect")],
    "AgentFailing": [("Stop it until the cause is removed", "stop -- {name}")],
    "StateTooNew": [_START_NODE],
    "NoNodeForKind": [_START_NODE],
    "NodesFull": [_START_NODE],
    "QueueStalled": [("End an agent that holds a place", "cancel ID")],
    "AgentsNotClaimed": [("Start a detector", "detect")],
    "AgentsNotWoken": [("Start a compactor", "compact")],
    "ScheduleBlocked": [("Cancel that run", "cancel ID")],
    "SourceDeadLetters": [("After a fix, deliver them again", "dead-letters redeliver MODULE")],
    "SourceUnread": [_START_NODE],
    "EffectUnknown": [
        ("If the call took place", "effects confirm -- {name} KEY"),
        ("If it did not", "effects withdraw -- {name} KEY"),
        ("Then start the agent", "start -- {name}"),
    ],
    "DrillFailed": [("If you no longer run this drill", "drill forget {name}")],
    "DrillOverdue": [
        ("Run it now", "drill {name} --shadow"),
        ("If you no longer run this drill", "drill forget {name}"),
    ],
    "ServiceCrashLooping": [("Start it, and watch its log", "-v {service}")],
    "ServiceStalled": [("After ending it, start it again", "{service}")],
}
"""By alert, the commands that follow the one of its rule. An alert is missing if that one resolves
it, or if its cause is outside of Headwater.
"""


class Remedy(NamedTuple):
    """A command's arguments, and when to run it."""

    caption: str
    words: tuple[str, ...]


def alert_remedies(alert: Alert) -> list[Remedy]:
    """The alert's advice, and then its repairs."""
    found = [Remedy(alert.advice, alert.words)]
    for caption, command in _REPAIRS.get(alert.name, ()):
        is_for_one = "{name}" in command and alert.component.startswith("kind:")
        needs_service = "{service}" in command and not words_for("{service}", alert.component, "")
        if not (is_for_one or needs_service):
            found.append(Remedy(caption, words_for(command, alert.component, alert.failure_id)))
    return found


def remedies(incident: Incident, alert: Alert | None) -> list[Remedy]:
    """What a person can do now. Nothing while a strategy is at work, or after the end."""
    if alert is None:
        if incident.status != WAITING:
            return []
        is_users = incident.failure is not None and incident.failure.context.get(STRATEGY)
        words = ("heal", "FILE") if is_users else ("heal",)
        return [Remedy("No strategy has begun. If none runs, start them", words)]
    found = [] if alert.name == "Escalation" else alert_remedies(alert)
    acknowledge, resolve = (("acknowledge", incident.failure_id), ("resolve", incident.failure_id))
    if incident.status in FINISHED:
        return [*found, Remedy("After your review, close it", acknowledge)]
    if reported_agent(incident.component) is not None:
        found.append(Remedy("After the repair, clear the report", resolve))
    elif incident.outcome is not None or alert.name == "Escalation":
        found.append(Remedy("After the repair, let automatic recovery continue", resolve))
    if not alert.acknowledged:
        found.append(Remedy("Show others that you have seen it", acknowledge))
    return found


def clearing_call(incident: Incident) -> str:
    """The call that ends a user's report, which outlasts its recovery; empty for other failures."""
    agent_id, failure = reported_agent(incident.component), incident.failure
    if agent_id is None or failure is None or incident.cleared:
        return ""
    return f"hw.clear_failure({agent_id!r}, {failure.subject!r})"
