"""A node for tests: one step at a time, by a clock that the test advances."""

from __future__ import annotations

import asyncio
import inspect
import math
import weakref
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Self

from msgspec.structs import replace

from headwater.agent.async_session import AsyncSession
from headwater.agent.current import as_current
from headwater.agent.owning import releasing
from headwater.agent.steps import is_asked_again
from headwater.client import Client
from headwater.client.migrations import upgrade_session
from headwater.clock import wall_ms
from headwater.config import Config
from headwater.config.convert import DurationLike, as_duration, as_switch
from headwater.errors import (
    ConfigError,
    EffectUnknown,
    SessionClosed,
    describe,
)
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import (
    AgentMode,
    AgentReport,
    Heartbeat,
    ProcessRole,
    Route,
    RouteStatus,
)
from headwater.fleet.status import LifeStatus, StatusLike, as_statuses, life_of, life_status
from headwater.life.arguments import cancel_ids, wake_ids
from headwater.life.cancelling import cancel_all
from headwater.life.delivering import first_start
from headwater.life.results import describe_wait
from headwater.log.deadletters import DeadLetter
from headwater.log.fold import Head
from headwater.log.lives import CancelNote
from headwater.log.records import IdLike, check_agent_id
from headwater.log.timeline import Activity
from headwater.node.agent_slot import AgentRun, AgentSlot, back_off_s, needs_other_code
from headwater.node.host import _terminal_cause
from headwater.node.hosted import HostedAgent, by_every_name, kind_of
from headwater.node.limited import deferral_s, needs_place
from headwater.node.observing import FailureNotes, ObservedStep
from headwater.node.schedules import built_in_kinds
from headwater.state.ids import is_built_in
from headwater.state.inbox import InboxCursor, Message
from headwater.state.life import (
    KindLike,
    LabelsLike,
    StartRecord,
    as_labels,
    as_reason,
    as_selector,
    failure_of,
    former_names,
    kind_name,
    outcome_of,
    parent_of,
    start_of,
    state_version_of,
    wait_of,
)
from headwater.state.model import AgentState
from headwater.state.runtime import runtime_of
from headwater.state.types import Types
from headwater.testing.cancelling import MemoryCancellation
from headwater.testing.client import MemoryClient
from headwater.testing.feeding import MemoryTopics, deliver_record
from headwater.testing.memory import Crash, MemoryCluster, MemoryProcess
from headwater.testing.transactions import SentRecord
from headwater.text import error_text
from headwater.threads import ElasticThreads, retire_threads

_THREADS_END_S = 5.0


@dataclass(slots=True)
class _HarnessSlot:
    """What the node remembers of an agent. It takes no step before ``due_ms``."""

    slot: AgentSlot
    run: AgentRun | None = None
    due_ms: float = 0
    is_running: bool = False
    """Whether it counts towards ``max_running``."""


class Harness:
    """Runs agents of ``kinds`` in memory, on real sessions. For one thread, with or without a loop.

    :meth:`start`, :meth:`send` and :meth:`advance` return when no step is due, and raise
    AssertionError after ``max_steps``. They raise a step's exception, too; with ``retry``, it is
    handled as on a node and added to ``errors``, as one that says when to try again always is.
    The clock begins at ``now``; a wait for a ``Limit``'s rate moves it. The process dies at
    its point number ``crash_at``, counted from 0. ``types`` and ``settings``: see ``connect``.
    ``hw`` is a connection of the test itself, as for ``HeadwaterSaver(harness.hw)``.
    """

    def __init__(
        self,
        *kinds: type[HostedAgent],
        now: datetime | None = None,
        retry: bool = False,
        max_steps: int = 10_000,
        crash_at: int | None = None,
        types: Iterable[Any] = (),
        **settings: Any,
    ) -> None:
        self.config = Config(bootstrap_servers="memory").with_(**settings)
        self.errors: list[Exception] = []
        self.dead_letters: list[DeadLetter] = []
        self._topics = MemoryTopics()
        self._types = list(types)
        now_ms = wall_ms() if now is None else round(now.timestamp() * 1000)
        self._cluster = MemoryCluster(self.config, Types(()), now_ms)
        self._use(kinds)
        self._retry, self._max_steps, self._crash_at = retry, max_steps, crash_at
        self._points = 0
        self._crashed = ""
        self._slots: dict[str, _HarnessSlot] = {}
        self._process = MemoryProcess(self._cluster, self._dies_at)
        self._outside = MemoryProcess(self._cluster)
        self._outside.lives.state_versions = {}  # only a node knows the versions of its kinds
        self.hw: Client = MemoryClient(self._outside, self)
        self._node_hw = MemoryClient(self._process, self)
        self._in_step = False
        self._failures = FailureNotes()
        self._loop = asyncio.new_event_loop()
        self._loop.set_exception_handler(_report_unless_crash)
        self._close = weakref.finalize(self, self._loop.close)

    def _use(self, kinds: Sequence[type[HostedAgent]]) -> None:
        for cls in kinds:
            if HostedAgent not in getattr(cls, "__mro__", ()):
                raise ConfigError(f"a Harness takes subclasses of HostedAgent, not {describe(cls)}")
        self._kinds = by_every_name({kind.name: kind for kind in map(kind_of, kinds)})
        self._kinds |= built_in_kinds(self._kinds)
        classes = [*self._types, *(each for cls in kinds for each in cls.types)]
        self._cluster.types = Types(classes, max_bytes=self.config.max_state_bytes)
        self._cluster.state_versions |= {n: each.state_version for n, each in self._kinds.items()}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Cancel the tasks that steps have left, and close their event loop."""
        if self._close.alive:
            self._complete(_cancel_tasks())
            self._node_hw.close()
            self.hw.close()
            self._close()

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
        start = StartRecord(kind_name(kind), as_labels(labels))
        agent_id = check_agent_id(agent_id)
        if agent_id not in self._slots:  # otherwise another kind raises AgentExists
            self._check_kind(agent_id, start.kind)
        created = self._caller.lives.start(
            agent_id, start, task, state_version_of(kind), former_names(kind)
        )
        if run:
            self.advance(0)
        return created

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
        agent_id, caller = check_agent_id(agent_id), self._caller
        if (first := first_start(start, task, labels)) is None:
            inboxes = caller.context.inboxes
            message_id = inboxes.send(agent_id, payload, topic=topic, key=key, sender=sender)
        else:
            if agent_id not in self._slots:
                self._check_kind(agent_id, kind_name(first.kind))
            message_id = caller.deliveries.send(agent_id, first, payload, topic, key, sender)
        if run:
            self.advance(0)
        return message_id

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
        self.dead_letters += deliver_record(self._caller, self._kinds, record)
        if run:
            self.advance(0)

    def wake(self, *agent_ids: IdLike, kind: KindLike | None = None, run: bool = True) -> list[str]:
        """As ``Client.wake``. Without ``run``, no step is taken yet."""
        names = wake_ids(agent_ids, kind)
        if kind is not None:
            wanted = self._kinds.get(kind_name(kind))
            starts = {name: start_of(each.document) for name, each in self._cluster.agents.items()}
            names = sorted(n for n, s in starts.items() if s and self._kinds.get(s.kind) is wanted)
        woken = [name for name in names if self._caller.lives.wake(name)]
        if run:
            self.advance(0)
        return woken

    def cancel(
        self,
        *agent_ids: IdLike,
        labels: LabelsLike | None = None,
        reason: str = "",
        clean_up: bool = True,
        timeout: DurationLike | None = None,
        run: bool = True,
    ) -> list[str]:
        """As ``Client.cancel``; nothing is waited for. Without ``run``, no step is taken yet."""
        del timeout
        names = cancel_ids(agent_ids, labels)
        note = CancelNote(reason=as_reason(reason), cleans_up=as_switch(clean_up, "clean_up"))
        cancelled = cancel_all(
            lambda name: MemoryCancellation(self._outside, self._evict, name, note),
            names if labels is None else self.agents(labels=labels),
            missing_ok=labels is not None,
        )
        if run:
            self.advance(0)
        return cancelled

    def _evict(self, agent_id: str) -> None:
        if (held := self._slots.pop(agent_id, None)) is not None and held.run is not None:
            held.run.session._invalidate(SessionClosed(f"agent {agent_id!r} was cancelled"))

    def redeliver(self, agent_id: IdLike, *message_ids: int, run: bool = True) -> list[int]:
        """As ``Client.redeliver``. Without ``run``, no step is taken yet."""
        agent_id = check_agent_id(agent_id)
        delivered = self._caller.deliveries.redeliver(agent_id, self.inbox(agent_id), message_ids)
        if run:
            self.advance(0)
        return delivered

    def deploy(self, *kinds: type[HostedAgent]) -> None:
        """Restart the process with other classes. Takes no step."""
        self._use(kinds)
        self.crash()

    def advance(self, duration: DurationLike) -> None:
        """Let time pass, and take each step at the time when it is due."""
        cluster, passing = self._cluster, as_duration(duration, "duration")
        if passing < timedelta(0):
            raise ConfigError(f"time cannot go back by {-passing}")
        end_ms, steps = cluster.now_ms + round(passing.total_seconds() * 1000), 0
        while not self._in_step:
            due = {agent_id: self._due_ms(agent_id) for agent_id in list(cluster.agents)}
            next_ms = min(due.values(), default=math.inf)
            cluster.now_ms = int(min(next_ms, end_ms))
            if next_ms > end_ms:
                return
            for agent_id in (name for name, due_ms in due.items() if due_ms == next_ms):
                if (steps := steps + 1) > self._max_steps:
                    raise AssertionError(
                        f"agent {agent_id!r} is still busy after {self._max_steps} steps: return a "
                        "Wait, a pause or Done from its step, or raise max_steps"
                    )
                if self._due_ms(agent_id) == next_ms:  # also after a crash in another's step
                    self._step(self._slots[agent_id])
                    end_ms = max(end_ms, cluster.now_ms)  # it may have waited for a limit

    def call(self, agent_id: IdLike, program: Callable[[Any], Any]) -> Any:
        """Return ``program(agent)``, called as in the block of ``hw.agent()``, and again after a
        crash. An ``async def`` gets an ``AsyncSession``.
        """
        agent_id, is_async = check_agent_id(agent_id), inspect.iscoroutinefunction(program)
        self._slots.pop(agent_id, None)
        results = []

        def attempt() -> None:
            session = self._process.open(agent_id)
            start = start_of(session._document)
            kind = None if start is None else self._kinds.get(start.kind)
            if kind is not None and kind.migrations is not None:
                session._use_code_version(kind.migrations.current)
                upgrade_session(session, kind.migrations)

            async def run_async() -> Any:
                with as_current(session):
                    return await program(AsyncSession(session))

            with releasing(session), as_current(session):
                results.append(self._complete(run_async()) if is_async else program(session))

        while not self._survives(attempt):
            pass
        return results[-1]

    def crash(self) -> None:
        """Kill the process: agents continue from the log, with new objects of their classes."""
        self._process.is_dead = True
        self._complete(_cancel_tasks())
        self._complete(_await_threads())
        self._node_hw.close()
        self._process = MemoryProcess(self._cluster, self._dies_at)
        self._node_hw = MemoryClient(self._process, self)
        self._slots = {
            name: each
            for name, each in self._slots.items()
            if each.slot.paused and not needs_other_code(each.slot.pause_reason)
        }

    def now(self) -> datetime:
        """The time that ``agent.now()`` returns."""
        return datetime.fromtimestamp(self._cluster.now_ms / 1000, UTC)

    def agents(
        self,
        *,
        labels: LabelsLike | None = None,
        status: StatusLike | None = None,
        kind: KindLike | None = None,
        after: IdLike | None = None,
        limit: int | None = None,
    ) -> list[str]:
        """The ids of all agents, oldest first; with a filter, as ``Client.agents``."""
        found = [name for name, agent in self._cluster.agents.items() if agent.head.exists]
        found = [name for name in found if kind is not None or not is_built_in(name)]
        for label, value in as_selector({} if labels is None else labels).items():
            found = [name for name in sorted(found) if label in self.labels(name)]
            found = [name for name in found if value in (None, self.labels(name)[label])]
        if kind is not None:
            kinds, agents = {kind_name(kind), *former_names(kind)}, self._cluster.agents
            found = [name for name in found if life_of(agents[name].document).kind in kinds]
        if after is not None or limit is not None:
            found = sorted(name for name in found if name > str(after or ""))
        statuses = None if status is None else as_statuses(status)
        return [name for name in found if statuses is None or self.status(name) in statuses][:limit]

    def status(self, agent_id: IdLike) -> LifeStatus:
        """As ``Client.status``."""
        agent = self._cluster.existing(check_agent_id(agent_id))
        head, held = agent.head, self._slots.get(agent.head.agent_id)
        route = None
        if held is not None and held.slot.paused:  # without a reason, for an unknown effect
            status = RouteStatus.PAUSED if held.slot.pause_reason else RouteStatus.STOPPED
            route = Route(agent_id=head.agent_id, kind="", node_id="", status=status)
        life = life_of(agent.document)
        if life.has_start and held is None:  # the session that started it is never released
            head = replace(head, nonce=None)
        return life_status(head, life, route, _owner(head, held))

    def labels(self, agent_id: IdLike) -> dict[str, str]:
        """The labels with which an agent was started or spawned."""
        if (labels := self._cluster.labels.get(check_agent_id(agent_id))) is not None:
            return dict(labels)
        agent = self._cluster.agents.get(check_agent_id(agent_id))
        start = None if agent is None else start_of(agent.document)
        return {} if start is None else dict(start.labels)

    def state(self, agent_id: IdLike) -> AgentState:
        """A copy of the state, as folded from the log. Raises ``AgentNotFound``."""
        agent = self._cluster.existing(check_agent_id(agent_id))
        return AgentState.from_document(agent.head.agent_id, agent.document, self._cluster.types)

    def inbox(self, agent_id: IdLike) -> list[Message]:
        """As ``Client.inbox``."""
        cluster, agent_id = self._cluster, check_agent_id(agent_id)
        cursor = InboxCursor.of(runtime_of(cluster.existing(agent_id).document))
        unread = (each for each in cluster.messages(agent_id) if cursor.is_unread(each.id))
        return [cursor.load(each, cluster.types) for each in unread]

    def sent(self, topic: str) -> list[SentRecord]:
        """The records that committed transactions have sent to a Kafka topic, oldest first."""
        return list(self._cluster.sent.get(topic, ()))

    def timeline(self, agent_id: IdLike) -> list[Activity]:
        """What the agent did, as ``headwater history --timeline`` shows it. Steps and effects have
        the times of the real clock.
        """
        return self._cluster.timeline(check_agent_id(agent_id))

    def result(self, agent_id: IdLike) -> Any:
        """The agent's result. Raises ``AgentFailed``, and AssertionError if it has not finished."""
        agent_id = check_agent_id(agent_id)
        document = self._cluster.existing(agent_id).document
        if (outcome := outcome_of(document)) is None or self._is_asked_again(agent_id):
            slot = held.slot if (held := self._slots.get(agent_id)) else None
            if slot and slot.pause_reason:
                raise failure_of(agent_id, document, f"it is paused: {slot.pause_reason}")
            unread = sorted({each.topic for each in self.inbox(agent_id)})
            raise AssertionError(
                f"agent {agent_id!r} has not finished"
                + (f": {describe_wait(wait)}" if (wait := wait_of(document)) else "")
                + (f"; topics of its unread messages: {unread}" if unread else "")
                + (f"; its last step raised {slot.last_error}" if slot and slot.last_error else "")
            )
        if outcome.error is not None:
            raise failure_of(agent_id, document, outcome.error)
        return self._cluster.types.load(outcome.value)

    @property
    def _caller(self) -> MemoryProcess:
        return self._process if self._in_step else self._outside

    def _dies_at(self, point: str) -> bool:
        dies, self._points = self._points == self._crash_at, self._points + 1
        self._crashed = point if dies else self._crashed
        return dies

    def _check_kind(self, agent_id: str, kind: str) -> None:
        if kind not in self._kinds:
            raise ConfigError(f"agent {agent_id!r} is of kind {kind!r}: pass it to Harness()")

    def _is_asked_again(self, agent_id: str) -> bool:
        document = self._cluster.agents[agent_id].document
        return bool(is_asked_again(self._outside.context, agent_id, document, 0))

    def _runs_again(self, held: _HarnessSlot) -> bool:
        """Whether a message reopens a finished agent, or its parent has retried it."""
        agent_id, run = held.slot.agent_id, held.run
        had_ended = run is not None and outcome_of(run.session._document) is not None
        is_retried = had_ended and outcome_of(self._cluster.agents[agent_id].document) is None
        return is_retried or self._is_asked_again(agent_id)

    def _due_ms(self, agent_id: str) -> float:
        """When the next step is due. Claims a started agent that has no session."""
        start = start_of(self._cluster.agents[agent_id].document)
        if start is None:
            self._slots.pop(agent_id, None)
            return math.inf
        self._check_kind(agent_id, start.kind)
        kind = self._kinds[start.kind]
        held = self._slots.get(agent_id)
        if held is None or (held.due_ms == math.inf and self._runs_again(held)):
            held = self._slots[agent_id] = _HarnessSlot(AgentSlot(agent_id, kind))
        if held.due_ms == math.inf:
            return math.inf
        if held.run is None:
            session = self._process.open(agent_id)
            handle = AsyncSession(session) if kind.is_async else session
            cycle = kind.cycle(session, held.slot.failure)
            held.run = AgentRun(session, partial(self._make, kind.cls), handle, cycle)
        if kind.max_running and not held.is_running and needs_place(held.run.cycle):
            running = (e for e in self._slots.values() if e.is_running and e.slot.kind is kind)
            if sum(1 for _ in running) >= kind.max_running:
                return math.inf
        return max(held.due_ms, self._cluster.now_ms + round(held.run.cycle.due_in_s() * 1000, 0))

    def _make(self, cls: type[HostedAgent]) -> HostedAgent:
        agent = cls()
        if not hasattr(cls, "hw"):
            vars(agent).setdefault("hw", self._node_hw)
        return agent

    def _step(self, held: _HarnessSlot) -> None:
        run, slot = held.run, held.slot
        assert run is not None

        def attempt() -> None:
            held.is_running = False
            with ObservedStep(run.session, slot.kind.name):
                pause = run.step()
                if slot.kind.is_async:
                    pause = self._complete(asyncio.wait_for(pause, slot.kind.deadline_s))
            held.is_running = isinstance(pause, timedelta) and not run.cycle.due_in_s()
            slot.failed_steps, slot.terminal_steps, slot.last_error = 0, 0, ""
            slot.deferred_steps = 0
            self._pause(held, pause.total_seconds() if isinstance(pause, timedelta) else math.inf)

        try:
            self._survives(attempt)
        except Exception as error:
            if self._slots.get(slot.agent_id) is not held and run.session.ended:
                return  # its step has cancelled it
            run.session._invalidate(SessionClosed(f"agent {slot.agent_id!r}: its step failed"))
            now_ms = wall_ms()
            pause_s = deferral_s(error, self._cluster.now_ms, slot.deferred_steps)
            cause = error if pause_s is None else None
            failure = self._failures.describe(run.session, error_text(error), cause, now_ms)
            self._cluster.note_failure(slot.agent_id, failure, now_ms)
            held.run = None
            if pause_s is not None:
                self.errors.append(error)
                slot.last_error = error_text(error)
                slot.deferred_steps += 1
                self._pause(held, pause_s)
                return
            if not self._retry:
                slot.last_error = error_text(error)
                raise
            self._back_off(held, error)

    def _back_off(self, held: _HarnessSlot, error: Exception) -> None:
        self.errors.append(error)
        slot, cause = held.slot, _terminal_cause(error)
        attempts = slot.count_failure(terminal=cause is not None)
        slot.last_error = error_text(cause or error)
        if isinstance(cause, EffectUnknown):
            slot.paused = True
        elif attempts:
            steps = "a step" if attempts == 1 else f"{attempts} steps in a row"
            reason = f"{steps} failed: {slot.last_error}"
            is_child = parent_of(self._cluster.agents[slot.agent_id].document) is not None
            if is_child and not needs_other_code(reason):
                slot.failure = reason
            else:
                slot.set_mode(paused=True, reason=reason)
        self._pause(held, math.inf if slot.paused else back_off_s(slot.failed_steps))

    def _pause(self, held: _HarnessSlot, pause_s: float) -> None:
        held.due_ms = self._cluster.now_ms + round(pause_s * 1000, 0)

    def _survives(self, attempt: Callable[[], None]) -> bool:
        """Run the agent's code; False if the process died, whatever the code made of that."""
        self._in_step = True
        try:
            attempt()
        except BaseException as error:
            if not self._process.is_dead or isinstance(error, KeyboardInterrupt):
                raise
        finally:
            self._in_step = False
        if died := self._process.is_dead:
            self.crash()
        return not died

    def _complete(self, work: Awaitable[Any]) -> Any:
        if asyncio._get_running_loop() is None:
            return self._loop.run_until_complete(work)
        with ThreadPoolExecutor(1) as thread:  # the test is a coroutine itself
            return thread.submit(self._loop.run_until_complete, work).result()


def _owner(head: Head, held: _HarnessSlot | None) -> NodeProcess:
    """The process that owns an agent, as its heartbeats would describe it."""
    role = ProcessRole.CLIENT if held is None else ProcessRole.NODE
    beat = Heartbeat(node_id="", incarnation=b"", sequence=0, lease_ms=0, sent_at=0, role=role)
    mode = AgentMode.RUNNING
    if held is not None and held.run is not None and held.run.cycle.due_in_s() > 0:
        mode = AgentMode.WAITING
    restarts = int(held is not None and bool(held.slot.last_error))
    report = AgentReport(agent_id=head.agent_id, kind="", state=mode, restarts=restarts)
    return NodeProcess("", head.incarnation, 0, 0.0, 0.0, beat, {head.agent_id: report})


def _report_unless_crash(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """A background task that has died with its process is no error."""
    if not isinstance(context.get("exception"), Crash):
        loop.default_exception_handler(context)


async def _cancel_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    retire_threads()


async def _await_threads() -> None:
    """A dead process's calls in ``to_thread`` and in graph nodes must not run beside the next."""
    loop: Any = asyncio.get_running_loop()
    threads, loop._default_executor = loop._default_executor, None
    if threads is not None:
        with suppress(TimeoutError):
            ended = loop.run_in_executor(ElasticThreads(1, "headwater-crash"), threads.shutdown)
            await asyncio.wait_for(ended, _THREADS_END_S)


def crash_at_every_point(
    scenario: Callable[[Harness], object], *kinds: type[HostedAgent], **options: Any
) -> int:
    """Run ``scenario`` on a new :class:`Harness` without a crash, and then once for each point at
    which the agents' process can die: before and after each of its writes.

    Returns the number of points. An exception gets a note that names its point.
    """
    if inspect.iscoroutinefunction(scenario):
        raise ConfigError("the scenario must be a plain function; the agents may be asynchronous")
    with Harness(*kinds, **options) as undisturbed:
        scenario(undisturbed)
    for number in range(undisturbed._points):
        with Harness(*kinds, crash_at=number, **options) as harness:
            try:
                scenario(harness)
            except BaseException as error:
                where = harness._crashed or "was not reached: does the scenario reset its mocks?"
                error.add_note(f"with Harness(..., crash_at={number}); the crash: {where}")
                raise
    return undisturbed._points
