"""The agent that is a schedule. Every node runs its kind.

A run is first decided, by a change that only the owner can make, and then started by
compare-and-set on an id without any record. So any owner may repeat the start, however late.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, ClassVar

from headwater.client.internals import lifecycle_of
from headwater.concurrency.clock import suspended_clock
from headwater.config.levels import EVENTUAL
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import AgentExists, Fenced, SessionClosed, TerminalError, Unavailable
from headwater.fleet.components import agent_component
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.drills import SHADOW_KIND
from headwater.lifecycle.schedules import CHANGES, SchedulePlan, name_of, run_id
from headwater.lifecycle.start_request import StartRequest
from headwater.node.hosted import AgentKind, HostedAgent, kind_of
from headwater.producer.sessions.session import Session
from headwater.producer.steps.cycle import Wait
from headwater.producer.steps.session_control import SessionControl
from headwater.recovery import Recovered
from headwater.state.ids import SCHEDULE_KIND
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.lifecycle import STARTED_AT, StartRecord, outcome_of, start_of
from headwater.state.values.codec import unpack
from headwater.state.values.conversion import Stored

log = logging.getLogger("headwater.node")

_CHECKS_S = (2, 60)
"""The least and the most between two checks of a run for which the next one waits."""


class BlockedSchedules:
    """The schedules of a node whose next run has waited too long for the last one. Thread-safe."""

    def __init__(self) -> None:
        self._found: dict[str, tuple[Condition, float]] = {}

    def report(self, agent_id: str, run: str) -> None:
        """This lasts until the schedule has missed a check here: it may be deleted or moved."""
        message = f"schedule {name_of(agent_id)} is overdue, because its run {run} has not finished"
        condition = Condition("ScheduleBlocked", agent_component(agent_id), message)
        self._found[agent_id] = condition, suspended_clock() + 2 * _CHECKS_S[1]

    def clear(self, agent_id: str) -> None:
        """A schedule continues."""
        self._found.pop(agent_id, None)

    def conditions(self) -> list[Condition]:
        """For the node's heartbeats."""
        for agent_id, (_, until_s) in list(self._found.items()):
            if suspended_clock() >= until_s:
                self.clear(agent_id)
        return [each for each, _ in list(self._found.values())]


class ScheduleAgent(HostedAgent):
    """Each step makes one change of its `SchedulePlan`, or waits."""

    kind = SCHEDULE_KIND
    blocked: ClassVar[BlockedSchedules]

    def step(self, agent: Session) -> Wait | None:
        """Raises no terminal error of its own, for which a node would pause it for good."""
        try:
            plan = SchedulePlan.of(SessionControl(agent).document)
            return self._step(agent, plan, name_of(agent.agent_id))
        except Fenced, SessionClosed:
            raise
        except TerminalError as error:
            raise Unavailable(f"schedule {name_of(agent.agent_id)!r}: {error}") from error

    def _step(self, agent: Session, plan: SchedulePlan, name: str) -> Wait | None:
        if plan.is_starting and plan.last_s is not None:
            self._start(plan, run_id(name, plan.last_s))
            crash_point("schedule.after_start")
            _store(agent, is_starting=False)
        elif agent.state.inbox.peek(CHANGES):
            with agent.change(level=EVENTUAL) as state:
                state.task.update(plan.changed_by(state.inbox.take(CHANGES)).as_stored())
        else:
            return Wait(CHANGES) if plan.paused else self._decide(agent, plan, name)
        return None

    def _decide(self, agent: Session, plan: SchedulePlan, name: str) -> Wait | None:
        now_s = int(agent.now().timestamp())
        if (rewound_s := plan.rewound_at(now_s)) != plan.rewound_s:
            if rewound_s is not None:
                log.warning("schedule %r is ahead of this node's clock; continuing from now", name)
            _store(agent, rewound_s=rewound_s)
            return None
        due_s = plan.next_due(now_s)
        if due_s > now_s:
            return _wait_until(due_s)
        before = "" if plan.last_s is None or plan.overlap == "allow" else run_id(name, plan.last_s)
        run = lifecycle_of(self.hw).recovery.recover_or_empty(before) if before else None
        if run is None or not _is_unfinished(run):
            self.blocked.clear(agent.agent_id)
            _store(agent, **plan.passing(due_s), last_s=due_s, is_starting=True)
        elif plan.overlap == "skip":
            log.info("run %s is skipped: %s has not finished", run_id(name, due_s), before)
            _store(agent, **plan.passing(due_s))
        else:
            late_s = now_s - plan.with_({"missed": "all"}).next_due(now_s)  # of the oldest run
            # A schedule that catches up is late too, but its runs are young.
            age_s = now_s - runtime_of(run.agent.document).get(STARTED_AT, 0) // 1000
            if min(late_s, age_s) >= self.hw.config.max_queue_stall.total_seconds():
                self.blocked.report(agent.agent_id, before)
            return _wait_until(now_s + min(max(late_s // 10, _CHECKS_S[0]), _CHECKS_S[1]))
        return None

    def _start(self, plan: SchedulePlan, agent_id: str) -> None:
        life = lifecycle_of(self.hw)
        if life.recovery.recover_or_empty(agent_id).head.epoch:
            return  # it has been claimed; if that was to stop it, a start would resume it
        with suppress(AgentExists):
            start, task = StartRecord(plan.kind, plan.labels), Stored(unpack(plan.task))
            request = StartRequest(start, task, plan.state_version, parent_version=_refuse_used)
            life.lives.start(agent_id, request)


def _refuse_used(run: Recovered) -> None:
    """Called with the head that the start would extend. That of a deleted run stays in the log."""
    if run.head.sequence:
        raise AgentExists(f"agent {run.agent_id!r} has existed before")


def _is_unfinished(run: Recovered) -> bool:
    document = run.agent.document
    return start_of(document) is not None and outcome_of(document) is None


def _store(agent: Session, **fields: Any) -> None:
    with agent.change(level=EVENTUAL) as state:
        state.task.update(fields)


def _wait_until(at_s: int) -> Wait:
    return Wait(CHANGES, until=datetime.fromtimestamp(at_s, UTC))


def built_in_kinds(
    kinds: Mapping[str, AgentKind], reports: BlockedSchedules | None = None
) -> dict[str, AgentKind]:
    """What a node runs beside ``kinds``. A drill's nodes, which it breaks, run nothing else."""

    class OwnSchedule(ScheduleAgent):
        kind, blocked = SCHEDULE_KIND, reports or BlockedSchedules()

    return {} if SHADOW_KIND in kinds else {SCHEDULE_KIND: kind_of(OwnSchedule)}
