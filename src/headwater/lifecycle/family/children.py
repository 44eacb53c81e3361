"""Starts an agent's children, and sends their outcomes to it. Any number of processes may do both
at once: each child runs once, and its parent gets one report.

A child is created by compare-and-set on its own chain. If that has a past, the spawn may have been
done, and the child deleted since. But a child reports before its DELETE, and the change that takes
a report crosses the spawn off. So the parent's inbox and then its state tell.

Notes:
- An open agent has ``state.children``, which maps each child's id to its kind, and
  ``state.parent``. Copies such as ``hw.get(id).state`` have neither.
- You can also spawn children outside of nodes, from any thread, and in a transaction.
- Children start in batches once the change is committed. That time does not count towards the
  step's deadline. After a crash, the next owner starts the rest.
- A second spawn of an id with different arguments raises ``AgentExists``, also in a later change.
- Children keep running when their parent finishes.
- A child's report goes to the agent that spawned it, never to a later agent with the same id.
- A parent keeps every child's id, even after the child expires, so that no child runs twice. If
  your agent starts others indefinitely, use ``self.hw.start``.
- A reopened parent needs new ids for new children. If it has taken all reports,
  ``Wait("children")`` without ``until`` raises ``ChangeRejected``.
- A parent gets its child's report even if its inbox is full. If the child was cancelled,
  quarantined or deleted, the report's error says so.
- ``retry=True`` does nothing while the child runs, while its report is unread, or after it has
  succeeded. Headwater does not limit the number of retries.
- A retried child keeps its kind and labels. If its last step raised, that step runs again and finds
  its recorded effects. If the child returned ``Failed``, it makes its effects without a key again.
- A cancelled, deleted or quarantined child does not run again. Its parent gets a report with that
  error. If you restore a parent while a retry runs, it still gets the report of that retry.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache, partial
from itertools import islice
from typing import Protocol

from headwater.concurrency.staged import CALLS_PER_BATCH, Staged, apart
from headwater.diagnostics.tracing import continuing
from headwater.errors import AgentExists, AgentNotFound, TooLarge
from headwater.lifecycle.family.child_reports import Report, outcome_for, send_owed_reports
from headwater.lifecycle.start_request import StartRequest
from headwater.producer.publish.staged_calls import reading_recent_agent
from headwater.producer.sessions.context import Context
from headwater.recovery import Recovered
from headwater.state.model import Document, new_document
from headwater.state.runtime.child_reports import RETRY, own_round
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.lifecycle import (
    REPORTED,
    SPAWNED,
    AgentOutcome,
    StartRecord,
    cancel_reason,
    outcome_of,
    parent_of,
    start_of,
)
from headwater.state.runtime.spawns import Spawn, report_key, spawns_of
from headwater.state.values.conversion import Stored

log = logging.getLogger("headwater.client")


RetryChild = Callable[[Recovered, Spawn], bool]
"""``AgentLives.retry``."""


class StartChild(Protocol):
    """``AgentLives.starting``."""

    def __call__(self, agent_id: str, request: StartRequest, *, found: Recovered) -> Staged[bool]:
        """Start an agent."""


class Children:
    """Spawns and reports for one client. Thread-safe."""

    def __init__(
        self,
        context: Callable[[], Context],
        start: StartChild,
        retry: RetryChild,
        is_under_way: Callable[[Recovered], Staged[bool]],
    ) -> None:
        self._is_under_way = is_under_way
        self._context = context
        self._start = start
        self._retry = retry

    def complete(self, found: Recovered) -> None:
        """Start the children in an agent's outbox, report its outcome, and send it the reports that
        a restore owes. Changes no state.
        """
        document = found.agent.document
        self.start(found.agent_id, found.version, spawns_of(document))
        if outcome_of(document) is not None:
            self.report(found.agent_id, document)
        send_owed_reports(self._context(), found.agent_id, document, found.version)

    def start(self, parent: str, version: int, spawns: Mapping[str, Spawn]) -> None:
        """Start the children that a parent's outbox had at ``version``. If one cannot exist, the
        parent gets that as its report.
        """
        is_alive = cache(partial(self._context().lives.has_version, parent))
        calls = (self._starting(parent, version, *each, is_alive) for each in spawns.items())
        while batch := list(islice(calls, CALLS_PER_BATCH)):
            for outcome in self._context().batcher.together(batch):
                outcome.result()

    def _starting(
        self,
        parent: str,
        version: int,
        agent_id: str,
        spawn: Spawn,
        is_alive: Callable[[int], bool],
    ) -> Staged[None]:
        if spawn.retry:
            yield from apart()
            self._run_again(parent, version, agent_id, spawn)
            return
        found = yield from reading_recent_agent(self._context().recovery, agent_id)
        spawned = runtime_of(found.agent.document).get(SPAWNED)
        is_own = parent_of(found.agent.document) == parent and spawned and is_alive(spawned)
        if is_own and REPORTED in runtime_of(found.agent.document):
            yield from apart()
            self._report_again(parent, version, found, spawn)
        if is_own and (yield from self._is_under_way(found)):
            return
        start = StartRecord(**spawn.start)._replace(parent=parent)
        check = partial(self._parent_version, parent, version)
        request = StartRequest(start, Stored(spawn.task), spawn.version, parent_version=check)
        try:
            with continuing(spawn.trace):
                yield from self._start(agent_id, request, found=found)
        except AgentNotFound as error:
            log.debug("agent %s is not started again: %s", agent_id, error)
        except (AgentExists, TooLarge) as error:
            self.send_report(agent_id, start, AgentOutcome(None, str(error)), version)

    def _report_again(self, parent: str, version: int, child: Recovered, spawn: Spawn) -> None:
        """After a partial restore or rebuild, a parent may repeat a spawn whose report is lost."""
        if outcome := outcome_for(parent, child, new_document()):
            with suppress(AgentNotFound):
                report = Report(child.agent_id, parent, spawn.start["topic"], outcome)
                report.send(self._context(), 0, self._parent_version(parent, version, child))

    def is_child(self, document: Document, parent: str, version: int) -> bool:
        """Whether it is a child of the life that had ``version``, and not of a later one."""
        if parent_of(document) != parent:
            return False
        is_earlier = 0 < runtime_of(document).get(SPAWNED, 0) <= version
        return is_earlier or self._context().lives.has_version(parent, version)

    def _run_again(self, parent: str, version: int, agent_id: str, spawn: Spawn) -> None:
        """A retry is done once the child has its number. One that cannot be done is answered."""
        context = self._context()
        while True:
            found = context.recovery.recover_or_empty(agent_id)
            document = found.agent.document
            is_own = self.is_child(document, parent, version)
            if is_own and runtime_of(document).get(RETRY, 0) >= spawn.retry:
                return
            if (answer := _instead_of_retry(document, is_own=is_own)) is not None:
                report = Report(agent_id, parent, spawn.start["topic"], answer)
                report.send(context, -spawn.retry, version)
                return
            with suppress(AgentNotFound):
                if self._retry(found, spawn):
                    return

    def _parent_version(self, parent: str, version: int, child: Recovered) -> int:
        if not child.head.sequence:
            return version
        context, agent_id = self._context(), child.agent_id
        if context.inboxes.has_key(parent, report_key(agent_id)):
            raise AgentNotFound(f"agent {agent_id!r} has reported to its parent")
        found = context.recovery.recover_or_empty(parent)
        if agent_id not in spawns_of(found.agent.document):
            raise AgentNotFound(f"agent {agent_id!r} is no longer in its parent's outbox")
        if found.version != version and not context.lives.has_version(parent, version):
            raise AgentNotFound(f"the parent of agent {agent_id!r} was deleted")
        return version

    def report(self, agent_id: str, document: Document, error: str = "") -> None:
        """Send a child's outcome to its parent, once; ``error`` if it has not finished."""
        start, runtime = start_of(document), runtime_of(document)
        if start is None or REPORTED in runtime:
            return
        outcome = outcome_of(document) or AgentOutcome(None, error)
        self.send_report(agent_id, start, outcome, runtime.get(SPAWNED), own_round(document))

    def send_report(
        self,
        agent_id: str,
        start: StartRecord,
        outcome: AgentOutcome,
        parent_version: int | None,
        round_: int = 0,
    ) -> None:
        """Send to the life of the parent that had ``parent_version``, which format 3 omits."""
        if start.parent is not None:
            report = Report(agent_id, start.parent, start.topic, outcome)
            report.send_first(self._context(), parent_version, round_)


def _instead_of_retry(child: Document, *, is_own: bool) -> AgentOutcome | None:
    """What to report of a child that cannot run again; None if it can."""
    if not is_own:
        why = "another agent has its id" if child["session_id"] else "it was deleted"
        return AgentOutcome(None, why)
    if (outcome := outcome_of(child)) is None:
        return AgentOutcome(None, "it was not run again: it is quarantined, or has not ended")
    return outcome if outcome.error is None or cancel_reason(child) is not None else None
