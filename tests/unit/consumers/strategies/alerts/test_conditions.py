"""When the alerts of conditions fire and resolve, under a clock of the test's own."""

from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from consumers.retention.erasure_traces import redact_audit
from consumers.retention.expiry_share import ExpiryShare
from consumers.retention.monitoring import RetentionMetrics
from consumers.strategies.alerts.conditions import AlertWatch
from consumers.strategies.alerts.escalation import Escalator
from headwater import Config
from headwater.backup.pin import BackupPin
from headwater.errors import ConfigError
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.alerts import condition_name, current_alerts, firing, route_conditions
from headwater.fleet.failures.overdue import due_agents
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import (
    AgentMode,
    AgentReport,
    AuditRecord,
    Heartbeat,
    ProcessRole,
    Route,
    RouteStatus,
)
from headwater.fleet.routes.table import SET_ASIDE, RouteTable
from headwater.process import endpoint
from headwater.process.endpoint import Monitor
from streams.snapshots.compactor import PartitionStats
from streams.snapshots.monitoring import CompactorMetrics
from tests.support.receiver import get

CONFIG = Config(bootstrap_servers="none:1", max_compactor_lag="1h")


class Watched:
    """A fleet in memory."""

    def __init__(self):
        self.now_s, self.live, self.silent, self.routes, self.written = 0, [], [], {}, []
        self.route, self.publish = self.routes.get, self.written.append
        self.table, self.deleted = RouteTable(), set()
        self.is_unknown = lambda name: name not in self.routes and name not in self.deleted
        self.route_conditions = lambda: route_conditions(self.table)
        self.due_agents = lambda live, unwoken: due_agents(self.table, live, unwoken)
        self.start("STRATEGIES")
        self.fail_over()

    def fail_over(self):
        self.watch = AlertWatch(CONFIG, self, self, lambda _: True)

    def live_and_silent(self):
        return self.live, self.silent

    def escalations(self):
        return list({each.failure_id: each for each in self.written}.values())

    def start(self, role):
        beat = Heartbeat(
            node_id="p", incarnation=b"", sequence=1, lease_ms=1, sent_at=0, role=ProcessRole(role)
        )
        self.live.append(NodeProcess("p", b"", 0, self.now_s, self.now_s, beat, all_listed=True))
        return self.live[-1]

    def kill(self):
        self.silent.append(self.live.pop())

    def agent(self, name, status=RouteStatus.RUNNING, reason="", **report):
        self.routes[name] = Route(
            agent_id=name, kind="K", node_id="p", status=status, reason=reason
        )
        self.live[-1].agents[name] = AgentReport(agent_id=name, kind="K", **report)

    def after(self, seconds):
        before = len(self.written)
        for _ in range(seconds):
            self.now_s += 1
            for each in self.live:
                each.read_s = self.now_s
            self.watch.tend(self.now_s)
        return [f"{condition_name(each)} {each.status}" for each in self.written[before:]]


@pytest.fixture
def fleet():
    return Watched()


def test_a_failing_agent_fires_once_across_failovers_until_a_step_succeeds(fleet):
    fleet.start("NODE")
    fleet.agent("a", restarts=3)
    assert fleet.after(3) == []
    assert fleet.after(30) == ["AgentFailing OPEN"]
    fleet.kill()
    fleet.fail_over()
    assert fleet.after(30) == []
    fleet.start("NODE")
    fleet.agent("a")
    assert fleet.after(30) == []
    fleet.agent("a", step=1)
    assert fleet.after(30) == ["AgentFailing RESOLVED"]
    fleet.agent("a", step=1, restarts=3)
    assert fleet.after(30) == ["AgentFailing OPEN"]
    assert len(fleet.escalations()) == 2


def test_an_alert_ends_when_its_agent_is_deleted_and_not_when_its_route_is_missing(fleet):
    fleet.start("NODE")
    fleet.agent("a", restarts=3)
    assert fleet.after(30) == ["AgentFailing OPEN"]
    fleet.kill()
    fleet.routes.clear()
    assert fleet.after(30) == []
    fleet.deleted.add("a")
    assert fleet.after(30) == ["AgentFailing RESOLVED"]


def test_a_pause_by_a_person_is_no_alert(fleet):
    fleet.start("NODE")
    fleet.agent("a", RouteStatus.PAUSED, "maintenance", state=AgentMode.PAUSED, restarts=9)
    assert fleet.after(30) == []


def test_many_failing_agents_share_an_alert(fleet):
    fleet.start("NODE")
    for number in range(300):
        fleet.agent(f"{number:03}", restarts=3)
    assert fleet.after(15) == ["AgentFailing OPEN"] * 11
    assert fleet.written[-1].message.startswith("290 more")
    for number in range(100):
        fleet.agent(f"{number:03}", step=1)
    assert fleet.after(15) == ["AgentFailing RESOLVED"] * 10


def test_an_erasure_reaches_every_error_that_alerts_have_put_into_the_audit(fleet):
    fleet.start("NODE")
    erased = dict.fromkeys("abcdefghijkl", 1)
    for name in erased:
        fleet.agent(name, restarts=3, last_error="canary")
    fleet.after(15)
    for name in erased:  # new agents with these ids
        fleet.agent(name, step=1)
    assert fleet.after(15) == ["AgentFailing RESOLVED"] * 11
    for each in fleet.written:
        Escalator.publish(escalator := Mock(), each)
        action, _, message = escalator._audit.call_args.args
        at = 0 if action == "alert.fired" else 2
        about = {"action": action, "component": each.component, "message": message}
        record = AuditRecord(at=at, actor="", **about).encode()
        assert "canary" not in AuditRecord.decode(redact_audit(erased, record)).message


def test_current_alerts_quote_the_present_error(fleet):
    fleet.start("NODE")
    fleet.agent("a", restarts=3, last_error="first")
    fleet.after(15)
    fleet.agent("a", restarts=4, last_error="second")
    (alert,) = current_alerts(fleet.written, [], fleet.live, RouteTable())
    assert alert.message.endswith("second")
    assert alert.failure_id == fleet.written[0].failure_id


def test_what_no_service_can_observe_has_not_ended(fleet):
    fleet.start("COMPACTOR").conditions = (Condition("PartitionParked", "events:1", ""),)
    assert fleet.after(30) == ["PartitionParked OPEN"]
    fleet.kill()
    assert fleet.after(100) == []
    successor = fleet.start("COMPACTOR")
    assert fleet.after(30) == []
    successor.conditions = ()
    assert fleet.after(30) == ["PartitionParked RESOLVED"]


def test_a_crash_loop_lasts_until_an_instance_runs_steadily(fleet):
    for _ in range(3):
        fleet.start("BACKUP")
        assert fleet.after(2) == []
        fleet.kill()
    assert fleet.after(400) == ["ServiceCrashLooping OPEN"]
    fleet.start("BACKUP")
    assert fleet.after(50) == []
    assert fleet.after(50) == ["ServiceCrashLooping RESOLVED"]


def test_instances_that_die_together_are_no_crash_loop(fleet):
    started = [fleet.start("BACKUP") for _ in range(3)]
    fleet.after(2)
    for _ in started:
        fleet.kill()
    assert fleet.after(30) == []


def test_expiry_is_overdue_with_a_backlog_and_while_retention_is_stuck(fleet, monkeypatch):
    share = ExpiryShare(Config(bootstrap_servers="unused", finished_keep="1h"))
    passes, retention, hour_ms = RetentionMetrics(share), fleet.start("RETENTION"), 3_600_000
    passes.succeeded(0, [], 0)

    def at(hours):
        monkeypatch.setattr("consumers.retention.expiry_share.wall_ms", lambda: hours * hour_ms)
        retention.conditions = passes.conditions()
        return fleet.after(30)

    share.note_progress(0, read_at=hour_ms)
    assert (at(1), at(2)) == ([], ["ExpiryOverdue OPEN"])
    share.note_progress(None, read_at=2 * hour_ms)
    assert (at(4), at(5)) == (["ExpiryOverdue RESOLVED"], ["ExpiryOverdue OPEN"])


def test_a_backup_is_stale_after_a_third_of_its_hold(fleet):
    passes, retention = RetentionMetrics(), fleet.start("RETENTION")

    def after_pass(now_ms, complete_at):
        times = {"complete_at": complete_at, "expires_at": complete_at + 300}
        passes.succeeded(0, [BackupPin(events=0, snapshots=0, checkpoints=0, **times)], now_ms)
        retention.conditions = passes.conditions()
        return fleet.after(30)

    assert after_pass(99, 0) == []
    assert after_pass(100, 0) == ["BackupStale OPEN"]
    assert after_pass(101, 100) == ["BackupStale RESOLVED"]


def test_a_rule_of_the_bucket_alerts_for_a_backup_that_runs_from_cron(fleet):
    passes, retention = RetentionMetrics(), fleet.start("RETENTION")

    def after_pass(problem):
        fields = {"complete_at": 1, "expires_at": 300, "bucket_problem": problem}
        passes.succeeded(0, [BackupPin(events=0, snapshots=0, checkpoints=0, **fields)], 1)
        retention.conditions = passes.conditions()
        return fleet.after(30)

    assert after_pass("a rule") == ["BackupExpiring OPEN"]
    assert after_pass("") == ["BackupExpiring RESOLVED"]


@pytest.mark.parametrize(("per_s", "names"), [(1000, []), (400, ["CompactorLag"])])
def test_lag_is_the_age_of_the_backlog_and_not_its_size(per_s, names):
    stats, now_s = SimpleNamespace(), 0
    compactor = SimpleNamespace(stats=lambda: stats, reconciler=None)
    metrics = CompactorMetrics(compactor, timedelta(seconds=60), lambda: now_s)
    for now_s in range(120):
        done, end = now_s * per_s, now_s * 1000 + 5000
        offsets = {"next_offset": done, "committed_offset": done, "lag": end - done}
        stats.partitions = {0: PartitionStats(phase="", parked=False, **offsets)}
        found = metrics.conditions()
    assert [each.name for each in found] == names


def test_a_service_that_is_not_ready_for_long_is_stalled(fleet, monkeypatch):
    monkeypatch.setattr(endpoint, "suspended_clock", lambda: fleet.now_s)
    monkeypatch.setattr(Monitor, "reaches_kafka", True)
    monitor, process = Monitor(CONFIG.with_(node_id="p"), "backup"), fleet.start("BACKUP")
    assert monitor.reported_conditions() is None
    fleet.after(130)
    process.conditions = monitor.reported_conditions()
    assert fleet.after(30) == ["ServiceStalled OPEN"]
    monitor.problem = str
    process.conditions = monitor.reported_conditions()
    assert fleet.after(30) == ["ServiceStalled RESOLVED"]


@pytest.mark.parametrize(("outage_s", "hidden"), [(300, True), (2, False)])
def test_what_an_outage_of_kafka_has_caused_is_not_reported(outage_s, hidden, monkeypatch):
    def reported(at_s, *, reachable=True):
        monkeypatch.setattr(endpoint, "suspended_clock", lambda: at_s)
        monkeypatch.setattr(Monitor, "reaches_kafka", reachable)
        return monitor.reported_conditions()

    monitor, failing = Monitor(CONFIG, "backup"), [Condition("BackupFailing", "fleet", "no leader")]
    monitor.problem, monitor.conditions = str, lambda: failing
    assert reported(0, reachable=False) == reported(1) == failing
    reported(outage_s, reachable=False)
    seen = [reported(outage_s + second) for second in range(1, 90)]
    assert (seen[0], seen[30], seen[-1]) == (*[None if hidden else failing] * 2, failing)


def test_processes_with_one_setting_get_ports_of_their_own():
    first = Monitor(CONFIG.with_(metrics_listen="127.0.0.1:0"), "backup")
    with first.serving():
        second = Monitor(CONFIG.with_(metrics_listen=first.address), "node")
        with second.serving():
            assert 'headwater_ready{role="node"} 0' in get(second.address, "/metrics")[1]
            assert get(first.address, "/readyz") == (503, "not ready: it is starting\n")
            assert get(first.address, "/")[0] == 404
    with pytest.raises(ConfigError, match="host:port"):
        CONFIG.with_(metrics_listen="everywhere")


def test_messages_that_are_set_aside_fire_without_a_node_and_share_an_alert(fleet):
    keys = [f"{SET_ASIDE}a{number}" for number in range(50)]
    for key in keys:
        fleet.table.take(key, Route(agent_id=key, kind="K", node_id=""))
    assert fleet.after(30) == ["MessageSetAside OPEN"] * 11
    commands = {each.command for each in firing(fleet.written)}
    assert {"headwater redeliver a0", "headwater redeliver --all"} < commands
    for key in keys:
        fleet.table.take(key, None)
    assert fleet.after(30) == ["MessageSetAside RESOLVED"] * 11


def test_a_state_that_is_too_new_fires_until_a_node_has_it(fleet):
    reason = "its state has version 2, and node 'p' knows versions up to 1"
    fleet.table.take("a", Route(agent_id="a", kind="K", node_id="", reason=reason))
    assert fleet.after(30) == ["StateTooNew OPEN"]
    fleet.table.take("a", Route(agent_id="a", kind="K", node_id="q", epoch=1))
    assert fleet.after(30) == ["StateTooNew RESOLVED"]


@pytest.mark.parametrize("name", ["SourceBlocked", "SourceDeadLetters"])
def test_the_alert_of_a_source_ends_when_the_nodes_deny_it(fleet, name):
    node = fleet.start("NODE")
    node.conditions = (Condition(name, "source:K/tickets", "it waits"),)
    assert fleet.after(30) == [f"{name} OPEN"]
    node.conditions = None
    assert fleet.after(30) == []
    node.conditions = ()
    assert fleet.after(30) == [f"{name} RESOLVED"]


def test_expiry_is_overdue_after_an_hour_without_retention(fleet):
    fleet.start("COMPACTOR")
    for _ in ("never started", "stopped in order"):
        assert (fleet.after(3590), fleet.after(30)) == ([], ["ExpiryOverdue OPEN"])
        fleet.fail_over()
        assert fleet.after(30) == []
        fleet.start("RETENTION").conditions = []
        assert fleet.after(30) == ["ExpiryOverdue RESOLVED"]
        fleet.live.pop()


def test_a_missing_topic_fires_until_an_instance_finds_it(fleet):
    fleet.watch._guard.missing = {"headwater.index"}
    assert fleet.after(10) == ["TopicLost OPEN"]
    fleet.fail_over()
    assert fleet.after(10) == ["TopicLost RESOLVED"]
