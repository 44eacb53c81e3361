"""Timelines and tracebacks, on the Harness."""

import asyncio
import threading
from datetime import timedelta
from types import SimpleNamespace

import pytest

from headwater import Done, Failed, HostedAgent, Wait
from headwater.log.lifecycle.step_marks import StepMarks, decode_mark
from headwater.node.steps import observer
from headwater.testing import Harness


class Checker(HostedAgent):
    def step(self, agent):
        return Failed("no such order")


class Refund(HostedAgent):
    def step(self, agent):
        if not agent.state.step:
            with agent.effect("look_up", key="17") as effect:
                effect.run(str, 1)
            with agent.change() as state:
                state.step, state.data["plan"] = 1, "refund"
                state.spawn("check", kind=Checker)
            return Wait("approval")
        with agent.change() as state:
            state.inbox.take("approval")
        return Done()


class Raising(HostedAgent):
    max_attempts = None

    def step(self, agent):
        secret = "LOCAL" + "VALUE"
        with agent.change() as state:
            state.step += 1
        raise ValueError(agent.state.task) from KeyError(len(secret))


def told(harness, agent_id):
    return [(each.title, each.text) for each in harness.timeline(agent_id)]


def test_a_life_with_an_effect_a_child_a_wait_and_messages():
    with Harness(Refund, Checker) as harness:
        harness.start("r", kind=Refund)
        assert [each.took for each in harness.timeline("r")[-2:]] == ["open", "unread"]
        harness.send("r", "yes", topic="approval", sender="ann")
        assert [each for each in told(harness, "r") if each[0] != "claimed"] == [
            ("started", "as Refund by harness"),
            ("step", "changed step, data.plan"),
            ("effect", "look_up (17)"),
            ("spawned", "check as Checker"),
            ("wait", "for 'approval'"),
            ("message", "from check on children"),
            ("message", "from ann on approval"),
            ("step", "took 1 message"),
            ("done", ""),
            ("released", "by harness"),
        ]
        assert [each.sender for each in harness.timeline("r") if each.is_open] == ["check"]
        assert told(harness, "check")[-2] == ("failed", "no such order")
        harness.send("r", "again", topic="approval", start=Refund)
        assert [title for title, _ in told(harness, "r")].count("reopened") == 1


def test_a_step_lasts_beyond_its_last_change_and_idle_steps_leave_nothing(monkeypatch):
    now = [observer.wall_ms() + 60_000]
    monkeypatch.setattr(observer, "wall_ms", lambda: now[0])
    writes = iter([True, False, False, True])

    class Slow(HostedAgent):
        def step(self, agent):
            if next(writes, False):
                with agent.change() as state:
                    state.step += 1
                now[0] += 1500
            return timedelta(seconds=1)

    with Harness(Slow) as harness:
        harness.start("s", kind=Slow)
        harness.advance(6)
        first, last = (each for each in harness.timeline("s") if each.kind == "step")
        assert (first.took, last.at - first.at, last.is_open) == ("1.50 s", 1500, True)
        assert harness._cluster.agents["s"].head.version == 3
        marked = [each.named["step"] for each in harness._cluster.records if "step" in each.named]
        assert [len(each) <= 16 for each in marked] == [True, True]


def test_a_mark_is_repeated_until_a_record_outside_of_a_transaction_has_it():
    marks = StepMarks()
    marks.begin(100)
    assert marks.headers() == marks.headers() != []
    marks.end(130)
    assert decode_mark(marks.headers()[0][1]).took_ms == 30
    marks.sent()
    assert marks.headers() == [] and decode_mark(b"rubbish") is None


def test_tracebacks_are_bounded_have_no_locals_and_end_with_an_erasure(caplog):
    caplog.set_level("CRITICAL", "headwater")  # pytest-xdist cannot report a lone surrogate
    with Harness(Raising, retry=True) as harness:
        harness.start("r", kind=Raising, task="\ud83d" + "x" * 100_000)
        harness.advance("10m")
        steps = [each for each in harness.timeline("r") if each.kind == "step"]
        assert len(steps) == len(harness.errors) > observer.MOST_TRACEBACKS
        assert all(each.error.startswith("ValueError") and not each.is_open for each in steps)
        texts = [each.traceback for each in steps if each.traceback]
        assert len(texts) == observer.MOST_TRACEBACKS
        assert texts[0].startswith("KeyError: 10") and "raise ValueError(" in texts[0]
        assert "LOCALVALUE" not in texts[0] and len(texts[0]) <= observer.LONGEST_TRACEBACK
        late = SimpleNamespace(session=harness._fleet.node.slots["r"].abandoned)
        harness.call("r", lambda agent: agent.delete(erase=True))
        harness.call("r", lambda agent: None)
        harness._fleet.node.outbox.step_failed(late, "late", None)
        assert [title for title, _ in told(harness, "r")] == ["erased", "claimed", "released"]


def test_a_long_traceback_keeps_its_first_cause_and_its_error():
    error = KeyError("first")
    for number in range(50):
        error, error.__cause__ = ValueError(f"{number}" * 500), error
    text = observer._bounded(observer._format(error))
    assert len(text) == observer.LONGEST_TRACEBACK
    assert text.startswith("KeyError: 'first'") and text.endswith("49" * 500)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_step_that_hangs_shows_where(is_async):
    async def in_a_task():
        async def hanging():
            await asyncio.Event().wait()

        task = asyncio.create_task(hanging())
        await asyncio.sleep(0)
        return observer._format(task)

    def hanging():
        return observer._format(threading.current_thread())

    assert "in hanging\n" in "".join(asyncio.run(in_a_task()) if is_async else hanging())
