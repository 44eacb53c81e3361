"""When steps begin and end, what an abandoned run may still do, and how commands hold an agent."""

from __future__ import annotations

import threading
from datetime import timedelta
from typing import Any

import pytest

from headwater.fleet.records import AgentMode
from headwater.node.hosted import HostedAgent, kind_of
from headwater.node.steps.agent_run import AgentRun
from headwater.node.steps.agent_slot import NEVER, AgentSlot, back_off_s
from headwater.state.model import new_document
from headwater.state.runtime.ledger import LedgerEntries
from tests.support.wiring import new_slot


class Worker(HostedAgent):
    deadline = timedelta(seconds=5)

    def step(self, agent: Any) -> None:
        """Nothing."""


class FakeSession:
    """The fields that a slot reads."""

    _document = new_document()
    _peek_ledger = staticmethod(lambda: (LedgerEntries({}), 0))

    def __init__(self, epoch: int = 1, version: int = 0) -> None:
        self.epoch, self.version, self.size_bytes = epoch, version, 100


class ManualClock:
    """A clock that the test sets."""

    def __init__(self) -> None:
        self.now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def slot(clock: ManualClock) -> AgentSlot:
    return new_slot("a", kind_of(Worker), clock)


def start_run(slot: AgentSlot, **session: int) -> AgentRun:
    """Start a run, as a claim does."""
    run = AgentRun(FakeSession(**session), Worker, None)  # type: ignore[arg-type]
    assert slot.start_run(run)
    return run


def test_a_step_begins_once(slot: AgentSlot) -> None:
    """No second step begins while one is in progress."""
    run = start_run(slot)
    assert slot.begin_step(run) == 0
    assert slot.begin_step(run) == NEVER
    assert slot.stepping


def test_the_next_step_is_due_after_the_pause(slot: AgentSlot, clock: ManualClock) -> None:
    run = start_run(slot)
    slot.begin_step(run)
    clock.now_s += 2
    assert slot.end_step(run, 3.0) == 2
    assert slot.begin_step(run) == 3
    clock.now_s += 3
    assert slot.begin_step(run) == 0
    assert slot.steps == 1


def test_a_throttle_sets_the_shortest_interval_between_steps(slot: AgentSlot) -> None:
    """It does not shorten a longer pause."""
    run = start_run(slot)
    slot.throttle(0.5)
    slot.begin_step(run)
    slot.end_step(run, 0.0)
    assert slot.begin_step(run) == 2
    slot.throttle(0)
    assert slot.begin_step(run) == 0
    slot.end_step(run, 7.0)
    slot.throttle(100)
    assert slot.begin_step(run) == 7


def test_results_of_an_abandoned_run_are_ignored(slot: AgentSlot, clock: ManualClock) -> None:
    """Also if the next run has a step in progress."""
    old = start_run(slot, epoch=1)
    slot.begin_step(old)
    assert slot.abandon(error="too long") is old
    assert old.interrupted
    assert slot.mode is AgentMode.BACKING_OFF
    assert slot.end_step(old, 0.0) is None
    assert slot.begin_step(old) == NEVER
    new = start_run(slot, epoch=2)
    clock.now_s += 1
    assert slot.begin_step(new) == 0
    assert slot.end_step(old, None) is None
    assert slot.stepping and not slot.done
    assert (slot.epoch, slot.restarts, slot.steps) == (2, 1, 0)


def test_an_agent_abandoned_without_an_error_keeps_its_pause(
    slot: AgentSlot, clock: ManualClock
) -> None:
    """It may be claimed again at once. Only an interrupted step is repeated at once."""
    run = start_run(slot)
    slot.begin_step(run)
    slot.end_step(run, 10.0)
    assert slot.abandon() is run
    assert slot.claim_in_s(clock.now_s) <= 0
    run = start_run(slot)
    assert slot.begin_step(run) == 10
    clock.now_s += 10
    assert slot.begin_step(run) == 0
    slot.abandon()
    assert slot.claim_in_s(clock.now_s) <= 0
    assert slot.begin_step(start_run(slot)) == 0


def test_the_back_off_doubles_until_a_step_completes(slot: AgentSlot, clock: ManualClock) -> None:
    assert [back_off_s(n) for n in (1, 2, 3, 8, 1000)] == [0.5, 1, 2, 60, 60]
    for expected in (0.5, 1.0, 2.0):
        run = start_run(slot)
        slot.next_step_s = 0
        slot.begin_step(run)
        slot.abandon(error="raised")
        assert slot.next_step_s - clock.now_s == expected
        assert slot.claim_in_s(clock.now_s) > 0
        clock.now_s += expected
        assert slot.claim_in_s(clock.now_s) <= 0
    run = start_run(slot)
    slot.begin_step(run)
    slot.end_step(run, 0.0)
    assert (slot.restarts, slot.last_error, slot.mode) == (0, "", AgentMode.RUNNING)


def test_a_step_that_ended_meanwhile_does_not_time_out(slot: AgentSlot, clock: ManualClock) -> None:
    """The watchdog reads the slot without its lock, so the slot checks the deadline again."""
    run = start_run(slot)
    slot.begin_step(run)
    clock.now_s += 4
    assert not slot.is_overdue(clock.now_s)
    clock.now_s += 2
    assert slot.is_overdue(clock.now_s)
    slot.end_step(run, 0.0)
    slot.begin_step(run)
    assert slot.abandon(error="late", if_overdue=True) is None
    assert slot.run is run


@pytest.mark.parametrize("reason", ["paused", "read_only", "held", "gone"])
def test_no_step_begins_in_these_states(slot: AgentSlot, reason: str) -> None:
    run = start_run(slot)
    if reason == "held":
        assert slot.hold(0)
    elif reason == "gone":
        slot.remove()
    else:
        slot.set_mode(paused=reason == "paused", read_only=reason == "read_only")
    assert slot.begin_step(run) == NEVER


def test_hold_waits_for_the_step_in_progress(slot: AgentSlot) -> None:
    """It reports whether the step ended in time; no other step begins until unhold."""
    run = start_run(slot)
    slot.begin_step(run)
    assert not slot.hold(0.01)
    slot.unhold()
    threading.Timer(0.05, lambda: slot.end_step(run, 0.0)).start()
    assert slot.hold(5)
    assert slot.begin_step(run) == NEVER
    slot.unhold()
    assert slot.begin_step(run) == 0


def test_only_one_thread_claims_an_agent(slot: AgentSlot) -> None:
    """An agent that is removed during the claim does not start."""
    assert not slot.begin_claim()  # its first claim is still in progress
    slot.claim_failed()
    assert slot.begin_claim()
    assert not slot.begin_claim()
    slot.remove()
    assert not slot.start_run(AgentRun(FakeSession(), Worker, None))  # type: ignore[arg-type]


def test_a_failed_claim_is_repeated_after_a_back_off(slot: AgentSlot, clock: ManualClock) -> None:
    slot.next_step_s = clock.now_s + 86_400
    slot.claim_failed("no answer")
    assert slot.next_step_s == clock.now_s + 86_400
    assert (slot.last_error, slot.mode) == ("no answer", AgentMode.BACKING_OFF)
    assert slot.claim_in_s(clock.now_s) > 0
    assert slot.claim_in_s(clock.now_s + 0.5) <= 0


def test_a_missed_start_is_detected(slot: AgentSlot, clock: ManualClock) -> None:
    """A step that has been due for a second and has not begun."""
    start_run(slot)
    slot.next_step_s = clock.now_s
    assert not slot.missed_start(clock.now_s + 0.5)
    assert slot.missed_start(clock.now_s + 1.5)
    slot.set_mode(paused=True)
    assert not slot.missed_start(clock.now_s + 1.5)


def test_the_last_position_is_known_without_a_run(slot: AgentSlot) -> None:
    start_run(slot, epoch=4, version=17)
    slot.abandon()
    assert slot.position() == (4, 17, 100)


def test_suspension_of_the_process_extends_deadlines(slot: AgentSlot, clock: ManualClock) -> None:
    run = start_run(slot)
    slot.extend_deadline(100)
    slot.begin_step(run)
    clock.now_s += 8
    slot.extend_deadline(4)
    assert not slot.is_overdue(clock.now_s)
    assert slot.end_step(run, 0.0) == 4


@pytest.mark.parametrize("jump_ms", [0, 3_600_000, -3_600_000])
def test_a_jump_of_the_wall_clock_does_not_age_a_step(slot, clock, monkeypatch, jump_ms):
    now_ms = 1_800_000_000_000
    monkeypatch.setattr("headwater.node.steps.agent_slot.wall_ms", lambda: now_ms)
    slot.begin_step(start_run(slot))
    clock.now_s += 2
    now_ms += 2_003 + jump_ms
    assert now_ms - slot.deadline_from == 2_003


def test_no_step_begins_between_the_end_of_the_lease_and_the_fencing(slot):
    slot.start_run(run := AgentRun(FakeSession(), Worker, None))
    slot._checks.lease_holds = lambda: False
    assert slot.begin_step(run) > 0 and not slot.stepping
    slot._checks.lease_holds = lambda: True
    assert slot.begin_step(run) == 0


def test_a_second_release_waits_for_the_first_and_then_has_nothing_to_do(slot):
    releases = []

    def release(name):
        releases.append(name)
        yield
        slot.remove()

    first, second = (slot.one_release_at_a_time(release(name)) for name in ("first", "second"))
    next(first)
    next(second)  # it leaves its batch before it waits
    waiting = threading.Thread(target=list, args=[second])
    waiting.start()
    list(first)
    waiting.join()
    assert releases == ["first"]
