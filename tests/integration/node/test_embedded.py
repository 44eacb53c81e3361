"""`headwater.host()` on a real broker, without any service."""

import asyncio
import gc
import os
import signal
import socket
import subprocess
import sys
import threading
from contextlib import closing
from dataclasses import dataclass
from unittest.mock import Mock

import anyio
import pytest

import headwater
from headwater import ConfigError, Done, HostedAgent, Wait
from headwater.fleet import commands
from headwater.fleet.routes.directory import AgentDirectory
from headwater.kafka.topics.setup import connect_fleet
from headwater.node.fleet_follower import FleetFollower
from headwater.node.ownership.sleepers import Sleepers
from headwater.producer.steps.session_control import SessionControl
from tests.support.clusters import fresh_config
from tests.support.processes import ROOT, environment, eventually, programs

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(180)]


@dataclass
class Answer:
    text: str


class Asker(HostedAgent):
    types = (Answer,)
    max_attempts = 1

    def step(self, agent):
        assert agent.state.task != "fail"
        with agent.change() as state:
            for message in state.inbox.take():
                return Done(Answer(message.payload))
        return Wait()


@pytest.fixture
def config(headwater_kafka, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    return fresh_config(headwater_kafka, profile="default", partitions=2, lease=10, node_id="web")


def await_status(hw, agent_id, status):
    eventually(lambda: hw.status(agent_id) == status, 60, "the node to act")


def test_agents_wait_for_any_node_after_the_block_and_keep_their_pauses(config):
    handlers = [signal.getsignal(each) for each in signal.valid_signals()]
    with headwater.host(Asker, config=config) as hw:
        for name in ("wait", "fail", "stop"):
            hw.start(name, kind=Asker, task=name)
        hw.stop("stop")
        await_status(hw, "wait", "waiting")
        await_status(hw, "fail", "paused")
        assert handlers == [signal.getsignal(each) for each in signal.valid_signals()]
    with headwater.connect(config) as hw:
        assert [hw.locate(name).node_id for name in ("wait", "fail")] == ["", ""]
        hw.send("wait", "yes")
    with headwater.host(Asker, config=config, node_id="other") as hw:
        assert hw.result("wait", timeout=60) == Answer("yes")
        eventually(lambda: hw.locate("fail").node_id.startswith("other-"), 60, "the node to act")
        assert (hw.status("fail"), hw.status("stop")) == ("paused", "stopped")


def test_the_last_node_releases_its_agents_without_the_topic_of_replies(config, monkeypatch):
    with headwater.host(Asker, config=config) as hw:
        hw.start("a", kind=Asker)
        await_status(hw, "a", "waiting")
        monkeypatch.setattr(
            commands, "FleetConsumer", Mock(side_effect=headwater.Unavailable("no leader"))
        )
    with headwater.connect(config) as hw:
        assert hw.locate("a").node_id == "" and not hw.recover("a").head.owned


@pytest.mark.long
@pytest.mark.parametrize("fault", ["lost release", "release in doubt", "unread route"])
def test_the_services_move_an_agent_that_a_drain_could_not(config, monkeypatch, tmp_path, fault):
    outage, releasing = headwater.Unavailable("an outage"), SessionControl.releasing

    def fail(control):
        if fault == "release in doubt":
            yield from releasing(control)
        raise outage

    connect_fleet(config)
    with programs(config, tmp_path) as started:
        names = "compactor", "detector", "strategies"
        started.start("services", "headwater", ["services", *names], HEADWATER_METRICS_LISTEN="off")
        with monkeypatch.context() as patch, headwater.host(Asker, config=config) as hw:
            hw.start("a", kind=Asker)
            await_status(hw, "a", "waiting")
            if fault == "unread route":
                patch.setattr(FleetFollower, "route", lambda *_: None)
                patch.setattr(AgentDirectory, "routes", Mock(side_effect=outage))
            else:
                patch.setattr(SessionControl, "releasing", fail)
        with headwater.host(Asker, config=config, node_id="other") as hw:
            hw.send("a", "yes")
            assert hw.result("a", timeout=120) == Answer("yes")


def test_a_call_that_the_close_overtakes_raises_session_closed(config):
    with headwater.connect(config) as hw:
        hw.start("a", kind=Asker)
    with pytest.raises(headwater.SessionClosed, match="writing to routes"):
        hw._directory.derive({"a": None})


def test_async_steps_have_their_own_loop_and_workers_their_own_names(config):
    class Where(HostedAgent):
        async def step(self, agent):
            return Done(id(asyncio.get_running_loop()))

    async def main():
        hosts = [headwater.host(Where, config=config) for _ in range(2)]
        async with hosts[0] as one, hosts[1] as other:
            assert one.client.node_id != other.client.node_id
            await one.start("where", kind=Where)
            assert await other.result("where", timeout=60) != id(asyncio.get_running_loop())

    asyncio.run(main())


def test_a_node_whose_thread_fails_is_replaced_and_leaves_no_thread(config, monkeypatch):
    failing, run, before = threading.Event(), Sleepers.run, set(threading.enumerate())

    def fail_once(self, stop):
        monkeypatch.setattr(Sleepers, "run", run)
        failing.wait(60)
        raise RuntimeError("a defect")

    monkeypatch.setattr(Sleepers, "run", fail_once)
    monkeypatch.setenv("XDG_DATA_HOME", os.devnull)  # as in a read-only container
    with headwater.host(Asker, config=config) as hw:
        hw.start("a", kind=Asker)
        await_status(hw, "a", "waiting")
        epoch = hw.locate("a").epoch
        failing.set()
        eventually(lambda: hw.locate("a").epoch > epoch, 60, "the node to act")
        hw.send("a", "yes")
        assert hw.result("a", timeout=60) == Answer("yes")
    for thread in set(threading.enumerate()) - before:
        if thread.name.startswith(("headwater-task", "headwater-step", "headwater-node")):
            thread.join(30)
            assert not thread.is_alive(), thread.name


@pytest.mark.long
def test_the_successor_of_a_killed_process_resumes_its_agents(config):
    script = (
        "from tests.integration.node.test_embedded import *\n"
        "with headwater.host(Asker, node_id='web') as hw:\n"
        "    hw.start('a', kind=Asker); await_status(hw, 'a', 'waiting'); os.kill(os.getpid(), 9)"
    )
    killed = subprocess.call([sys.executable, "-c", script], cwd=ROOT, env=environment(config))
    assert killed == -signal.SIGKILL
    with headwater.host(Asker, config=config) as hw:
        hw.send("a", "yes")
        assert hw.result("a", timeout=90) == Answer("yes")


def test_mistakes_are_refused(config):
    for kinds, options in [((), {}), ((Asker(),), {}), ((Asker,), {"threads": 0})]:
        with pytest.raises(ConfigError):
            headwater.host(*kinds, config=config, **options)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        node = headwater.host(Asker, config=config, listen=f"127.0.0.1:{taken.getsockname()[1]}")
        with pytest.raises(ConfigError, match="cannot listen"), node:
            pass


@pytest.mark.parametrize("is_async", [False, True])
def test_empty_steps_are_slowed_until_a_message_arrives(config, monkeypatch, caplog, is_async):
    monkeypatch.setattr("headwater.producer.steps.cycle._FIRST_SLOWDOWN_S", 500)
    monkeypatch.setattr("headwater.producer.steps.cycle._LONGEST_SLOWDOWN_S", 500)
    calls = []

    def poll(state):
        calls.append(1)
        return Done(len(calls)) if state.inbox.take() else None

    class Plain(HostedAgent):
        def step(self, agent):
            with agent.change() as state:
                return poll(state)

    class Async(HostedAgent):
        async def step(self, agent):
            async with agent.change() as state:
                return poll(state)

    kind = Async if is_async else Plain
    with headwater.host(kind, config=config) as hw:
        hw.start("poller", kind=kind)
        eventually(lambda: "agent poller is slowed down" in caplog.text, 60, "the node to act")
        hw.send("poller", "now")
        assert hw.result("poller", timeout=60) == 6


def node_threads():
    return [each.name for each in threading.enumerate()].count("headwater-node")


def expense(*upgrades):
    class Expense(HostedAgent):
        migrations = headwater.Migrations() if upgrades else None

        def step(self, agent):
            if agent.agent_id == "report":
                return Done([type(agent.state.task).__name__, self.hw.get("old").state.task])
            return Wait("approval")

    for number, upgrade in enumerate(upgrades, 1):
        Expense.migrations.upgrade(from_version=number)(upgrade)
    return Expense


def to_cents(state):
    state.task *= 100


def test_the_client_and_the_steps_see_the_same_states(config):
    old, new = expense(), expense(to_cents)
    with headwater.host(old, Asker, config=config) as hw:
        for name, kind in {"old": old, "stopped": old, "other": Asker}.items():
            hw.start(name, kind=kind, task=40)
            await_status(hw, name, "waiting")
        hw.stop("stopped")
    with headwater.host(new, Asker, config=config, types=iter([Answer])) as hw:
        hw.start("new", kind=new, task=4000)
        names = ["old", "new", "other"]
        assert [hw.get(name).state.task for name in names] == [4000, 4000, 40]
        assert hw.get("old", level="strong").state.task == next(hw.watch("old")).state.task == 4000
        assert sorted(each.state.task for each in hw.recover_many(names)) == [40, 4000, 4000]
        with hw.agent("stopped") as agent, agent.change() as state:
            state.task += 1
        with hw.agent("own", kind="Expense") as agent, agent.change() as state:
            state.task = 7
        stored = [hw.recover(name, upgrade=False).state for name in ("old", "stopped", "own")]
        versions = [(each.task, each.metadata.get("headwater.state_version")) for each in stored]
        assert versions == [(40, None), (4001, 2), (7, 2)]
    with headwater.host(new, config=config, types=[Answer]) as hw:
        hw.start("report", kind=new, task=Answer("?"))
        assert hw.result("report", timeout=60) == ["Answer", 40]  # self.hw reads what is stored


@pytest.mark.parametrize("enter", ["open", "__enter__"])
def test_a_host_without_a_block_runs_until_it_is_closed_or_replaced(config, enter, caplog):
    def define(value):
        return type("Cell", (HostedAgent,), {"step": lambda self, agent: Done(value)})

    first = getattr(headwater.host(define(1), config=config), enter)()
    gc.collect()
    first.start("a", kind=(edited := define(2)))
    assert first.result("a", timeout=60) == 1 and "call host() again" in caplog.text
    with closing(getattr(headwater.host(edited, config=config), enter)()) as hw:
        hw.start("b", kind=edited)
        assert (hw.result("b", timeout=60), node_threads()) == (2, 1)
        with pytest.raises(headwater.SessionClosed):
            first.get("a")
    assert node_threads() == 0


def test_a_block_keeps_its_node_beside_a_newer_class_and_without_its_client(config):
    with headwater.host(expense(), config=config) as hw, headwater.host(expense(), config=config):
        hw.close()
        assert node_threads() == 2


def test_a_cancelled_scope_of_anyio_closes_the_node_and_the_connection(config):
    async def main():
        for manager in (headwater.host(Asker, config=config), headwater.connect(config)):
            with anyio.CancelScope() as scope:
                async with manager as hw:
                    scope.cancel()
                    await anyio.sleep(60)
            assert scope.cancelled_caught and node_threads() == 0
            with pytest.raises(headwater.SessionClosed):
                await hw.get("a")

    anyio.run(main)


@pytest.mark.parametrize("has_thread", [False, True])
def test_the_end_of_the_main_thread_fails_no_step_and_no_other_thread(config, has_thread, tmp_path):
    (tmp_path / "late.py").write_text(f"""if True:
        import threading, time, headwater
        from concurrent.futures import ThreadPoolExecutor
        began, pool = threading.Event(), ThreadPoolExecutor()
        pool.submit(int)

        class Late(headwater.HostedAgent):
            def step(self, agent):
                began.set()
                time.sleep(1)
                return headwater.Done(7 if {has_thread} else pool.submit(abs, -7).result())

        hw = headwater.host(Late, grace=60).open()
        hw.start("late", kind=Late)
        began.wait()
        if {has_thread}:
            threading.Thread(target=lambda: print(hw.result("late"), hw.status("late"))).start()
    """)
    command = [sys.executable, "-c", "from headwater.loader import *; load_module('late.py')"]
    done = subprocess.run(
        command, cwd=tmp_path, env=environment(config), capture_output=True, text=True, check=True
    )
    assert done.stdout == "7 done\n" * has_thread
    assert done.stderr.startswith("this command has imported a module that calls host()")
    with headwater.connect(config) as hw:
        assert hw.result("late", timeout=30) == 7


def test_a_process_drains_at_its_exit_and_its_forks_take_nothing_along(config):
    script = """if True:
        from tests.integration.node.test_embedded import *
        import logging.config, psutil
        gc.disable()
        def count():
            try:
                return sum("rdk:main" in open(f"/proc/self/task/{each}/comm").read()
                           for each in os.listdir("/proc/self/task"))
            except OSError:  # a thread has just ended
                return 1
        with headwater.host(Asker):
            pass
        if sys.platform == "linux":
            eventually(lambda: not count(), 30, "all Kafka clients end")
        hw = headwater.host(Asker).open()
        logging.config.dictConfig({"version": 1})
        for name, status in {"wait": "waiting", "fail": "paused"}.items():
            hw.start(name, kind=Asker, task=name)
            await_status(hw, name, status)
        if not (pid := os.fork()):
            hw.close()
            gc.collect()
            sys.exit(sum(each.status == "LISTEN" for each in psutil.Process().net_connections()))
        assert os.waitpid(pid, 0)[1] == 0 and hw.locate("wait").node_id
    """
    command = [sys.executable, "-c", script]
    done = subprocess.run(
        command, cwd=ROOT, env=environment(config), capture_output=True, check=False
    )
    assert done.returncode == 0 and b"agent fail: its step failed" in done.stderr, done.stderr
    with headwater.connect(config) as hw:
        assert hw.locate("wait").node_id == ""
