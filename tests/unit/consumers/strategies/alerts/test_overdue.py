"""When agents that wait raise an alert, and which, under a clock of the test's own."""

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from headwater.concurrency.clock import wall_ms
from headwater.fleet.failures.alerts import RULES, current_alerts, firing
from headwater.fleet.failures.overdue import OVERDUE_ALERTS
from headwater.fleet.records import AgentMode, AgentReport, KindReport, NodeMode, Route, RouteStatus
from headwater.log.lifecycle.causes import DEFERRED, NEWER_STATE, NO_THREAD, QUEUED
from headwater.log.lifecycle.rules import AWAITED, Situation
from tests.unit.consumers.strategies.alerts.test_conditions import Watched

STALL_S = 900


class Waiting(Watched):
    def put(self, *names, kind="K", node_id="", **fields):
        for name in names:
            self.table.take(name, Route(agent_id=name, kind=kind, node_id=node_id, **fields))

    def claim(self, name):
        self.table.take(name, None)

    def node(self, *agents, queued=None, kind="K", **fields):
        node = self.start("NODE")
        fields |= {"kinds": [KindReport(kind=kind, queued=queued)], "agents": list(agents)}
        node.take(replace(node.beat, agents_complete=True, **fields), self.now_s)
        return node

    def gauges(self, kind="K"):
        families = self.watch.overdue.metrics(self.now_s)
        return [n for each in families for _, labels, n in each.samples if labels["kind"] == kind]


def report(name="holder", epoch=1, **fields):
    return AgentReport(agent_id=name, kind="K", epoch=epoch, **fields)


@pytest.fixture
def fleet():
    fleet = Waiting()
    fleet.start("COMPACTOR")
    return fleet


def test_each_kind_without_a_node_gets_one_alert_that_names_its_oldest_agents(fleet):
    fleet.put(*(f"a-{n}" for n in range(500)))
    fleet.put("b", kind="Other")
    assert fleet.after(60) == []
    assert fleet.after(15) == ["NoNodeForKind OPEN"] * 2
    assert {each.component: each.message for each in firing(fleet.written)}["kind:K"] == (
        "500 agents of kind K cannot run, because no running node has this kind: "
        "a-0, a-1, a-2 and 497 more"
    )
    fleet.claim("a-0")
    fleet.fail_over()
    assert fleet.after(200) == []
    fleet.node()
    assert fleet.after(15) == ["NoNodeForKind RESOLVED"]


@pytest.mark.parametrize(
    ("agents", "node", "alert", "seconds"),
    [
        ([], {"mode": NodeMode.DRAINING}, "NoNodeForKind", 60),
        ([], {"kind": "Other"}, "NoNodeForKind", 60),
        ([], {}, "AgentsNotClaimed", 60),
        ([report("a", epoch=0)], {}, "AgentsNotClaimed", 60),
        ([], {"queued": 1}, "AgentsNotClaimed", 60),
        ([report()], {"queued": 1}, "QueueStalled", STALL_S),
        ([report(state=AgentMode.WAITING)], {"saturated": True}, "NodesFull", 60),
        ([report()], {"saturated": True}, "NodesFull", STALL_S),
    ],
)
def test_the_alert_names_the_cause(fleet, agents, node, alert, seconds):
    fleet.node(*agents, **node)
    fleet.put("a")
    assert fleet.after(seconds) == []
    assert fleet.after(15) == [f"{alert} OPEN"]
    fleet.fail_over()
    assert fleet.after(2 * seconds) == []
    fleet.claim("a")
    assert fleet.after(15) == [f"{alert} RESOLVED"]


@pytest.mark.parametrize(("queued", "every_s"), [(None, 50), (1, 600)])
def test_a_queue_that_moves_is_no_failure_even_across_a_restart(fleet, queued, every_s):
    fleet.start("RETENTION")
    fleet.node(report(), queued=queued)
    fleet.put(*"abcdefgh")
    for name in "abcdefg":
        assert fleet.after(every_s - 20) == []
        node = fleet.live.pop()
        assert fleet.after(20) == []
        fleet.live.append(node)
        fleet.claim(name)
    assert len(fleet.after(STALL_S + 15)) == 1


@pytest.mark.parametrize(("wait_s", "found_s"), [(10, 80), (40, STALL_S + 160)])
def test_agents_that_pass_a_stuck_one_do_not_hide_it(fleet, wait_s, found_s):
    fleet.node()
    fleet.put("stuck")
    while fleet.now_s < 2 * found_s:
        fleet.put(name := f"new-{fleet.now_s}")
        fleet.after(wait_s)
        fleet.claim(name)
        assert fleet.now_s < found_s or len(fleet.written) == 1
    assert ": stuck" in fleet.written[0].message


def test_a_node_that_keeps_crashing_does_not_hide_its_agents(fleet):
    fleet.put("a")
    while fleet.now_s < STALL_S + 100:
        fleet.node()
        fleet.after(5)
        fleet.live.pop()
        fleet.after(30)
    assert [each.name for each in firing(fleet.written)] == ["NoNodeForKind"]


@pytest.mark.parametrize("node_id", ["dead", "p"])
def test_an_agent_that_its_node_lacks_is_reported(fleet, node_id):
    fleet.node(report("hosted"))
    fleet.put("lost", node_id=node_id, epoch=1)
    fleet.put("hosted", node_id="p", epoch=1)
    assert fleet.after(75) == ["AgentsNotClaimed OPEN"]
    assert fleet.written[0].message.endswith("no node has taken over from the last one: lost")


@pytest.mark.parametrize(
    ("fields", "alert"),
    [
        ({"state": AgentMode.WAITING, "cause": QUEUED}, "QueueStalled"),
        ({"state": AgentMode.BACKING_OFF, "cause": DEFERRED, "last_error": "429"}, "QueueStalled"),
        ({"cause": NO_THREAD}, "NodesFull"),
    ],
)
def test_a_wait_on_a_node_is_reported_until_it_ends(fleet, fields, alert):
    node = fleet.node(report("a", **fields))
    assert fleet.after(STALL_S) == []
    assert fleet.after(15) == [f"{alert} OPEN"]
    node.take(replace(node.beat, agents=[report("a")]), fleet.now_s)
    assert fleet.after(15) == [f"{alert} RESOLVED"]


def test_agents_that_need_not_run_or_have_an_owner_are_not_overdue(fleet):
    for status in set(RouteStatus) - {RouteStatus.RUNNING}:
        fleet.put(status, status=status)
        fleet.put(f"{status} on a dead node", node_id="dead", status=status)
    fleet.put("borrowed")
    fleet.start("CLIENT").agents["borrowed"] = report("borrowed")
    fleet.put("not listed yet", node_id="p")
    fleet.node().all_listed = False
    fleet.put("new", cause=replace(NEWER_STATE, version=2))
    assert fleet.after(2 * STALL_S) == ["StateTooNew OPEN"]


def test_an_outage_of_kafka_counts_against_no_agent(fleet):
    fleet.put("a")
    fleet.after(30)
    own = fleet.live.pop(0)
    assert (fleet.after(600), fleet.gauges()) == ([], [])
    fleet.live.append(own)
    assert fleet.after(50) == []


def test_metrics_count_pending_and_queued_agents_and_return_to_zero(fleet):
    fleet.put("a", "b", cause=QUEUED, updated_at=wall_ms() - 3_600_000)
    fleet.put("taken over")
    hour = pytest.approx(3600, abs=600)
    fleet.after(5)
    assert fleet.gauges() == [3, hour, 0, 0]
    fleet.node(report(), queued=3)
    fleet.after(5)
    assert fleet.gauges() == [0, 0, 3, hour]
    fleet.kill()
    for name in ("a", "b", "taken over"):
        fleet.claim(name)
    fleet.after(5)
    assert fleet.gauges() == [0, 0, 0, 0]


def test_one_look_reports_only_an_old_wait_for_a_missing_kind(fleet):
    fleet.node()
    fleet.put("moves perhaps", updated_at=1)
    fleet.put("old", kind="Gone", updated_at=1)
    fleet.put("new", kind="Coming", updated_at=wall_ms() + 600_000)
    assert [e.component for e in current_alerts([], [], fleet.live, fleet.table)] == ["kind:Gone"]


def test_the_manual_has_what_each_situation_awaits():
    page = (Path(__file__).parents[5] / "docs/statuses.md").read_text()
    section = page.split("## What an agent waits for")[1].split("\n## ")[0]
    rows = re.findall(r"^\| (\w+) \| (.*?) \|", section, re.MULTILINE)[1:]
    listed = {name.replace(" ", "_"): needs for needs, names in rows for name in names.split(", ")}
    assert listed == {each: AWAITED[each] for each in Situation}
    assert OVERDUE_ALERTS <= set(re.findall(r"`(\w+)`", section)) <= RULES.keys()
