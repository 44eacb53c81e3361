"""Everyday mistakes that are reported, or do no harm."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from headwater import Config, ConfigError, Done, HostedAgent, Wait
from headwater.fleet.processes import ProcessView
from headwater.fleet.records import RouteStatus
from headwater.fleet.routes.derivation import route_without_node
from headwater.node.development import _awaited
from headwater.testing import Harness


@pytest.mark.parametrize(
    "until", [-0.5, -3, 0, -1e30, "-0.5s", timedelta(seconds=-1), datetime(2001, 1, 1, tzinfo=UTC)]
)
def test_an_overdue_wait_ends_at_once(until):
    results = iter([Wait("approval", until=until), Done()])

    class Late(HostedAgent):
        def step(self, agent):
            return next(results)

    harness = Harness(Late)
    harness.start("late", kind=Late)
    assert harness.hw.status("late") == "done"


@pytest.mark.parametrize("way", ["nothing", "change", "effect", "timedelta", "pause"])
def test_only_steps_without_a_record_a_result_or_a_pause_count_as_empty(way, caplog):
    calls = []

    class Looping(HostedAgent):
        pause = "1ms" if way == "pause" else 0

        def step(self, agent):
            calls.append(1)
            if way == "change" and len(calls) % 4 == 0:
                with agent.change() as state:
                    state.step += 1
            if way == "effect":
                with agent.effect("mail", key=str(len(calls))) as effect:
                    effect.run(int)
            return Done() if len(calls) == 20 else timedelta(0) if way == "timedelta" else None

    hw = Harness(Looping).hw
    hw.start("loop", kind=Looping)
    hw.result("loop")
    assert caplog.text.count("agent loop is slowed down") == (way == "nothing")


@pytest.mark.parametrize(
    ("settings", "advice"),
    [({"heartbeat": "1d"}, "heartbeat must be at most"), ({"lease": "1ms"}, "lease must be at le")],
)
def test_an_impossible_timing_is_not_answered_with_another(settings, advice):
    with pytest.raises(ConfigError, match=advice):
        Config(bootstrap_servers="localhost:1", **settings)


@pytest.mark.parametrize("status", RouteStatus)
def test_a_stopped_node_is_listed_only_while_an_agent_depends_on_it(status):
    node = ProcessView("gone")
    node.routes = [route_without_node("a", "Job", each, 1, "") for each in ("DONE", status)]
    assert node.has_left is (status in ("DONE", "STOPPED"))


def test_the_line_for_a_waiting_graph_has_its_question():
    wait, questions = SimpleNamespace(topics=("", "a" * 32), due_at=None), [{"value": "Pay?"}]
    assert "Pay?" in _awaited(wait, {"data": {"interrupts": questions}})
