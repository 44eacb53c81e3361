"""A machine sleeps, is paused or has its clock set: leases end, and healthy processes stay."""

from __future__ import annotations

import os
import runpy
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from headwater.concurrency import clock
from headwater.concurrency.clock import ClockReading, PolledTimeout
from headwater.config import Config
from headwater.node.steps.agent_slot import NEVER
from headwater.node.steps.watchdog import NodeWatchdog
from headwater.process.supervise import LivenessTimeouts, Supervisor
from headwater.producer.ownership.lease import Lease, LeaseClock
from headwater.upgrade.lock import UpgradeLock
from tests.unit.node.ownership.test_fencing import Stage


@pytest.fixture
def clocks(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The clocks of ``headwater.concurrency.clock``, which stand still until they are set."""
    now = SimpleNamespace(steady_s=100.0, wall_s=1e9)
    fake = SimpleNamespace(
        monotonic=lambda: now.steady_s,
        clock_gettime=lambda _: now.steady_s,
        time=lambda: now.wall_s,
        time_ns=time.time_ns,
        sleep=time.sleep,
    )
    monkeypatch.setattr(clock, "time", fake)
    return now


def test_the_clock_of_a_mac_counts_sleep(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as mac:
        mac.delattr(time, "CLOCK_BOOTTIME", raising=False)
        mac.setattr(time, "clock_gettime", {time.CLOCK_MONOTONIC: -1.0}.get)
        assert runpy.run_path(clock.__file__)["suspended_clock"]() == -1.0


def test_a_pause_ends_the_lease_for_its_owner_alone(clocks: SimpleNamespace) -> None:
    lease = Lease(Config(bootstrap_servers="127.0.0.1:1"))
    producer, reports = lease._producer, []
    fake: Any = SimpleNamespace(produce=lambda *given: reports.append(given[4]))
    lease._producer, unstamped = fake, SimpleNamespace(timestamp=lambda: (1, 0))
    try:
        lease._beat()
        lease._beat()
        reports[0](None, unstamped)
        generation = lease.clock.term.generation
        assert lease.holds(generation)
        clocks.wall_s += 60
        reports[1](None, unstamped)  # sent before the pause
        assert not lease.holds(lease.clock.term.generation)
        assert lease.clock.now() == 100.0  # by which claimers wait
        lease._beat()
        reports[2](None, unstamped)
        assert lease.holds(generation + 1) and not lease.holds(generation)
    finally:
        lease._producer = producer
        lease.close()


@pytest.mark.parametrize("step_s", [-3600.0, 1.0])
def test_a_step_back_or_a_small_one_ends_no_lease(clocks: SimpleNamespace, step_s: float) -> None:
    lease = LeaseClock(3.0)
    for _ in range(3):
        lease.acknowledged(clocks.steady_s, clocks.wall_s)
        clocks.steady_s += 1
        clocks.wall_s += 1 + step_s
        assert lease.holds(1)


def test_a_jump_cancels_no_step_of_a_node(clocks: SimpleNamespace, tmp_path: Path) -> None:
    """Each agent is claimed again, between two steps."""
    stage = Stage(tmp_path)
    host: Any = stage.host
    host.abandon, host.schedule = lambda slot, _: slot.abandon(), lambda _: None
    busy, idle = host.slots.values()
    run = busy.run
    stage.lease.clock.acknowledged(stage.clock.now_s, clocks.wall_s)
    stage.at(0.1)
    assert busy.begin_step(run) == 0
    clocks.wall_s += 3600
    stage.at(0.1)
    stage.lease.clock.acknowledged(stage.clock.now_s, clocks.wall_s)
    stage.at(0.1)
    assert not host.fenced and idle.run is None
    assert busy.end_step(run, 0.0) is not None
    assert busy.begin_step(run) == NEVER
    stage.at(0.1)
    assert busy.run is None and not (run.interrupted or busy.held or idle.held)


@pytest.mark.parametrize("which", ["steady_s", "wall_s"])
def test_an_upgrade_renews_its_lock_after_a_sleep(clocks: SimpleNamespace, which: str) -> None:
    renewals: list[int] = []
    lock: Any = SimpleNamespace(
        _renewed=ClockReading.now(), _lease_s=3.0, renew=lambda: renewals.append(1)
    )
    UpgradeLock.check(lock)
    vars(clocks)[which] += 60
    UpgradeLock.check(lock)
    assert renewals == [1]


def test_a_timeout_outlasts_a_suspension_and_still_expires(clocks: SimpleNamespace) -> None:
    timeout, polls = PolledTimeout(10.0), []
    for gap_s in (3600.0, *[1.0] * 9):
        clocks.steady_s += gap_s
        polls.append(timeout.has_expired())
    assert polls == [False] * 9 + [True]


def test_a_supervisor_kills_nothing_after_a_suspension(clocks: SimpleNamespace) -> None:
    command = [sys.executable, "-S", "-c", "import time; time.sleep(600)"]
    with Supervisor(pytest.fail) as supervisor:
        worker = supervisor.add("it", command, os.environ, LivenessTimeouts(first_s=60.0))
        clocks.steady_s += 3600
        supervisor.tend()
        assert not worker._hangs
        for _ in range(60):
            clocks.steady_s += 1
            worker.tend()
        assert worker._hangs


def test_a_node_that_is_suspended_within_a_check_ends_nothing(clocks: SimpleNamespace) -> None:
    loop = SimpleNamespace(is_blocked=True, delay_s=3600.0, current_run=pytest.fail)
    slot = SimpleNamespace(
        waiting=False,
        stepping=True,
        kind=SimpleNamespace(is_async=False),
        is_overdue=lambda _: True,
        missed_start=lambda _: False,
    )
    host: Any = SimpleNamespace(
        kinds={}, slots={"a": slot}, async_steps=SimpleNamespace(loop=loop), time_out=pytest.fail
    )
    lease: Any = SimpleNamespace(lease_ms=3000)
    watchdog = NodeWatchdog(host, lease, lease, int, bool, pytest.fail)
    watchdog._check_suspension()
    clocks.steady_s += 3600
    watchdog._check_event_loop()
    watchdog._check_steps()
