"""Loops on a Harness: their waits, the commands that end them, and their bounds."""

import asyncio
import threading
from contextlib import suppress
from datetime import timedelta

import pytest

import headwater
from headwater import AgentCancelled
from headwater.testing import Harness, crash_at_every_point

pytestmark = pytest.mark.slow

both = pytest.mark.parametrize("is_async", [False, True], ids=["plain", "async"])


@pytest.fixture(autouse=True)
def _leaves_no_thread():
    yield
    assert not [each for each in threading.enumerate() if each.name == "headwater-loop"]


def listener(is_async, log, timeout=None, **options):
    """Stores messages until it has ``count``. Returns how many this call of its body has seen."""

    def store(state):
        for message in state.inbox.take():
            state.messages.append(message.payload)
            state.step += 1
            if message.payload == "ping":
                state.inbox.reply(message, "pong")

    def plain(agent, count):
        log.append("entered")
        seen = 0
        try:
            while agent.state.step < count and agent.wait_for_message(timeout=timeout):
                with agent.change() as state:
                    store(state)
                seen += 1
            return seen
        finally:
            log.append("left")

    async def with_tasks(agent, count):
        log.append("entered")
        seen = 0
        try:
            while agent.state.step < count and await agent.wait_for_message(timeout=timeout):
                async with agent.change() as state:
                    store(state)
                seen += 1
            return seen
        finally:
            log.append("left")

    return headwater.loop(with_tasks if is_async else plain, **options)


def researcher(is_async, model, level=None, **options):
    def plain(agent, pages):
        while agent.state.step < pages:
            note = model(agent.state.step)
            with agent.change(level=level) as state:
                state.messages.append(note)
                state.step += 1

    async def with_tasks(agent, pages):
        while agent.state.step < pages:
            note = model(agent.state.step)
            async with agent.change(level=level) as state:
                state.messages.append(note)
                state.step += 1

    return headwater.loop(with_tasks if is_async else plain, kind="research", **options)


@both
def test_a_message_continues_a_loop_from_its_wait(is_async):
    kind = listener(is_async, log := [])
    with Harness(kind) as harness:
        for name in "ab":
            harness.start(name, kind=kind, task=2)
        harness.send("b", 1)
        harness.send("a", 2)
        harness.advance("30d")
        assert [harness.status(name) for name in "ab"] == ["waiting", "waiting"]
        harness.send("b", 3)
        assert (harness.result("b"), harness.state("b").messages) == (2, [1, 3])
        assert log == ["entered", "entered", "left"]


@both
def test_an_async_test_can_drive_a_waiting_loop(is_async):
    kind = listener(is_async, [])

    async def scenario():
        with Harness(kind) as harness:
            hw = headwater.AsyncClient(harness.hw)
            await hw.start("a", kind=kind, task=2)
            harness.send("a", 1)
            return await hw.call("a", "ping"), await hw.result("a")

    assert asyncio.run(scenario()) == ("pong", 2)


@both
def test_a_timeout_runs_on_the_clock_of_the_harness(is_async):
    kind = listener(is_async, [], timeout="1h")
    with Harness(kind) as harness:
        began = harness.now()
        harness.start("a", kind=kind, task=2)
        harness.advance("59m")
        harness.wake("a")
        assert harness.status("a") == "waiting"
        assert (harness.hw.result("a"), harness.now() - began) == (0, timedelta(hours=1))


@both
def test_a_result_that_cannot_come_fails_the_test(is_async):
    kind = listener(is_async, [])
    with Harness(kind) as harness, pytest.raises(AssertionError, match="would wait for ever"):
        harness.start("a", kind=kind, task=1)
        harness.hw.result("a")


@both
@pytest.mark.parametrize(
    ("act", "status"),
    [
        (lambda harness, _: harness.stop("a"), "stopped"),
        (lambda harness, _: harness.pause("a"), "paused"),
        (lambda harness, _: harness.cancel("a"), "cancelled"),
        (lambda harness, _: harness.crash(), "pending"),
        (lambda harness, kind: harness.deploy(kind), "pending"),
    ],
    ids=["stop", "pause", "cancel", "crash", "deploy"],
)
def test_a_command_ends_a_wait_at_once(is_async, act, status):
    kind = listener(is_async, log := [])
    with Harness(kind) as harness:
        harness.start("a", kind=kind, task=2)
        harness.send("a", 1)
        act(harness, kind)
        assert (harness.status("a"), log) == (status, ["entered", "left"])
        if status == "cancelled":
            return
        harness.resume("a") if status == "paused" else harness.start("a", kind=kind, task=2)
        harness.send("a", 2)
        assert (harness.result("a"), harness.state("a").messages) == (1, [1, 2])


@both
def test_closing_ends_a_wait(is_async):
    kind = listener(is_async, log := [])
    with Harness(kind) as harness:
        harness.start("a", kind=kind, task=1)
    assert log == ["entered", "left"]


@both
def test_a_program_can_take_or_delete_a_waiting_loop(is_async):
    kind = listener(is_async, log := [])

    def advance(agent):
        with agent.change() as state:
            state.step += 1

    with Harness(kind) as harness:
        for name in "ab":
            harness.start(name, kind=kind, task=1)
        harness.call("a", advance)
        harness.hw.delete("b")
        harness.advance(0)
        assert (harness.result("a"), harness.agents(), log.count("left")) == (0, ["a"], 3)


@both
@pytest.mark.parametrize("command", ["stop", "cancel"])
def test_another_agent_can_end_a_waiting_loop(is_async, command):
    kind = listener(is_async, log := [])
    other = researcher(True, lambda _: getattr(harness.hw, command)("a"))
    with Harness(kind, other) as harness:
        harness.start("a", kind=kind, task=1)
        harness.start("b", kind=other, task=1)
        assert log == ["entered", "left"] and harness.status("a") in ("stopped", "cancelled")


@both
def test_crash_points_are_the_same_in_each_run(is_async):
    kind = listener(is_async, log := [])

    def scenario(harness):
        for name in "ab":
            harness.start(name, kind=kind, task=2)
        for number in range(4):
            harness.send("ab"[number % 2], number)
        assert [harness.state(name).messages for name in "ab"] == [[0, 2], [1, 3]]
        assert [harness.status(name) for name in "ab"] == ["done", "done"]

    points, first = crash_at_every_point(scenario, kind), log.copy()
    log.clear()
    assert crash_at_every_point(scenario, kind) == points >= 12
    assert log == first and log.count("entered") == log.count("left")


@both
@pytest.mark.parametrize(
    ("command", "status"), [("stop", "stopped"), ("pause", "paused"), ("cancel", "cancelled")]
)
def test_a_command_during_a_call_lets_its_result_be_stored(is_async, command, status):
    harnesses = []

    def model(page):
        if page == 1:
            getattr(harnesses[-1], command)("a")
        return page

    kind = researcher(is_async, model)

    def scenario(harness):
        harnesses.append(harness)
        harness.start("a", kind=kind, task=5)
        assert harness.status("a") == status
        return harness.state("a").messages

    with Harness(kind) as harness:
        assert scenario(harness) == [0, 1]
        if command == "cancel":
            with pytest.raises(AgentCancelled):
                harness.result("a")
    crash_at_every_point(scenario, kind)


@both
@pytest.mark.parametrize("level", [None, "weak"])
def test_an_endless_loop_fails_the_test(is_async, level):
    kind = researcher(is_async, str, level)
    with Harness(kind, max_steps=50) as harness:
        with pytest.raises(AssertionError, match="'a' is still busy after 50 steps"):
            harness.start("a", kind=kind, task=10**9)
        assert harness.state("a").step == 50


@pytest.mark.parametrize("timeout", [0, "1s", None])
def test_endless_waits_fail_the_test(timeout):
    @headwater.loop
    def deaf(agent):
        while True:
            with suppress(Exception):
                agent.wait_for_message(timeout=timeout)

    with Harness(deaf, max_steps=50) as harness, pytest.raises(AssertionError, match="still busy"):
        harness.start("a", kind=deaf)
        harness.advance("1h")
        harness.send("a", "never taken")


def test_the_deadline_counts_from_the_last_change_and_not_during_a_wait():
    @headwater.loop(deadline="500ms")
    async def slow(agent, pauses):
        await agent.wait_for_message()
        for pause_s in pauses:
            await asyncio.sleep(pause_s)
            async with agent.change() as state:
                state.step += 1

    with Harness(slow) as harness:
        harness.start("waiting", kind=slow, task=[0])
        harness.send("slow", None, start=slow, task=[0.05] * 12)
        harness.send("waiting", None)
        assert harness.agents(status="done") == ["waiting", "slow"]
        with pytest.raises(TimeoutError):
            harness.send("hung", None, start=slow, task=[0, 60])


def test_a_wait_can_be_cancelled_during_the_step_of_another_agent():
    timeouts = []

    @headwater.loop
    async def impatient(agent):
        async with asyncio.timeout(None) as timeout:
            timeouts.append(timeout)
            await agent.wait_for_message()

    @headwater.loop
    async def other(agent):
        timeouts[0].reschedule(0)
        await asyncio.sleep(0.01)

    with Harness(impatient, other) as harness:
        harness.start("a", kind=impatient)
        with pytest.raises(TimeoutError):
            harness.start("b", kind=other)
        assert harness.status("b") == "done"


def test_a_wait_within_an_effect_ends_only_when_the_loop_is_abandoned():
    @headwater.loop
    def asking(agent):
        with agent.effect("ask", idempotent=True) as effect:
            effect.run(agent.wait_for_message)

    with Harness(asking) as harness:
        harness.start("a", kind=asking)
        harness.pause("a")
        assert any(each.name == "headwater-loop" for each in threading.enumerate())
        harness.cancel("a")
        assert harness.status("a") == "cancelled"
        assert all(each.name != "headwater-loop" for each in threading.enumerate())
