"""A node for tests: one step at a time, by a clock that the test advances."""

from __future__ import annotations

import inspect
import math
import random
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Self

from headwater.client import Client
from headwater.client.internals import lifecycle_of
from headwater.client.migrations import upgrade_session
from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.config.convert import DurationLike, as_count, as_duration
from headwater.errors import (
    ConfigError,
    describe,
)
from headwater.fleet.records import (
    CommandKind,
    FailureEvent,
)
from headwater.fleet.routes.status import LifeStatus, StatusLike
from headwater.kafka.topics.data_format import IN_MEMORY
from headwater.lifecycle.arguments import CLAIM_TIMEOUT
from headwater.log.lifecycle.timeline import Activity
from headwater.log.messages.dead_letters import DeadLetter
from headwater.log.records import IdLike, check_agent_id
from headwater.node.hosted import AgentKind, HostedAgent, kind_of
from headwater.node.ownership.sleepers import SLEEP_AFTER_S
from headwater.producer.ownership.claim import same_session
from headwater.producer.sessions.async_session import AsyncSession
from headwater.producer.sessions.current import as_current
from headwater.producer.sessions.lifetime import own, releasing
from headwater.producer.sessions.session import Session
from headwater.recovery import Recovered
from headwater.recovery.history.time_travel import Moment
from headwater.recovery.history.timeline import TimelineReader
from headwater.state.input_limits import as_list
from headwater.state.model import AgentState
from headwater.state.runtime.inbox import Message
from headwater.state.runtime.lifecycle import (
    KindLike,
    LabelsLike,
    start_of,
)
from headwater.state.values.conversion import Types
from headwater.testing.client import MemoryClient
from headwater.testing.cluster import MemoryCluster
from headwater.testing.faults import CRASH, FaultPlan, is_injected
from headwater.testing.fleet import MemoryFleet
from headwater.testing.memory import MemoryProcess
from headwater.testing.sources import MemoryTopics, deliver_record
from headwater.testing.strategies import run_strategy
from headwater.testing.transactions import SentRecord

_NOT_REACHED = "was not reached: does the scenario reset its mocks?"


class Harness:
    """Runs agents of ``kinds`` in memory, by the code of a node, with or without an event loop.

    :meth:`start`, :meth:`send` and :meth:`advance` return when no step is due, and raise
    AssertionError after ``max_steps``. They raise a step's exception, too; with ``retry``, it is
    handled as on a node and added to ``errors``, as one that says when to try again always is.
    The clock begins at ``now``; a wait for a ``Limit``'s rate moves it. The process dies at
    its point number ``crash_at``, counted from 0. ``faults`` names several, as
    :func:`crash_at_every_point` reports them. ``types`` and ``settings``: see ``connect``.
    An agent sleeps when it has waited for ``sleep_after``; with None, never.
    ``hw`` is the test's own :class:`Client`, as for web handlers. Its waits move the clock.

    Notes:
    - ``max_steps`` counts for each call. Steps that do nothing are not slowed down. A step that
      waits for another agent's step raises AssertionError.
    - An unknown kind raises ``ConfigError``. Without ``retry``, a state that is too new raises
      ``StateTooNew``. A fleet leaves both agents ``pending``.
    - Without ``retry``, a failed step costs no attempt, and the next call repeats it at once.
    - ``tx.consume``, ``snapshots``, ``routes``, ``predict``, ``predict_fleet``, ``derive`` and
      ``reconstruct`` raise ``ConfigError``.
    - ``hw.restore``, ``hw.delete`` and ``hw.schedule`` take no step; follow them with
      ``advance(0)``.
    - Before a wait of ``hw`` gives up, other threads and tasks get two seconds of real time to act.
    - A crash is a ``BaseException``, so ``finally`` blocks run, but in a function they make no
      call. The agents are then ``pending`` until steps run again.
    - No agent becomes ``down``, ``read only`` or ``quarantined``. Every version is kept, and there
      are no automatic checkpoints.
    - A step that cancels its own agent is not interrupted, but its further changes are refused.
    - ``effects_wait`` and ``deadline`` use the real clock, and only async steps have a deadline.
      Effects age by the real clock plus the time that you advance.
    - ``wait_for_message`` uses the harness's clock in a loop's own thread or task, and other agents
      then take their steps. Anywhere else it uses the real clock, and blocks the test.
    - Each change and wait of a loop counts towards ``max_steps``. A plain loop runs on a thread of
      its own, which a waiting one keeps until :meth:`close`.
    - If a loop or its mock stops or cancels that loop, the call returns at once, and takes effect
      at the loop's next stop point. A loop that returns before that keeps its result.
    - Agents expire if you pass ``finished_keep`` or ``idle_keep``. Steps produce spans if you have
      set a tracer provider.
    - :meth:`call` leaves a stopped or paused agent so. :meth:`sent` needs no topic to be created.
    - A hosted graph runs if its saver has no connection of its own, and
      ``HeadwaterSaver(harness.hw)`` reads its threads. Its tasks share writes, so its crash points
      vary, and one run may miss a repeated call.
    """

    def __init__(
        self,
        *kinds: type[HostedAgent],
        now: datetime | None = None,
        retry: bool = False,
        max_steps: int = 10_000,
        crash_at: int | None = None,
        faults: Iterable[str] = (),
        types: Iterable[Any] = (),
        sleep_after: DurationLike | None = SLEEP_AFTER_S,
        **settings: Any,
    ) -> None:
        self.config = Config(bootstrap_servers=IN_MEMORY).with_(**settings)
        self.dead_letters: list[DeadLetter] = []
        self._topics = MemoryTopics()
        self._types = as_list(types, "types")
        now_ms = wall_ms() if now is None else round(now.timestamp() * 1000)
        self._cluster = MemoryCluster(self.config, now_ms)
        awake = None if sleep_after is None else as_duration(sleep_after, "sleep_after")
        plan = FaultPlan(faults)
        plan.names += [] if crash_at is None else [f"{CRASH} {crash_at}"]
        self._fleet = MemoryFleet(
            self._cluster,
            _as_kinds(kinds),
            retry=retry,
            max_steps=max_steps,
            faults=plan,
            sleep_after_s=math.inf if awake is None else awake.total_seconds(),
        )
        self._use_types(kinds)
        self.errors = self._fleet.errors
        self.hw: Client = MemoryClient(MemoryProcess(self._fleet))
        # The application under test may close `hw`, and the test still reads afterwards.
        self._own = MemoryClient(MemoryProcess(self._fleet))

    def _use_types(self, kinds: Sequence[type[HostedAgent]]) -> None:
        classes = [*self._types, *(each for cls in kinds for each in cls.types)]
        self._fleet.recovery.types = Types(classes, max_bytes=self.config.max_state_bytes)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End waiting loops, cancel the tasks that steps have left, and close their event loop."""
        self._fleet.close()
        self.hw.close()

    def start(
        self,
        agent_id: IdLike,
        *,
        kind: KindLike,
        task: Any = None,
        labels: LabelsLike | None = None,
        run: bool = True,
    ) -> bool:
        """As ``Client.start``. Without ``run``, no step is taken yet."""
        return bool(self._caller.start(agent_id, kind=kind, task=task, labels=labels, run=run))

    def send(
        self,
        agent_id: IdLike,
        payload: Any,
        *,
        topic: str = "",
        key: str | None = None,
        sender: str = "",
        start: KindLike | None = None,
        task: Any = None,
        labels: LabelsLike | None = None,
        run: bool = True,
    ) -> int:
        """As ``Client.send``. Without ``run``, no step is taken yet."""
        send = partial(self._caller.send, start=start, task=task, labels=labels, run=run)
        return int(send(agent_id, payload, topic=topic, key=key, sender=sender))

    def feed(
        self,
        topic: str,
        value: Any,
        *,
        key: str | bytes | None = None,
        headers: Mapping[str, str | bytes | None] | None = None,
        run: bool = True,
    ) -> None:
        """Give a record to the kinds that have ``topic`` as a source. ``value`` is bytes, None for
        a tombstone, or else written as JSON. A record that no agent can take is added to
        ``dead_letters``. Where a node would wait and try again, the error is raised.
        """
        record = self._topics.append(topic, key, value, headers or {}, self._cluster.now_ms)
        self.dead_letters += deliver_record(lifecycle_of(self._caller), self._fleet.kinds, record)
        if run:
            self.advance(0)

    def wake(self, *agent_ids: IdLike, kind: KindLike | None = None, run: bool = True) -> list[str]:
        """As ``Client.wake``. Without ``run``, no step is taken yet."""
        return list(self._caller.wake(*agent_ids, kind=kind, run=run))

    def stop_turn(
        self, agent_id: IdLike, *, key: IdLike | int | None = None, run: bool = True
    ) -> bool:
        """As ``Client.stop_turn``. Without ``run``, no step is taken yet."""
        return bool(self._caller.stop_turn(agent_id, key=key, run=run))

    def cancel(
        self,
        *agent_ids: IdLike,
        labels: LabelsLike | None = None,
        reason: str = "",
        clean_up: bool = True,
        timeout: DurationLike | None = None,
        run: bool = True,
    ) -> list[str]:
        """As ``Client.cancel``. Without ``run``, no step is taken yet."""
        cancel = partial(self._own.cancel, labels=labels, reason=reason, clean_up=clean_up, run=run)
        return list(cancel(*agent_ids, timeout=CLAIM_TIMEOUT if timeout is None else timeout))

    def redeliver(self, agent_id: IdLike, *message_ids: int, run: bool = True) -> list[int]:
        """As ``Client.redeliver``. Without ``run``, no step is taken yet."""
        return list(self._caller.redeliver(agent_id, *message_ids, run=run))

    def stop(self, agent_id: IdLike, *, reason: str = "") -> None:
        """As ``Client.stop``."""
        self._caller.stop(agent_id, reason=reason)

    def pause(self, agent_id: IdLike, *, reason: str = "") -> None:
        """As ``headwater pause``. Raises ``HeadwaterError`` if the agent has no node."""
        self._fleet.command(CommandKind.PAUSE, self._own.recover(agent_id).agent_id, reason)

    def resume(self, agent_id: IdLike, *, run: bool = True) -> None:
        """As ``headwater resume``. Without ``run``, no step is taken yet."""
        self._fleet.command(CommandKind.RESUME, self._own.recover(agent_id).agent_id, "")
        if run:
            self.advance(0)

    def deploy(self, *kinds: type[HostedAgent]) -> None:
        """Restart the process with other classes. Takes no step."""
        self._fleet.kinds = _as_kinds(kinds)
        self._use_types(kinds)
        self.crash()

    def advance(self, duration: DurationLike) -> None:
        """Let time pass, and take each step at the time when it is due."""
        if (passing := as_duration(duration, "duration")) < timedelta(0):
            raise ConfigError(f"time cannot go back by {-passing}")
        self._fleet.advance(round(passing.total_seconds() * 1000))

    def call(self, agent_id: IdLike, program: Callable[[Any], Any]) -> Any:
        """Return ``program(agent)``, called as in the block of ``hw.agent(claim="steal")``, and
        again after a fault. An ``async def`` gets an ``AsyncSession``.
        """
        agent_id, is_async = check_agent_id(agent_id), inspect.iscoroutinefunction(program)
        fleet, results = self._fleet, []

        async def run_async(session: Session) -> Any:
            with as_current(session):
                return await program(AsyncSession(session))

        def attempt(session: Session) -> None:
            start = start_of(session._document)
            kind = None if start is None else fleet.node.kinds_by_name.get(start.kind)
            with releasing(session):
                if kind is not None and kind.migrations is not None:
                    session._use_code_version(kind.migrations.current)
                    upgrade_session(session, kind.migrations)
                with as_current(session):
                    called = run_async(session) if is_async else program(session)
                    results.append(fleet.complete(called) if is_async else called)

        def has_ended() -> bool:
            try:
                return fleet.survives(partial(attempt, self._steal(agent_id)))
            except Exception as error:
                if not is_injected(error):
                    raise
                return False

        with fleet.turn():
            while not has_ended():
                pass
        return results[-1]

    def _steal(self, agent_id: str) -> Session:
        context = self._fleet.node.life.context
        found = context.recovery.recover_or_empty(agent_id)
        # Also in a back-off, where this process could claim the agent without asking.
        context.claimer.ask_for_release(agent_id, found.head.node_id, found.head.epoch)
        return own(context, same_session(found), "wait", 0.0)

    def crash(self) -> None:
        """Kill the process: agents continue from the log, with new objects of their classes."""
        self._fleet.crash()

    def now(self) -> datetime:
        """The time that ``agent.now()`` returns."""
        return datetime.fromtimestamp(self._cluster.now_ms / 1000, UTC)

    def agents(
        self,
        *,
        labels: LabelsLike | None = None,
        status: StatusLike | None = None,
        kind: KindLike | None = None,
        waiting_for: str | Collection[str] | None = None,
        after: IdLike | None = None,
        limit: int | None = None,
    ) -> list[str]:
        """The ids of all agents, oldest first; with a filter, as ``Client.agents``."""
        agents = self._own.agents
        return list(
            agents(
                labels=labels,
                status=status,
                kind=kind,
                waiting_for=waiting_for,
                after=after,
                limit=limit,
            )
        )

    def status(self, agent_id: IdLike) -> LifeStatus:
        """As ``Client.status``."""
        return self._own.status(agent_id)

    def labels(self, agent_id: IdLike) -> dict[str, str]:
        """As ``Client.labels``."""
        return self._own.labels(agent_id)

    def state(self, agent_id: IdLike) -> AgentState:
        """A copy of the state, as folded from the log. Raises ``AgentNotFound``."""
        return self._own.recover(agent_id).state

    def at(
        self,
        agent_id: IdLike,
        moment: Moment | None = None,
        *,
        step: int | None = None,
        label: str | None = None,
    ) -> Recovered:
        """As ``Client.at``."""
        return self._own.at(agent_id, moment, step=step, label=label)

    def inbox(self, agent_id: IdLike) -> list[Message]:
        """As ``Client.inbox``."""
        return self._own.inbox(agent_id)

    def sent(self, topic: str) -> list[SentRecord]:
        """The committed records of ``ctx.produce`` and ``tx.send`` for a topic, oldest first."""
        return list(self._cluster.sent.get(topic, ()))

    @property
    def failures(self) -> list[FailureEvent]:
        """What ``report_failure`` has reported, oldest first. A cleared one has ``resolved`` set.
        No strategy runs until you call :meth:`recover`.
        """
        return list(self._cluster.reports.values())

    def recover(self, strategy: Any, failure: FailureEvent, *, crash_at: int | None = None) -> Any:
        """Run one attempt of a strategy, as ``headwater heal`` does, and return its
        ``StrategyResult`` or raise its exception. The strategy's process dies at its point number
        ``crash_at``, counted from 0, and another one continues from the recorded steps.

        Notes:
        - There is a point before and after each record of a step, and each write of
          ``context.client``. :func:`crash_at_every_point` includes these points. A ``crash_at``
          that is never reached raises ``ConfigError``.
        - The strategy's waits take the agents' steps, and move the clock. ``context.cleared``
          follows ``clear_failure``. ``context.escalate`` and ``context.note`` reach no one.
        - ``context.fleet`` has only ``route``. Commands to nodes raise ``ConfigError``.
        """
        crash_at = None if crash_at is None else as_count(crash_at, "crash_at")
        return run_strategy(self._fleet, strategy, failure, crash_at)

    def timeline(self, agent_id: IdLike) -> list[Activity]:
        """What the agent did, as ``headwater history --timeline`` shows it. Steps have the times of
        the real clock; effects have those, plus the time that was advanced.
        """
        return TimelineReader(self._fleet.recovery, check_agent_id(agent_id)).read()

    def result(self, agent_id: IdLike) -> Any:
        """The agent's result. Raises ``AgentFailed``, and AssertionError if it has not finished."""
        with closing(Client._result(self._own, agent_id, None)) as watch:
            if (done := watch.poll()) is not None:
                return done.value
            unread = sorted({each.topic for each in self.inbox(agent_id)})
            topics = f"; topics of its unread messages: {unread}" if unread else ""
            raise AssertionError(watch.unfinished() + topics)

    @property
    def _caller(self) -> Any:
        return self._fleet.node.client if self._fleet.in_step else self._own


def _as_kinds(classes: Sequence[type[HostedAgent]]) -> dict[str, AgentKind]:
    for cls in classes:
        if HostedAgent not in getattr(cls, "__mro__", ()):
            raise ConfigError(
                "a Harness takes a @headwater.function, a @headwater.loop or a HostedAgent class, "
                f"not {describe(cls)}"
            )
    return {kind.name: kind for kind in map(kind_of, classes)}


def crash_at_every_point(
    scenario: Callable[[Harness], object],
    *kinds: type[HostedAgent],
    max_faults: int = 0,
    samples: int = 200,
    seed: int = 0,
    **options: Any,
) -> int:
    """Run ``scenario`` on a new :class:`Harness` without a crash, and then once for each point at
    which the agents' process can die: before and after each of its writes.

    With ``max_faults``, it then tries ``samples`` sequences of up to so many faults, which ``seed``
    chooses. A fault is a crash, or a ``ConnectionError`` before or after the call of an effect. A
    step that raises such an error is repeated at once, and uses up no attempt. A function's
    clean-up waits on a timer before it repeats an interrupted call, so advance the clock for that.
    To test a cancellation during a call, let your mock call ``harness.hw.cancel``, and end the
    scenario with ``harness.advance("1m")``.

    Returns the number of points. An exception gets a note that names its faults.
    """
    if inspect.iscoroutinefunction(scenario):
        raise ConfigError("the scenario must be a plain function; the agents may be asynchronous")
    max_faults, samples = as_count(max_faults, "max_faults"), as_count(samples, "samples")
    if min(max_faults, samples) < 0:
        raise ConfigError("max_faults and samples cannot be negative")
    run = partial(_run_with, scenario, kinds, options)
    undisturbed = run([])
    for number in range(points := undisturbed.counts[CRASH]):
        run([f"{CRASH} {number}"])
    rng, tried = random.Random(seed), dict[tuple[str, ...], FaultPlan]()
    for _ in range(samples if max_faults else 0):
        plan = undisturbed
        while len(plan.names) < max_faults and (fault := plan.next_fault(rng)):
            names = (*plan.names, fault)
            plan = tried[names] = tried.get(names) or run(names)
    return points


def _run_with(
    scenario: Callable[[Harness], object],
    kinds: Sequence[type[HostedAgent]],
    options: Mapping[str, Any],
    faults: Sequence[str],
) -> FaultPlan:
    with Harness(*kinds, faults=faults, **options) as harness:
        (plan := harness._fleet.faults).later = []
        try:
            scenario(harness)
        except BaseException as error:
            if len(faults) == 1 and faults[0].startswith(CRASH):
                where = plan.struck[0].where if plan.struck else _NOT_REACHED
                number = faults[0].split()[-1]
                error.add_note(f"with Harness(..., crash_at={number}); the crash: {where}")
            elif faults:
                places = "".join(f"\n  {each.name}: {each.where}" for each in plan.struck)
                error.add_note(f"with Harness(..., faults={list(faults)}){places}")
            raise
    return plan
