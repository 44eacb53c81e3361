"""One run of an agent on a node, and the calls of its class's methods."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

from headwater.config.convert import as_duration
from headwater.errors import EffectUnknown, HeadwaterError
from headwater.node.hosted import HostedAgent, ReplayedAgent
from headwater.node.limits.kind_queue import RunningPlace
from headwater.producer.effects.interrupted_calls import awaits_call
from headwater.producer.sessions.current import as_current
from headwater.producer.sessions.session import Session
from headwater.producer.steps.cycle import StepCycle
from headwater.producer.steps.session_control import SessionControl
from headwater.producer.steps.waits import StepWaits
from headwater.state.runtime.ledger import CLEAN_UP, RecordedEffect, unknown_effects

_CALL_POLL = timedelta(milliseconds=250)
_NOT_AWAITED = "; this agent's step is async, so decide_effects must be too, and await its calls"


class AgentRun:
    """One run of an agent, from a claim until it is released or abandoned: the session, and the
    object whose steps are called.

    Once its slot has another run, or none, results of this one's steps are ignored.
    ``interrupted`` says that it was abandoned during a step.
    """

    __slots__ = (
        "__weakref__", "_agent", "_decided_for", "_make", "check", "control", "cycle", "handle",
        "interrupted", "is_built_in", "is_cancelled", "is_deciding", "place", "session", "task",
        "timer", "waits",
    )  # fmt: skip

    def __init__(
        self,
        session: Session,
        make: Callable[[], HostedAgent],
        handle: Any,
        cycle: StepCycle | None = None,
    ) -> None:
        self.cycle = cycle or StepCycle(session)
        self.session = session
        self.control = SessionControl(session)
        self.handle = handle
        self.interrupted = self.is_built_in = False
        self.is_cancelled = False
        """Whether a cancellation has asked the node to release the agent."""
        self.is_deciding = False
        """Whether a clean-up, or the agent's end, waits for its effects to be decided."""
        self._decided_for: bool | None = None
        """Once its effects are decided: whether that was for ``on_failure``."""
        self.place: RunningPlace | None = None
        self.check: Callable[[AgentRun], None] | None = None
        """Raises if the step that has begun may no longer be called."""
        self.task: Any = None
        self.timer: Any = None
        self.waits: StepWaits | None = None
        """Those of its step, unless that has returned."""
        self._make = make
        self._agent: HostedAgent | None = None

    def invalidate(self, error: HeadwaterError) -> None:
        """Refuse all further changes with this error, and :meth:`end_waits`."""
        self.control.invalidate(error)
        self.end_waits(error)

    def end_waits(self, error: HeadwaterError) -> None:
        """Raise an error in the waits of the step, including those of its tasks and threads."""
        if self.waits is not None:
            self.waits.interrupt(error)

    def restart_step(self) -> None:
        """After a loop's interruption: let its step be repeated as after a crash."""
        self.control.restart_step()
        self._decided_for = None

    def step(self) -> Any:
        """Call the agent's step. The first one also creates the agent's object, and lets it decide
        its unknown effects, so that an error or a delay there counts as one of the step.

        Returns as :meth:`StepCycle.end` does; for an asynchronous agent, a coroutine.
        """
        if self.handle is not self.session:
            return self._step_async()
        try:
            with as_current(self.session):
                result = self._call_step() if self.cycle.begin() else None
        except Exception:
            self.control.fail_effects()
            raise
        # In this order: a step whose result is lost is repeated, and must find its effects.
        result = self.cycle.end(result)
        self.control.end_effects()
        return result

    async def _step_async(self) -> Any:
        try:
            with as_current(self.session):
                result = await self._call_step() if self.cycle.begin() else None
        except Exception:
            await self.control.fail_effects_async()
            raise
        result = await self.cycle.end_async(result)
        await self.control.end_effects_async()
        return result

    def _call_step(self) -> Any:
        cycle = self.cycle
        if (stop := cycle.undecided_clean_up()) is not None:
            raise unknown_effects(self.session.agent_id, [stop])
        agent = self._agent = self._make() if self._agent is None else self._agent
        is_decided = self._decided_for == cycle.calls_on_failure and not cycle.only_ends
        if is_decided or isinstance(agent, ReplayedAgent):
            return self._call(agent)
        self.is_deciding = cycle.is_cleaning or cycle.only_ends
        if self.is_deciding and self._awaits_call(agent):
            return self._as_result(_CALL_POLL)
        if effects := self._undecided():
            return self._step_after_decision(agent, effects)
        return self._call(agent)

    def _awaits_call(self, agent: HostedAgent) -> bool:
        deadline_s = as_duration(type(agent).deadline, "deadline").total_seconds()
        return awaits_call(self.control.ledger_writer(), deadline_s)

    def _undecided(self) -> list[RecordedEffect]:
        if self.is_deciding:  # no step follows that could diverge
            return self.control.ledger_writer().entries().unanswered()
        return [each for each in self.session.effect.pending() if each.key != CLEAN_UP]

    def _call(self, agent: HostedAgent) -> Any:
        self._decided_for, self.is_deciding = self.cycle.calls_on_failure, False
        if self.check is not None:
            self.check(self)
        if self.cycle.only_ends:
            return self._as_result(None)
        if not self.cycle.is_cleaning:
            return agent.step(self.handle)
        clean_up = agent.on_failure if self.cycle.calls_on_failure else agent.on_cancel
        return self._as_result(clean_up(self.handle))

    def _as_result(self, result: Any) -> Any:
        return result if self.handle is self.session else _awaited(result)

    def _step_after_decision(self, agent: HostedAgent, effects: Sequence[RecordedEffect]) -> Any:
        decision = agent.decide_effects(self.handle, effects)
        if self.handle is not self.session:  # an asynchronous agent's
            return self._step_after(decision, agent)
        self._check_decided()
        return self._call(agent)

    async def _step_after(self, decision: Any, agent: HostedAgent) -> Any:
        if inspect.isawaitable(decision):
            await decision
        is_plain = type(agent).decide_effects is not HostedAgent.decide_effects
        self._check_decided(_NOT_AWAITED if is_plain and not inspect.isawaitable(decision) else "")
        return await self._call(agent)

    def _check_decided(self, hint: str = "") -> None:
        if effects := self._undecided():
            error = unknown_effects(self.session.agent_id, effects)
            raise EffectUnknown(f"{error}{hint}", effects)


async def _awaited(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result
