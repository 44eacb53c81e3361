"""Sends children's reports: each child's first, and those that a restore of the parent owes.

Any number of processes may do so at once, and none writes to the parent's state.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import NamedTuple

from headwater.concurrency.staged import Staged, alone
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import AgentNotFound, HeadwaterError, TooLarge, Unprovable
from headwater.log.messages.inboxes import has_key, inbox_id
from headwater.producer.sessions.context import Context
from headwater.recovery import Recovered
from headwater.recovery.bulk import look_many
from headwater.recovery.history.time_travel import last_state
from headwater.state.model import Document
from headwater.state.runtime.child_reports import (
    FORMER,
    TOPICS,
    USUAL_TOPIC,
    owed_reports,
    own_round,
    round_of,
)
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.lifecycle import (
    REPORTED,
    AgentOutcome,
    Failed,
    outcome_of,
    parent_of,
    start_of,
)
from headwater.state.runtime.spawns import report_key
from headwater.state.values.conversion import Stored

log = logging.getLogger("headwater.client")


class Report(NamedTuple):
    """A child's message to its parent."""

    child: str
    parent: str
    topic: str
    outcome: AgentOutcome

    def send_first(self, context: Context, parent_version: int | None, own: int = 0) -> None:
        """Send it to the life that had ``parent_version``, or to the one that continues it after an
        undone deletion. Without a version, that is the present one. ``own`` is the child's round.
        """
        crash_point("report.before_send")
        if parent_version is not None and self.send(context, own, parent_version):
            return
        try:
            found = context.recovery.recover_or_empty(self.parent)
        except Unprovable:
            if parent_version is not None:
                raise
            self.send(context, own, None)  # it gets its messages after its repair
            return
        round_ = round_of(found.agent.document, self.child)
        is_wanted = round_ or (parent_version is None and found.head.exists)
        if not (is_wanted and self.send(context, round_, found.version)):
            log.info("agent %s has ended after its parent was deleted", self.child)

    def send(self, context: Context, round_: int, parent_version: int | None) -> bool:
        """False if the life that had ``parent_version`` has ended."""
        return alone(self.sending(context, round_, parent_version))

    def sending(self, context: Context, round_: int, parent_version: int | None) -> Staged[bool]:
        """:meth:`send` as a call of a batch."""

        def deliver(value: object, error: str | None) -> Staged[int]:
            payload = Stored({"agent_id": self.child, "value": value, "error": error})
            return context.inboxes.sending(
                self.parent, payload, topic=self.topic, key=report_key(self.child, round_),
                sender=self.child, unlimited=True, life=parent_version,
            )  # fmt: skip

        with suppress(AgentNotFound):
            try:
                yield from deliver(self.outcome.value, self.outcome.error)
            except TooLarge as problem:
                yield from deliver(None, f"its result was not sent: {problem}")
            return True
        return False


def send_owed_reports(context: Context, parent: str, document: Document, version: int) -> None:
    """Send the reports that a restore owes a parent, which has this state at ``version``. A child
    that is still running sends its own.
    """
    if not (owed := owed_reports(document)):
        return
    inbox = inbox_of(context, parent)
    unsent = [child for child, n in owed.items() if not has_key(inbox, report_key(child, n))]
    for found in _provable(context, unsent):
        if (outcome := outcome_for(parent, found, inbox)) is not None:
            topic = _topic_of(context, parent, document, found)
            Report(found.agent_id, parent, topic, outcome).send(
                context, owed[found.agent_id], version
            )


def _topic_of(context: Context, parent: str, document: Document, child: Recovered) -> str:
    """A parent of format 3 does not note topics."""
    noted: dict[str, str] = runtime_of(document).get(TOPICS, {})
    if child.agent_id in noted:
        return noted[child.agent_id]
    if not child.agent.document["session_id"]:
        child = last_state(context.recovery, child.agent_id, child.version) or child
    start = start_of(child.agent.document)
    return start.topic if start and start.parent == parent else USUAL_TOPIC


def try_owed_reports(context: Context, agent_id: str, document: Document, version: int) -> None:
    """:func:`send_owed_reports` after a RESTORE, which counts whatever becomes of this."""
    try:
        send_owed_reports(context, agent_id, document, version)
    except HeadwaterError as error:
        log.warning("agent %s: its children's reports are not repeated yet: %s", agent_id, error)


def outcome_for(parent: str, child: Recovered, inbox: Document) -> AgentOutcome | None:
    """What to report of a child; None if it will do so itself."""
    document = child.agent.document
    if parent_of(document) != parent:
        is_taken = document["session_id"]
        return AgentOutcome(None, "another agent has its id" if is_taken else "it was deleted")
    runtime = runtime_of(document)
    if (outcome := outcome_of(document)) is not None:
        return outcome
    if REPORTED not in runtime:  # only a quarantine is reported without that entry
        was_sent = has_key(inbox, report_key(child.agent_id, own_round(document)))
        return AgentOutcome(None, "it was quarantined") if was_sent else None
    former = runtime.get(FORMER, {"error": "it was restored to a version without a result"})
    return AgentOutcome(former.get("value"), former.get("error"))


def _provable(context: Context, agent_ids: Collection[str]) -> Iterator[Recovered]:
    """The agents, existing or not. The error of any is raised after the others."""
    errors = []
    for found in look_many(context.recovery, agent_ids) if agent_ids else ():
        if isinstance(found, Failed):
            errors.append(found.error)
        else:
            yield found
    if errors:
        raise errors[0]


def inbox_of(context: Context, agent_id: str) -> Document:
    """The newest state of an agent's inbox."""
    return context.recovery.recover_or_empty(
        inbox_id(agent_id, context.recovery.partitions)
    ).agent.document
