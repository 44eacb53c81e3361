import asyncio
import socket
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest
from rich.console import Console

from benchmarks import lives, lives_agents, lives_loop
from benchmarks.child import ROOT, SideFailed, run_side
from benchmarks.engines import Engine, RestateEngine, running
from benchmarks.lives_load import TURNS, LivesDriver, digest, reply_of
from benchmarks.peers import servers
from benchmarks.report import print_tables
from headwater.testing import Harness
from tests.support.relay import Traffic

linux = pytest.mark.skipif(sys.platform != "linux", reason="the benchmark needs Linux")

OURS = {"cpu_ms": 40, "lives_per_s": 60, "life_ms": 30, "first_step_ms": 9}
OURS |= {"idle_cpu_share": 0.05, "idle_pss_mb": 400, "ready_s": 5}
DBOS = dict.fromkeys(OURS, 1) | {"cpu_ms": 80, "lives_per_s": 20, "life_ms": 120}


def test_fields_are_our_own_figures_and_ratios_over_the_peers_that_ran():
    found = lives.figures({"headwater": OURS, "dbos": DBOS, "restate": {"cpu_ms": 20}})
    assert found == {
        "cpu_vs_dbos": 0.5,
        "cpu_vs_restate": 2,
        "rate_vs_dbos": 3,
        "life_vs_dbos": 0.25,
        "first_step_vs_dbos": 9,
        "idle_cpu_share": 0.05,
        "idle_pss_mb": 400,
        "ready_s": 5,
    }
    assert "cpu_vs_restate" not in lives.figures({"headwater": OURS, "dbos": DBOS})
    assert lives.figures({"dbos": DBOS}) == {}


def test_rounds_alternate_and_temporal_runs_once():
    assert lives.schedule(["headwater", "dbos", "temporal"], 3) == [
        ["headwater", "dbos", "temporal"],
        ["dbos", "headwater"],
        ["headwater", "dbos"],
    ]


def test_a_total_can_leave_out_a_role_that_is_still_shown():
    found = lives.by_role("x", Counter(broker=3, worker=2, client=1), 10, without="client")
    assert found == {"x": 50, "x_broker": 30, "x_services": 0, "x_worker": 20, "x_client": 10}


class AgentsInMemory:
    def __init__(self, turns):
        self.turns, self.texts, self.messages = turns, {}, {}
        self.driver = LivesDriver(self)

    async def start(self, agent_id, task, label):
        self.texts[agent_id] = task["text"]
        for turn in self.turns:
            self.driver.datagram_received(f"{agent_id} {turn} 0 worker".encode(), None)

    async def send(self, agent_id, message):
        self.messages[agent_id] = message

    async def result(self, agent_id):
        replies = [reply_of(agent_id, turn) for turn in sorted(set(self.turns))]
        return digest(self.texts[agent_id], replies, self.messages[agent_id])


def test_the_driver_counts_lives_and_repeated_calls_and_starts_none_after_the_limit():
    agents = AgentsInMemory([0, 1, 1, 2, 3, 4])
    found = asyncio.run(agents.driver.lives("all", 7, 3, 3600))
    assert (found["lives"], found["repeated_calls"]) == (7, 7)
    assert asyncio.run(agents.driver.lives("late", 7, 3, -1))["lives"] == 3


def test_a_lost_turn_fails_the_run():
    with pytest.raises(RuntimeError, match="wrong result"):
        asyncio.run(AgentsInMemory([0, 1, 3, 4]).driver.lives("a", 1, 1, 3600))


@pytest.fixture
def sides(monkeypatch):
    """What each engine's round gives, or raises."""
    results = dict.fromkeys(lives._APPS, OURS)
    counted = {"requests_per_life": 20, "idle_requests_per_s": 30, "requests": {}}
    results["counted headwater"] = counted | {"slow_model_requests_per_life": 40}
    results["counted headwater_function"] = counted | {"slow_model_requests_per_life": 35}
    results["counted headwater_loop"] = counted

    def run(side, name, **params):
        if side.endswith(":count_requests"):
            name = f"counted {name}"
        if isinstance(results[name], Exception):
            raise results[name]
        return dict(results[name])

    monkeypatch.setattr(lives, "run_side", run)
    monkeypatch.setattr(Engine, "install", lambda app: ("python", {}))
    return results


@linux
def test_an_optional_peer_is_skipped_with_its_reason(sides, monkeypatch):
    def unavailable(app):
        raise servers.PeerUnavailable("no npm")

    monkeypatch.setattr(RestateEngine, "install", unavailable)
    sides["temporal"] = SideFailed("crashed")
    found = lives.run(quick=False).to_json()
    assert found["notes"][1:] == [
        "restate is skipped: no npm",
        "temporal is skipped: failed in round 1: crashed",
    ]
    assert found["cpu_vs_restate"] is None
    assert found["spread"]["cpu_vs_dbos"]["rounds"] == [1, 1, 1]


@linux
def test_both_forms_of_a_peer_are_reported_and_each_target_has_a_figure(sides):
    sides["headwater"] = OURS | {"slow_model_cpu_ms": 90}
    sides["dbos"] = DBOS | {"lean": DBOS | {"cpu_ms": 50, "slow_model_cpu_ms": 60}}
    report = lives.run(quick=False)
    found = report.to_json()
    assert (found["cpu_vs_dbos"], found["cpu_vs_dbos_lean"]) == (0.5, 0.8)
    assert found["slow_model_cpu_vs_dbos_lean"] == 1.5
    assert not report.unmeasured()


@pytest.mark.parametrize(
    ("missing", "fields"),
    [
        ("restate", {"cpu_vs_restate"}),
        ("headwater_loop", {"loop_cpu_over_class", "loop_cpu_vs_dbos"}),
        ("headwater", {*lives.TARGETS, *lives.AGAINST_TARGETS} - {"loop_cpu_vs_dbos"}),
        ("dbos", {field for field in lives.TARGETS if "dbos" in field}),
    ],
)
def test_a_target_is_left_out_with_an_engine_that_it_needs(missing, fields):
    assert lives.left_out([name for name in lives._APPS if name != missing]) == fields


@linux
def test_a_loop_is_compared_with_the_class_and_with_the_peers_that_keep_state(sides):
    sides["headwater"] = OURS | {"slow_model_cpu_ms": 60}
    sides["headwater_loop"] = OURS | {"cpu_ms": 42, "slow_model_cpu_ms": 90}
    sides["dbos"] = DBOS | {"slow_model_cpu_ms": 120, "lean": DBOS | {"slow_model_cpu_ms": 60}}
    sides["restate"] = DBOS | {"cpu_ms": 21, "slow_model_cpu_ms": 30}
    found = lives.run(quick=False).to_json()
    expected = {
        "loop_cpu_over_class": 1.05,
        "loop_cpu_vs_dbos": 0.525,
        "loop_cpu_vs_restate": 2,
        "slow_model_loop_cpu_over_class": 1.5,
        "loop_slow_model_cpu_vs_dbos": 0.75,
        "loop_slow_model_cpu_vs_dbos_lean": 1.5,
        "loop_slow_model_cpu_vs_restate": 3,
    }
    assert {field: found[field] for field in expected} == expected
    assert found["targets"]["loop_cpu_over_class"]["met"]
    assert not found["targets"]["loop_cpu_vs_dbos"]["met"]


@linux
def test_a_quick_run_counts_requests_only_once(sides):
    assert list(lives.run(quick=True).details) == ["requests"]


@pytest.mark.parametrize(
    "kind", [lives_agents.FiveTurns, lives_loop.five_rounds, lives_loop.five_slow_rounds]
)
def test_a_loop_has_the_same_life_as_the_class(kind, monkeypatch):
    async def call_model(agent_id, turn):
        return reply_of(agent_id, turn)

    for app in (lives_agents, lives_loop):
        monkeypatch.setattr(app, "call_model", call_model)
    replies = [reply_of("a", turn) for turn in range(TURNS)]
    with Harness(kind) as harness:
        harness.start("a", kind=kind, task={"text": "text", "turns": TURNS})
        assert harness.state("a").messages == replies
        harness.send("a", "yes", topic="user")
        assert harness.result("a") == digest("text", replies, "yes")


@linux
def test_a_function_is_compared_with_the_class_without_any_peer(sides):
    sides["headwater_function"] = OURS | {"cpu_ms": 44}
    report = lives.run(quick=False, engine=["headwater", "headwater_function"])
    found = report.to_json()
    assert (found["function_cpu_over_class"], found["peers"]) == (1.1, {})
    assert not report.unmeasured()


@linux
@pytest.mark.parametrize("with_class", [[], ["headwater"]])
def test_a_function_has_its_own_figures_and_ratios_to_the_lean_peers(sides, with_class):
    sides["headwater"] = OURS | {"slow_model_cpu_ms": 120}
    sides["headwater_function"] = OURS | {"cpu_ms": 45, "slow_model_cpu_ms": 90}
    sides["dbos"] = DBOS | {"lean": DBOS | {"cpu_ms": 50, "slow_model_cpu_ms": 60}}
    sides["restate"] = DBOS | {"lean": DBOS | {"cpu_ms": 15, "slow_model_cpu_ms": 45}}
    report = lives.run(quick=False, engine=[*with_class, "headwater_function", "dbos", "restate"])
    found = report.to_json()
    expected = {
        "function_cpu_vs_dbos_lean": 0.9,
        "function_cpu_vs_restate_lean": 3,
        "function_slow_model_cpu_vs_dbos_lean": 1.5,
        "function_slow_model_cpu_vs_restate_lean": 2,
        "function_slow_model_cpu_ms": 90,
        "function_slow_model_requests_per_life": 35,
    }
    assert {field: found[field] for field in expected} == expected
    assert found["headwater"]["headwater_function"]["median"]["cpu_ms"] == 45
    assert found["function_requests"] == {}
    assert found["cpu_vs_dbos_lean"] == (0.8 if with_class else None)
    assert not report.unmeasured()

    console = Console(width=200)
    with console.capture() as printed:
        print_tables(report, console)
    assert expected.keys() <= set(printed.get().split())


@linux
def test_figures_without_a_target_are_reported(sides):
    found = lives.run(quick=False).to_json()
    fields = "slow_model_requests_per_life", "idle_cpu_share", "function_cpu_over_class"
    assert [found[field] for field in fields] == [40, 0.05, 1]
    assert found["targets"].keys().isdisjoint(fields)


@linux
def test_the_slow_phase_alone_is_compared_with_another_checkout(sides):
    sides["headwater"], sides["against"] = {"slow_model_cpu_ms": 60}, {"slow_model_cpu_ms": 80}
    report = lives.run(quick=False, engine=["headwater"], slow=True, against=str(ROOT), rounds=2)
    assert report.rounds["slow_model_cpu_ratio"] == [0.75, 0.75]
    assert not report.unmeasured()


def test_a_life_pays_for_later_work_but_not_for_the_idle_time_around_that():
    load = lives.by_role("cpu_ms", Counter(broker=30, services=20), 1) | {"lives": 100}
    settled = Counter(broker=0.05, services=0.05)
    found = lives.whole_cost(load, 20, settled + Counter(services=0.04), settled)
    fields = "cpu_ms", "cpu_ms_services", "fixed_cpu_ms", "marginal_cpu_ms"
    assert [found[each] for each in fields] == pytest.approx([56, 26, 20, 36])


def test_idle_requests_leave_out_the_heartbeats_of_groups():
    requests = {("a", "Fetch"): 3, ("b", "Produce"): 2, ("a", "ConsumerGroupHeartbeat"): 9}
    assert lives.idle_requests(Traffic(Counter(requests))) == 5


@linux
def test_there_is_no_report_without_dbos(sides):
    sides["dbos"] = SideFailed("crashed")
    with pytest.raises(SideFailed):
        lives.run(quick=True)


def test_restate_does_not_start_in_the_machines_network(tmp_path, monkeypatch):
    monkeypatch.setattr(servers, "restate_server", lambda: pytest.fail("it would have started"))
    with ExitStack() as stack, pytest.raises(servers.PeerUnavailable, match="namespace"):
        RestateEngine("app", "python", tmp_path, stack, isolated=False).start_server()


def test_a_server_whose_installer_is_missing_is_unavailable(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(servers.PeerUnavailable, match="npm, which is not on PATH"):
        servers.restate_server()


WORKER = """
import os, time
def burn():
    while time.process_time() < 0.2: pass
if not os.fork():  # leaves an orphan, which has ended by the time that it is counted
    if not os.fork(): burn()
    os._exit(0)
os.wait()
burn()
print("worker is ready", flush=True)
time.sleep(600)
"""


def count_a_worker(params):
    Path("busy.py").write_text(WORKER)
    with running("dbos", "busy", sys.executable, Path(params["scratch"])) as engine:
        engine.start_worker()
        engine.wait_for("the orphan", lambda: engine.cpu_s()["broker"] >= 0.15)
        found = {"cpu_s": engine.cpu_s(), "processes": engine.processes()}
    with socket.socket() as probe:
        reached = probe.connect_ex(("127.0.0.1", params["port"])) == 0
    left = len(psutil.Process().children(recursive=True))
    return found | {"left": left, "reached": reached, "isolated": engine.isolated}


@linux
def test_every_process_of_an_engine_is_counted_isolated_and_ended():
    with socket.create_server(("127.0.0.1", 0)) as outside:
        side = "tests.unit.benchmarks.test_lives:count_a_worker"
        found = run_side(side, port=outside.getsockname()[1])
    assert found["cpu_s"]["worker"] >= 0.15
    assert found["processes"] == {"worker": 1, "broker": 1}
    assert found["left"] == 0
    assert found["reached"] != found["isolated"]
