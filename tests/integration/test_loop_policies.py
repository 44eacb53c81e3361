"""What each background loop does after an unexpected exception."""

import ast
import asyncio
import gc
import logging
import pkgutil
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import timedelta
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import Mock

import pytest

import headwater
from consumers.backup.job import Backup
from consumers.detectors.audit.auditor import StateAuditor
from consumers.detectors.operations import OperationDetector
from consumers.strategies.alerts.delivery import DeliveryQueue
from consumers.strategies.alerts.local_alarm import LocalAlarm
from consumers.strategies.service import RecoveryService
from headwater import Done, HostedAgent, Limit
from headwater.cli.run.web_server import WebServer, on_loopback
from headwater.client.signals import _Keeper
from headwater.concurrency.loops import LoopThreads
from headwater.config.access import listen_at
from headwater.console.cluster import ClusterWatch
from headwater.demo.gauge import Gauge
from headwater.drill import recording, shadow_agent
from headwater.drill.faults import IntermittentStop
from headwater.drill.model import DrillReport, default_targets
from headwater.drill.tcp_proxy import TcpProxy
from headwater.errors import TerminalError, Unavailable
from headwater.fleet.clients import shared_consumer
from headwater.fleet.records import Escalation, FailureType, Severity
from headwater.fleet.tables import TopicTables
from headwater.kafka import clients
from headwater.kafka.consume.follower import EventFollower
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.topics.setup import connect_fleet
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.process.program import _guarded
from headwater.process.service_threads import hosting
from headwater.recovery.followers.replicas import StateReplicas
from headwater.recovery.index import IndexFollower
from headwater.tiers import open_tier
from headwater.upgrade.lock import locked
from headwater.web import Exposed
from streams.snapshots.checkpoints.isolation import IsolatedNodes
from streams.snapshots.routes.reconciler import Reconciler
from tests.support.clusters import fresh_config
from tests.support.processes import eventually
from tools.check_counts import checkout

PATIENCE = 30


class Bug:
    """Makes a function raise in its first call on a thread. Later calls there wait for
    :meth:`mend`, so that a test sees what callers get before the loop works again.
    """

    def __init__(self, monkeypatch, target, thread):
        self.calls = 0
        self._mended = threading.Event()
        self.mend = self._mended.set
        owner, name = target.rsplit(".", 1)
        owner = pkgutil.resolve_name(owner)
        function = getattr(owner, name)

        def broken(*args, **options):
            if threading.current_thread().name == thread:
                self.calls += 1
                if self.calls == 1:
                    raise RuntimeError("a bug")
                self._mended.wait(PATIENCE)
            return function(*args, **options)

        monkeypatch.setattr(owner, name, broken)

    def await_strike(self):
        eventually(lambda: self.calls, PATIENCE, "the loop raises")

    def await_restart(self):
        eventually(lambda: self.calls > 1, PATIENCE, "the loop runs again")
        self.mend()


class Case(NamedTuple):
    thread: str
    broken: str
    check: Callable


CASES: dict[tuple[str, str], Case] = {}
"""By the path and the name of a loop."""


def loop(path, name, broken, thread=None):
    """Register a check of a loop's policy. ``broken`` is the function that raises, in its module
    unless it names another.
    """
    module = path.removeprefix("src/").removesuffix(".py").replace("/", ".")
    target = (
        broken
        if broken.startswith(("headwater.", "consumers.", __name__))
        else f"{module}.{broken}"
    )

    def register(check):
        CASES[path, name] = Case(thread or f"headwater-{name}", target, check)
        return check

    return register


def raises(call, kind):
    try:
        call()
    except kind as error:
        return "failed unexpectedly with RuntimeError" in str(error)
    return False


def succeeds(call):
    with suppress(Unavailable):
        call()
        return True
    return False


def fails_until_restart(bug, call):
    eventually(lambda: raises(call, Unavailable), PATIENCE, "callers get the error")
    bug.await_restart()
    eventually(lambda: succeeds(call), PATIENCE, "callers are served again")


@contextmanager
def running(service):
    stop = threading.Event()
    with ThreadPoolExecutor(1) as threads:
        try:
            yield threads.submit(service.run, stop)
        finally:
            stop.set()


class Idle(HostedAgent):
    def step(self):
        return Done(1)


# Loops that restart, and whose callers get an error meanwhile.


@loop("src/headwater/recovery/index.py", "index", "IndexFollower._assign")
def index(t, bug):
    points = t.closing(ReaderPool(t.config, clients.POINT_READS))
    follower = t.closing(IndexFollower(t.config, 1, set(), points))
    fails_until_restart(bug, lambda: follower.lookup(0, [b"a"]))


@loop("src/headwater/kafka/consume/follower.py", "follower", "EventFollower._step")
def follower(t, bug):
    follower, notified = t.closing(EventFollower(t.config)), threading.Event()
    with closing(follower.subscribe(0, b"none", 0, notified.set)):
        assert notified.wait(PATIENCE)
        fails_until_restart(bug, follower.check)


@loop("src/headwater/console/cluster.py", "console", "ClusterWatch._follow")
def console(t, bug):
    fails_until_restart(bug, t.closing(ClusterWatch(t.config)).cluster)


@loop(
    "src/headwater/producer/ownership/owner_watch.py",
    "owners",
    "headwater.producer.ownership.heartbeats.HeartbeatReader.read",
)
def owners(t, bug):
    with headwater.connect(t.config.with_(heartbeat="200ms", lease="1s")) as gone:
        kept = gone.open("orphan")
    hw = t.connect()
    assert raises(lambda: hw.open("orphan"), Unavailable)
    bug.mend()
    assert hw.open("orphan").epoch == kept.epoch + 1


# Loops that restart.


@loop("src/headwater/producer/messages/inboxes.py", "inboxes", "Inboxes._load")
def inboxes(t, bug):
    inboxes, notified = t.connect()._context.inboxes, threading.Event()
    inbox = inboxes.open("reader", 0, notified.set)
    assert not inbox.is_ready()
    assert notified.wait(PATIENCE), "the inboxes of the failed round are read all the same"
    assert inbox.is_ready()
    inboxes.read_soon(inbox)
    bug.await_restart()


@loop("src/headwater/producer/ownership/held_claims.py", "release", "Claims._release")
def release(t, bug):
    hw = t.connect()
    hw.open("dropped")
    gc.collect()
    bug.await_restart()
    eventually(lambda: not hw.recover("dropped").head.owned, PATIENCE, "it is released")


@loop("src/headwater/producer/limits/permits.py", "holders", "Permits._end_abandoned")
@loop("src/headwater/producer/limits/permits.py", "limit", "LimitWriter._retire")
def permits(t, bug):
    bug.mend()
    with Limit("one", concurrency=1).using(t.connect()):
        bug.await_restart()


@loop("src/headwater/kafka/consume/reader.py", "pool", "ReaderPool._expired")
def pool(t, bug):
    t.closing(ReaderPool(t.config, clients.POINT_READS)).topic("events").end(0)
    bug.await_restart()


@loop("src/headwater/recovery/followers/replicas.py", "replica", "StateReplicas._advance")
def replica(t, bug):
    hw = t.connect()
    replica = t.closing(StateReplicas(hw._recovery))
    with hw.agent("followed") as agent:
        replica.newest("followed")
        bug.await_strike()
        with agent.change() as state:
            state.data["n"] = 1
        bug.await_restart()
        assert replica.newest("followed").agent.document["data"] == {"n": 1}


@loop("src/headwater/client/signals.py", "signals", "_Keeper._keep")
def signals(t, bug):
    sent = []
    t.monkeypatch.setattr("signal.pthread_kill", lambda _, number: sent.append(number))
    keeper = _Keeper(t.connect(), timedelta(seconds=1))
    t.stack.callback(keeper.end)
    keeper.handle(15, None)
    eventually(lambda: sent == [15], PATIENCE, "the signal has its former effect")
    keeper._calls.put(15)
    bug.await_restart()


@loop("src/headwater/upgrade/lock.py", "upgrade-lease", "UpgradeLock.renew")
def upgrade_lease(t, bug):
    with locked(t.config, 0.2):
        bug.await_restart()


@loop("src/headwater/demo/gauge.py", "demo-gauge", "Gauge._read")
def gauge(t, bug):
    with Gauge(t.config, 1):
        bug.await_restart()


@loop(
    "src/headwater/drill/faults.py",
    "intermittent-stop",
    "IntermittentStop._let_run",
    "drill-intermittent-stop",
)
def intermittent_stop(t, bug):
    process = SimpleNamespace(signal=lambda _: True, cpu_s=lambda: None)
    t.stack.callback(IntermittentStop(process, 0.1).end)
    bug.await_restart()


@loop("src/headwater/drill/recording.py", "renewal", "DrillRecorder._renew", "drill-renewal")
def drill_renewal(t, bug):
    t.monkeypatch.setattr(recording, "_RENEW_S", 0.05)
    t.monkeypatch.setattr(recording, "FleetProducer", Mock())
    report = DrillReport(
        drill_id="1", kind="layers", shadow=True, node_id="", agents=0, started_at=1,
        targets=default_targets("layers", 1),
    )  # fmt: skip
    recorder = recording.DrillRecorder(Mock(), report, "", "")
    t.stack.callback(recorder._renewals.stop, None)
    recorder.begin(report)
    bug.await_restart()


@loop("src/headwater/drill/tcp_proxy.py", "proxy", "TcpProxy._accept", "drill-proxy")
def proxy(t, bug):
    t.closing(TcpProxy(("127.0.0.1", 1)))  # nothing connects, so neither does the proxy
    bug.await_restart()


@loop("src/headwater/drill/shadow_agent.py", "full-disk", "Path.exists", "drill-full-disk")
def full_disk(t, bug):
    def write(_):
        raise OSError("no space left")

    closed = threading.Event()
    file = SimpleNamespace(write=write, close=closed.set)
    t.monkeypatch.setattr(shadow_agent, "tempfile", SimpleNamespace(TemporaryFile=lambda **_: file))
    shadow_agent._fill(t.tmp_path, t.tmp_path)
    bug.await_restart()
    assert not closed.is_set()
    shadow_agent.free_disk(t.tmp_path)
    assert closed.wait(PATIENCE)


@loop(
    "streams/snapshots/checkpoints/isolation.py",
    "isolation",
    "IsolatedNodes._follow",
    "compactor-isolation",
)
def isolation(t, bug):
    t.closing(IsolatedNodes(t.config)).start()
    bug.await_restart()


@loop("streams/snapshots/routes/reconciler.py", "reconciler", "Reconciler._tick", "reconciler")
def reconciler(t, bug):
    t.closing(Reconciler(t.config, 1, dict, lambda *_: {})).start()
    bug.await_restart()


@loop("consumers/detectors/operations.py", "operations", "OperationDetector._follow")
def operations(t, bug):
    t.closing(OperationDetector(t.config, lambda _: True)).start()
    bug.await_restart()


@loop("consumers/detectors/audit/auditor.py", "auditor", "StateAuditor._run")
def auditor(t, bug):
    t.closing(StateAuditor(t.config, 1, lambda _: None)).start()
    bug.await_restart()


@loop("consumers/strategies/alerts/delivery.py", "notifier", "back_off", "notifier")
def notifier(t, bug):
    sent = []
    queue = t.closing(DeliveryQueue(SimpleNamespace(name="list", notify=sent.append)))
    queue.put(escalation("first"))
    bug.await_restart()
    assert queue.put(second := escalation("second")).tried.wait(PATIENCE)
    assert second in sent


def escalation(name):
    kind = {"type": FailureType.NODE_FAILURE, "severity": Severity.LOW}
    return Escalation(failure_id=name, component="node:a", message="", **kind)


@loop("consumers/strategies/alerts/local_alarm.py", "alarm", "LocalAlarm.tend")
def alarm(t, bug):
    with LocalAlarm(t.config, [], lambda: None).running():
        bug.await_restart()


_STRATEGIES = "consumers/strategies/service.py"


@loop(_STRATEGIES, "alerts", "AlertWatch.tend")
@loop(_STRATEGIES, "overdue", "consumers.strategies.alerts.overdue.OverdueWatch.read_log")
@loop(
    _STRATEGIES, "sources", "consumers.strategies.alerts.unread_sources.UnreadSources.read_groups"
)
@loop(_STRATEGIES, "feeds", "consumers.strategies.alerts.feed_lag.LaggingFeeds.read_groups")
def strategies(t, bug):
    with running(RecoveryService(t.config, [])) as run:
        bug.await_restart()
        assert not run.done()


def serve(stop):
    stop.wait()


@loop("src/headwater/process/service_threads.py", "name", f"{__name__}.serve", "headwater-service")
def hosted_service(t, bug):
    with hosting({"service": serve}):
        bug.await_restart()


@loop("src/headwater/node/embedded.py", "node", "_drain")
def embedded_node(t, bug):
    nodes, start = [], Node.start
    t.monkeypatch.setattr(Node, "start", lambda node: (nodes.append(t.closing(node)), start(node)))
    bug.mend()
    with headwater.host(Idle, config=t.config):
        nodes[0].stopping.set()
        bug.await_strike()
        nodes[0].close()
        eventually(lambda: len(nodes) == 2, PATIENCE, "another node starts")


# Loops that end, and inform their owner.


@loop("src/headwater/kafka/consume/shared_consumer.py", "topics", "SharedConsumer._poll")
def shared(t, bug):
    consumer = t.closing(shared_consumer(t.config))
    queue = consumer.follow(t.config.topic("routes"), {0: 0})
    consumer.start()
    assert raises(lambda: queue.read(PATIENCE), TerminalError)


@loop("src/headwater/fleet/tables.py", "tables", "TopicTables.read")
def tables(t, bug):
    tables = t.closing(TopicTables().follow(t.config, {"routes": "beginning"}))
    tables.start()
    assert not tables.wait_for(lambda: False, 3600)
    assert isinstance(tables.fault, TerminalError)


@loop("consumers/backup/job.py", "backup", "Backup._pass", "backup")
def backup(t, bug):
    with running(Backup(t.config, t.closing(open_tier(f"file://{t.tmp_path}")))) as run:
        assert raises(lambda: run.result(PATIENCE), TerminalError)


@loop("src/headwater/console/cluster.py", "agents", "FollowedCluster._update_census")
def console_counts(t, bug):
    succeeds(t.closing(ClusterWatch(t.config)).cluster)
    bug.await_restart()  # of a new connection


@loop("src/headwater/process/program.py", "topics", "headwater.kafka.topics.guard.TopicGuard.watch")
def topic_guard(t, bug):
    with _guarded(t.config, stop := threading.Event()):
        assert stop.wait(PATIENCE)


@loop("src/headwater/cli/run/web_server.py", "connection", "WebServer._connect")
@loop("src/headwater/cli/run/web_server.py", "http", "WebServer._serve")
def web_server(t, bug):
    server, failures = WebServer([Exposed(Idle)], on_loopback), []
    with server.serving(t.config, t.closing(listen_at("0", "web server")), failures.append):
        eventually(lambda: failures, PATIENCE, "the command gets the error")
        if "connection" not in str(failures[0]):  # so that the block's end closes it
            eventually(lambda: not server.problem(), PATIENCE, "it has connected")
    assert isinstance(failures[0], TerminalError)


NODE = "src/headwater/node", "*"
"""The loops of a node have one policy, so each of them raises in one case."""


@loop(*NODE, "headwater.kafka.topics.guard.TopicGuard.watch", "headwater-topics")
def node(t, bug):
    start, started = LoopThreads.start, []

    def start_broken(loops, name, run, *policy):
        def broken(stop):
            run(stop)
            raise RuntimeError("a bug")

        if policy:
            return start(loops, name, run, *policy)
        started.append(name)
        return start(loops, name, broken)

    failed, thread_failed = [], Node._thread_failed
    t.monkeypatch.setattr(LoopThreads, "start", start_broken)
    t.monkeypatch.setattr(
        Node, "_thread_failed", lambda *args: (failed.append(args[1]), thread_failed(*args))
    )
    with closing(Node(t.config, {"Idle": kind_of(Idle)}, NodeSettings())) as node:
        node.start()
        assert node.stopping.wait(PATIENCE)
        assert isinstance(node.fault, RuntimeError)
    assert sorted(failed) == sorted(started)


@pytest.fixture(scope="module")
def config(headwater_kafka):
    connect_fleet(config := fresh_config(headwater_kafka, partitions=1, lease="1m"))
    return config


@pytest.mark.kafka
@pytest.mark.parametrize("key", CASES, ids=lambda key: f"{CASES[key].check.__name__}-{key[1]}")
def test_a_loop_follows_its_policy_after_a_bug(key, config, monkeypatch, tmp_path, caplog):
    case = CASES[key]
    bug = Bug(monkeypatch, case.broken, case.thread)
    with ExitStack() as stack:
        tools = SimpleNamespace(
            config=config,
            monkeypatch=monkeypatch,
            tmp_path=tmp_path,
            stack=stack,
            closing=lambda each: stack.enter_context(closing(each)),
            connect=lambda: stack.enter_context(headwater.connect(config)),
        )
        try:
            case.check(tools, bug)
        finally:
            bug.mend()
    logged = [each for each in caplog.records if each.levelno == logging.ERROR and each.exc_info]
    assert (case.thread, "a bug") in [(each.threadName, str(each.exc_info[1])) for each in logged]


@pytest.mark.kafka
def test_a_bug_in_reading_one_inbox_reaches_its_session_and_no_other(hw, monkeypatch):
    inboxes, notified = hw._context.inboxes, threading.Semaphore(0)
    broken, sound = (inboxes.open(name, 0, notified.release) for name in ("broken", "sound"))
    monkeypatch.setattr(broken.copy, "read", lambda _: 1 / 0)
    with inboxes._changed:  # so that one round has both
        inboxes.read_soon(broken)
        inboxes.read_soon(sound)
    assert all(notified.acquire(timeout=PATIENCE) for _ in range(2))

    async def read():
        assert not sound.messages()
        broken.messages()

    with pytest.raises(TerminalError, match="ZeroDivisionError"):
        asyncio.run(read())


def test_a_bug_after_a_delivery_does_not_repeat_it():
    sent, first, second = [], escalation("first"), escalation("second")
    notifier = SimpleNamespace(name="list", notify=sent.append)
    with closing(DeliveryQueue(notifier, lambda *_: 1 / 0)) as queue:
        assert all(queue.put(each).tried.wait(PATIENCE) for each in (first, second))
    assert sent == [first, second]


def test_every_loop_has_a_case():
    found = set()
    for path, source in checkout().items():
        if "LoopThreads" not in source or path == "src/headwater/concurrency/loops.py":
            continue
        for call in ast.walk(ast.parse(source)):
            match call:
                case ast.Call(ast.Attribute(_, "start" | "every" | "on_demand"), [name, _, *more]):
                    key = path, ast.unparse(name).strip("'")
                    has_policy = more or call.keywords or key in CASES
                    found.add(NODE if path.startswith(NODE[0]) and not has_policy else key)
    assert found == set(CASES)
