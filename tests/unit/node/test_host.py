"""How a host claims agents, and what a failed claim means."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any, ClassVar
from unittest.mock import Mock

import pytest

from headwater.errors import (
    AgentOwned,
    EffectUnknown,
    HeadwaterError,
    InvalidState,
    SessionClosed,
    TooLarge,
    Unavailable,
    Unprovable,
)
from headwater.fleet.commands import new_command
from headwater.fleet.records import Command, CommandKind, NodeMode, Route, RouteStatus
from headwater.log.lifecycle.causes import NO_ROOM, UNKNOWN_EFFECT
from headwater.node.host import AgentHost
from headwater.node.hosted import HostedAgent, kind_of
from headwater.node.outbox import Outbox
from headwater.node.ownership.handover import Handover
from headwater.node.ownership.pending_starts import PendingStarts
from headwater.node.ownership.reclaim import OrphanClaimer
from headwater.node.steps.agent_run import AgentRun
from headwater.node.steps.agent_slot import AgentSlot
from headwater.node.steps.watchdog import NodeWatchdog
from headwater.producer.sessions.session import Opened
from headwater.producer.steps.session_control import SessionControl
from headwater.state.model import new_document
from headwater.state.runtime.ledger import LedgerEntries
from tests.support.wiring import executor, new_slot, wiring


class Worker(HostedAgent):
    pause = timedelta(seconds=1)

    async def step(self, agent: Any) -> None:
        """Nothing."""


class FakeSession:
    """A session of an agent that the node owns."""

    version, size_bytes = 1, 10
    recovered = None
    _document = new_document()
    _peek_ledger = staticmethod(lambda: (LedgerEntries({}), 0))
    _effects = SimpleNamespace()
    _claim = SimpleNamespace(generation=1)
    _context = SimpleNamespace(lease=SimpleNamespace(holds=lambda _: True))
    _blocked = _state_version = _code_version = None
    # It is never loaded, so that no real step runs beside those whose end a test reports.
    _inbox = SimpleNamespace(
        feed=SimpleNamespace(arrived=list, is_ready=lambda: False), is_used=False
    )
    effect = SimpleNamespace(_returned_in_step=list, pending=list)

    def __init__(self, agent_id: str, epoch: int) -> None:
        self.agent_id = agent_id
        self.epoch = epoch

    ended = False
    given_up: ClassVar[list[str]] = []

    def _invalidate(self, error: HeadwaterError) -> None:
        self.ended = True

    def _on_message(self, notify):
        """None arrives."""

    def release(self) -> None:
        self.ended = True

    def _release_claims(self) -> None:
        self.given_up.append(self.agent_id)


class FakeClient:
    """Opens agents, or returns the error that the test sets."""

    def __init__(self) -> None:
        self.errors: dict[str, HeadwaterError] = {}
        self._life = SimpleNamespace(recovery=SimpleNamespace(partition_of=len))

    _inboxes = SimpleNamespace(prefetch=lambda *_: None)

    def _open_many(self, names: list[str], **_: Any) -> Iterator[Opened]:
        for name in names:
            error = self.errors.get(name)
            session: Any = None if error is not None else FakeSession(name, 9)
            yield Opened(agent_id=name, session=session, error=error)


@pytest.fixture
def client() -> FakeClient:
    return FakeClient()


@pytest.fixture
def host(client: FakeClient) -> Iterator[AgentHost]:
    outbox: Any = SimpleNamespace(
        flush=lambda: True,
        route=lambda *_: None, agent_restarted=lambda *_: None, agent_paused=lambda *_: None,
        effects_unknown=lambda *_: None, ending=lambda *_: lambda: None,
        step_failed=lambda *_: None, _status_lock=nullcontext(),
    )  # fmt: skip
    outbox.status = partial(Outbox.status, outbox)
    tasks: Any = SimpleNamespace(submit=lambda _: None)
    kind = kind_of(Worker)
    fake: Any = client
    heartbeats: Any = None
    host = AgentHost(fake, {kind.name: kind}, outbox, heartbeats, tasks, wiring())
    host.routes.route_for = lambda _, kind, __: Route(agent_id="", kind=kind.name, node_id="")
    yield host
    host.async_steps.stop()
    host.thread_steps.stop()


def abandoned(host: AgentHost, agent_id: str, epoch: int) -> AgentSlot:
    """An agent of the node whose run was abandoned."""
    slot = host.slots[agent_id] = new_slot(agent_id, kind_of(Worker))
    session: Any = FakeSession(agent_id, epoch)
    slot.start_run(AgentRun(session, Worker, None))
    host.abandon_all(SessionClosed("the lease expired"))
    return slot


@pytest.mark.parametrize(("epoch", "kept"), [(3, True), (4, False), (5, False)])
def test_an_owner_of_an_older_epoch_does_not_end_the_nodes_ownership(
    host: AgentHost, client: FakeClient, epoch: int, kept: bool
) -> None:
    """It was read from a log that misses the newest records, so the node claims the agent again.
    With an owner of the same or a later epoch, the agent is lost.
    """
    slot = abandoned(host, "a", epoch=4)
    client.errors["a"] = AgentOwned("another process owns it", epoch)
    (result,) = host.reclaim([slot])
    assert result.error == "another process owns it"
    assert ("a" in host.slots) is kept
    assert (slot.claim_in_s(slot.next_claim_s) <= 0) is kept


def test_an_agent_whose_steps_keep_making_invalid_states_is_paused(host: AgentHost) -> None:
    """After three in a row; other errors do not count, and a resumed agent has three again."""

    def fails(*problems: Exception) -> bool:
        for problem in problems:
            list(host.reclaim([slot]))
            assert slot.run is not None
            host._step_failed(slot, slot.run, problem)
        return slot.paused

    slot = abandoned(host, "a", epoch=4)
    invalid, other = InvalidState("step is beyond max_steps", "max_steps"), ValueError("other")
    assert not fails(invalid, invalid, other, invalid, invalid)
    assert fails(invalid)
    assert "3 steps in a row" in slot.pause_reason and "beyond max_steps" in slot.pause_reason
    slot.set_mode(paused=False)
    assert not fails(invalid, invalid)
    assert fails(invalid)


def steps_until_paused(host, slot, problem):
    for attempt in range(1, 10):
        list(host.reclaim([slot]))
        if problem is None:
            slot.stepping, slot.step_started_s = True, -1e9
            host.time_out(slot)
        else:
            host._step_failed(slot, slot.run, problem)
        if slot.paused:
            return attempt
    return None


@pytest.mark.parametrize(
    ("problem", "max_attempts", "attempts", "reason"),
    [
        (TooLarge("a page", 2, 1), None, 3, "a page"),
        (ExceptionGroup("tools", [OSError(), TooLarge("a page", 2, 1)]), 5, 3, "a page"),
        (TooLarge("a page", 2, 1), 1, 1, "a step failed"),
        (ValueError("no quota"), 5, 5, "no quota"),
        (None, 2, 2, "took longer"),
        (ValueError("no quota"), None, None, ""),
    ],
)
def test_an_agent_is_paused_after_its_last_attempt(host, problem, max_attempts, attempts, reason):
    slot = abandoned(host, "a", epoch=4)
    slot.kind = kind_of(type("Limited", (slot.kind.cls,), {"max_attempts": max_attempts}))
    for _ in range(2):
        assert steps_until_paused(host, slot, problem) == attempts
        assert reason in slot.pause_reason
        slot.set_mode(paused=False)


def test_an_agent_with_undecided_effects_takes_no_step_until_it_is_released(
    host: AgentHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The release is repeated while the brokers do not answer."""
    due: list[Any] = []
    monkeypatch.setattr(host._tasks, "submit", due.append)
    slot = abandoned(host, "a", epoch=4)
    list(host.reclaim([slot]))
    assert slot.run is not None
    host._step_failed(slot, slot.run, EffectUnknown("did it?", ()))
    assert slot.paused and slot.pause_reason == "did it?" and len(due) == 1


def test_a_move_does_not_turn_the_stop_for_an_unknown_effect_into_a_pause(host):
    kind = next(iter(host.kinds.values()))
    (result,) = host.claim({"a": kind}, 1.0, paused={"a": ("did it?", UNKNOWN_EFFECT)})
    assert not result.slot.paused


def test_a_takeover_claims_all_agents_and_their_steps_ask_for_admission(host: AgentHost) -> None:
    asked: list[AgentSlot] = []
    host._wiring.admit = lambda slot: bool(asked.append(slot))
    kind = next(iter(host.kinds.values()))
    agents = {f"a{number}": kind for number in range(60)}
    assert sum(result.slot is not None for result in host.claim(agents, 1.0)) == 60
    slot = host.slots["a7"]
    assert slot.run is not None
    slot.begin_step(slot.run)
    assert asked == [slot] and not slot.stepping


def test_an_agent_claimed_without_a_lease_starts_when_the_lease_holds(host: AgentHost) -> None:
    """The claim is a success: the log names this node as the owner."""
    host.fenced = True
    kind = next(iter(host.kinds.values()))
    (result,) = host.claim({"a": kind}, 1.0)
    assert result.error == ""
    slot = host.slots["a"]
    assert slot.run is None and slot.claim_in_s(0.0) <= 0
    host.fenced = False
    (result,) = host.reclaim([slot])
    assert slot.run is not None


@pytest.mark.parametrize(
    ("known", "written", "issued_by"),
    [
        (RouteStatus.PAUSED, RouteStatus.RUNNING, "a person"),
        (RouteStatus.PAUSED, RouteStatus.RUNNING, "node:other"),
        (RouteStatus.RUNNING, RouteStatus.PAUSED, "a person"),
    ],
)
def test_a_move_keeps_a_pause_or_resume_that_the_node_has_not_read(
    host, client, known, written, issued_by
):
    (kind,) = host.kinds

    def route(status):
        return Route(agent_id="a", kind=kind, node_id="other", status=status)

    client._life.directory = SimpleNamespace(route=lambda *_: route(written))
    host.outbox.agent_still_paused = lambda _: None
    execute = executor(
        host, route=lambda _: route(known), memory_used=float, preceded_crash=lambda _: False
    )
    command = new_command("c", 0, "n", CommandKind.START, [("a", kind)], {}, issued_by=issued_by)
    execute(command, SimpleNamespace(add=lambda _: None))
    assert host.slots["a"].paused == (written is RouteStatus.PAUSED)


def test_a_start_waits_only_once_for_routes_that_cannot_be_read(host, client):
    (kind,) = host.kinds
    reads = []

    def unavailable(agent, max_age_s):
        reads.append(agent)
        raise Unavailable("no broker answers")

    def known(agent):
        return Route(agent_id=agent, kind=kind, node_id="other", status=RouteStatus.PAUSED)

    client._life.directory = SimpleNamespace(route=unavailable)
    host.outbox.agent_still_paused = lambda _: None
    execute = executor(host, route=known, memory_used=float, preceded_crash=lambda _: False)
    command = new_command("c", 0, "n", CommandKind.START, [(a, kind) for a in "abc"], {})
    execute(command, SimpleNamespace(add=lambda _: None))
    assert reads == ["a"]
    assert [host.slots[agent].paused for agent in "abc"] == [True] * 3


@pytest.mark.parametrize("written", [True, False])
def test_a_pause_is_answered_once_its_route_is_written(host, written):
    list(host.claim({"a": next(iter(host.kinds.values()))}, 1.0))
    order = []
    host.outbox.route = lambda *_: order.append("route") or []
    host.outbox.confirm = lambda _: order.append("waited") or written
    execute = executor(
        host,
    )
    command = Command(command_id="c", node_id="n", kind=CommandKind.PAUSE, issued_at=0)
    execute(command, SimpleNamespace(add=lambda result: order.append(result.ok)))
    assert order == ["route", "waited", written]


@pytest.mark.parametrize("loss", ["moved", "fenced"])
def test_a_pause_fails_if_the_node_has_lost_the_agent_meanwhile(host, loss):
    list(host.claim({"a": next(iter(host.kinds.values()))}, 1.0))
    slot, results = host.slots["a"], []

    def confirm(_):
        if loss == "moved":
            host.remove(slot)
        else:
            slot.run.session._context = Mock(**{"lease.holds.return_value": False})
        return True

    host.outbox.route, host.outbox.confirm = lambda *_: [], confirm
    command = Command(command_id="c", node_id="n", kind=CommandKind.PAUSE, issued_at=0)
    executor(host)(command, SimpleNamespace(add=results.append))
    assert [(each.ok, "absent" in each.detail) for each in results] == [(False, loss == "moved")]


@pytest.mark.parametrize("written", [RouteStatus.PAUSED, RouteStatus.RUNNING])
def test_a_claim_keeps_a_pause_that_came_while_it_waited(host, client, written):
    (kind,) = host.kinds.values()
    route = partial(Route, agent_id="a", kind=kind.name, node_id="other")
    host.routes.route_for = lambda *_: route(status=RouteStatus.PAUSED)
    client._life.directory = SimpleNamespace(route=lambda _: route(status=written))
    host.outbox.agent_still_paused = lambda _: None
    list(host.claim({"a": kind}, 1.0))
    assert host.slots["a"].paused == (written is RouteStatus.PAUSED)


def test_a_claim_for_a_release_publishes_no_status(host, monkeypatch):
    slot, host.outbox.route = abandoned(host, "a", epoch=4), Mock()
    monkeypatch.setattr(SessionControl, "releasing", lambda _: ())
    host.release(slot, 0.0, None, "")
    assert slot.gone and not host.outbox.route.called


def test_a_node_is_writable_once_no_partition_isolates_it(host: AgentHost) -> None:
    """Partitions overlap when nodes change sides. A person's command ends all of them."""
    kind = next(iter(host.kinds.values()))
    list(host.claim({"a": kind}, 1.0))
    execute = executor(host, wake=lambda: None)
    reply: Any = SimpleNamespace(add=lambda _: None)

    def after(kind: CommandKind, failure_id: str) -> tuple[NodeMode, bool]:
        command = Command(
            command_id="c", node_id="n", kind=kind, failure_id=failure_id, issued_at=0
        )
        execute(command, reply)
        return host.mode, host.slots["a"].read_only

    frozen, writable = (NodeMode.READ_ONLY, True), (NodeMode.RUNNING, False)
    assert after(CommandKind.READ_ONLY, "one") == frozen
    assert after(CommandKind.READ_ONLY, "two") == frozen
    assert after(CommandKind.READ_WRITE, "one") == frozen
    assert after(CommandKind.READ_WRITE, "two") == writable
    assert after(CommandKind.READ_ONLY, "three") == frozen
    assert after(CommandKind.READ_WRITE, "") == writable


def test_an_agent_that_is_being_claimed_is_not_reported_as_stopped(host: AgentHost) -> None:
    """Its route would still say that it runs here, and it would be claimed again."""
    slot = host.slots["a"] = new_slot("a", kind_of(Worker))
    with pytest.raises(Unavailable, match="being claimed"):
        host.release(slot, 0.0, RouteStatus.STOPPED, "asked to")
    assert "a" in host.slots
    host.release(slot, 0.0, None, "")
    assert "a" not in host.slots


def test_a_drain_releases_an_agent_that_the_reclaimer_is_claiming(host, monkeypatch):
    slot, session = abandoned(host, "a", epoch=4), FakeSession("a", 5)
    run = AgentRun(session, Worker, None)
    run.control = SimpleNamespace(releasing=lambda: session.release() or ())
    monkeypatch.setattr(AgentSlot, "await_claim", lambda *_: slot.start_run(run))
    assert slot.begin_claim()
    host.draining = True
    host.release(slot, 0.0, None, "")
    assert session.ended


def test_a_reclaim_ends_the_session_that_a_stalled_watchdog_has_not_ended_yet(host):
    """Otherwise the node would find the agent owned by that session, and forget it."""
    slot, session = abandoned(host, "a", epoch=4), FakeSession("a", 5)
    slot.start_run(AgentRun(session, Worker, None))
    slot.abandon()
    assert not session.ended
    list(host.reclaim([slot]))
    assert session.ended


def test_an_agent_whose_release_fails_is_claimed_again(host):
    """Otherwise one that was about to sleep would keep a session that no message reaches."""
    slot = abandoned(host, "a", epoch=4)
    list(host.reclaim([slot]))
    slot.run.control = Mock(releasing=Mock(side_effect=Unavailable("the release is in doubt")))
    with pytest.raises(Unavailable):
        host.release(slot, 0.0, None, "it sleeps")
    assert host.slots == {"a": slot} and slot.claim_in_s(0.0) <= 0


def claim_by_command(host, route):
    results = []
    execute = executor(
        host, route=lambda _: None, memory_used=float, preceded_crash=lambda _: False
    )
    execute._check_accepts_agents = lambda: None  # the drain begins after this check
    command = new_command("c", 0, "n", CommandKind.START, [("late", route.kind)], {})
    execute(command, SimpleNamespace(add=results.append))
    assert all(each.ok or each.cause == NO_ROOM for each in results)


def claim_pending(host, route):
    starts = PendingStarts(host, None, int, int)
    starts._recover_recent = lambda _: {}
    starts.take("late", route)
    starts._start(list(starts._known.values()))


def claim_orphan(host, route):
    OrphanClaimer(host, None).claim([route], "it was orphaned")


def claim_back(host, route):
    def move(_, slots, transfer):
        transfer.released, transfer.failed = {"late": slot}, {"late": "no reply"}

    slot, config = new_slot("late", host.kinds[route.kind]), SimpleNamespace(node_id="n")
    handover = Handover(config, host, None, Mock(), leaves_agents=False)
    handover._placements, handover._move = lambda *_: iter(()), move
    list(handover.move_to("other", [slot], 0.0, None))


@pytest.mark.parametrize("restarts", [None, False, True], ids=["running", "draining", "restarting"])
@pytest.mark.parametrize("source", [claim_by_command, claim_pending, claim_orphan, claim_back])
def test_no_claim_begins_once_a_drain_has_begun(host, client, source, restarts):
    """Each source has chosen its agent while the node was running."""
    client.node_id, (kind,) = "n", host.kinds
    if restarts is not None:
        assert host.begin_drain(restarts=restarts) == []
    source(host, Route(agent_id="late", kind=kind, node_id=""))
    assert list(host.slots) == (["late"] if restarts is None else [])


def test_a_finished_agent_is_released_again_until_that_succeeds(
    host: AgentHost, client: FakeClient
) -> None:
    """Its lease may have expired during the first try; then the node claims it to release it."""
    tasks: list[Any] = []
    host._tasks = SimpleNamespace(submit=tasks.append)  # type: ignore[assignment]
    routes: list[RouteStatus] = []
    host.outbox = SimpleNamespace(
        route=lambda _, status, *__: routes.append(status),
        ending=lambda _, status, *__: lambda: routes.append(status),
    )
    slot = abandoned(host, "a", 1)
    slot.done, slot.ending = True, RouteStatus.DONE
    (result,) = host.reclaim([slot])
    assert result.slot is slot and len(tasks) == 1
    tasks[0]()
    assert "a" not in host.slots and routes == [RouteStatus.DONE]

    slot = abandoned(host, "b", 1)
    slot.done, slot.ending = True, RouteStatus.DONE
    client.errors["b"] = AgentOwned("it was released", 1)
    list(host.reclaim([slot]))
    assert "b" not in host.slots and routes == [RouteStatus.DONE] * 2


def test_an_agent_without_a_provable_state_can_be_released(
    host: AgentHost, client: FakeClient
) -> None:
    """Else it could not be repaired, as long as the node lives."""
    slot = abandoned(host, "a", 1)
    client.errors["a"] = Unprovable("nothing proves its state")
    host.release(slot, 0.0, RouteStatus.STOPPED, "to repair it")
    assert "a" not in host.slots and FakeSession.given_up == ["a"]


def test_the_back_off_of_a_blocking_step_begins_when_the_loop_is_free(host, monkeypatch):
    now_s = 100.0
    slot = host.slots["a"] = new_slot("a", kind_of(Worker), lambda: now_s)
    slot.start_run(blocking := AgentRun(FakeSession("a", 1), Worker, None))
    slot.abandon(error="a step took too long")
    slot.start_run(again := AgentRun(FakeSession("a", 2), Worker, None))
    now_s += 8
    monkeypatch.setattr(host.async_steps.loop, "current_run", lambda: blocking)
    NodeWatchdog(host, SimpleNamespace(lease_ms=1000), None, int, bool)._keep_event_loop(
        8, pytest.fail
    )
    assert slot.begin_step(again) == 5
    now_s += 5
    assert slot.begin_step(again) == 0


def test_an_agent_that_made_its_node_restart_backs_off_after_the_claim(host, monkeypatch):
    slot, session = new_slot("a", kind_of(Worker), lambda: 100.0), FakeSession("a", 1)
    session.change = lambda **_: nullcontext(SimpleNamespace(_recorder=None))
    monkeypatch.setattr("headwater.node.host.runtime_of", lambda _: {"blocks": 1})
    monkeypatch.setattr("headwater.producer.steps.session_control.set_runtime", lambda *_: None)
    host._count_blocks(slot, session)
    slot.start_run(run := AgentRun(session, Worker, None))
    assert slot.begin_step(run) == 5


def test_the_watchdog_pauses_for_longer_only_while_nothing_needs_it(host, monkeypatch):
    guard, needs = SimpleNamespace(remaining_s=2.0), []
    host.async_steps.loop.ignore_suspension(3600)
    watchdog = NodeWatchdog(host, SimpleNamespace(lease_ms=3000), guard, int, lambda: bool(needs))
    assert watchdog._pause_s() == 0.25
    guard.remaining_s = 0.1
    assert watchdog._pause_s() == 0.1
    needs.append("a command")
    assert watchdog._pause_s() == 0.02
    needs.clear()
    slot = host.slots["a"] = new_slot("a", kind_of(Worker), time.monotonic)
    slot.start_run(run := AgentRun(FakeSession("a", 1), Worker, None))
    assert slot.begin_step(run) == 0
    watchdog._checked_steps_s, slot.step_started_s = 0.0, float("inf")
    watchdog._check_steps()
    assert watchdog._pause_s() == 0.1
    monkeypatch.setattr(
        "headwater.node.steps.watchdog.suspended_clock", lambda: slot.kind.deadline_s
    )
    watchdog._checked_steps_s, slot.step_started_s = 0.0, 0.5
    watchdog._check_steps()
    assert watchdog._pause_s() == 0.02
