"""`headwater.host()` on a real broker, without any service."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import threading
from dataclasses import dataclass

import pytest

import headwater
from headwater import ConfigError, Done, HostedAgent, Wait
from headwater.node.sleeping import Sleepers
from tests.support.clusters import fresh_config
from tests.support.processes import ROOT, environment, eventually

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
    monkeypatch.setattr("headwater.agent.steps._FIRST_SLOWDOWN_S", 500)
    monkeypatch.setattr("headwater.agent.steps._LONGEST_SLOWDOWN_S", 500)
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
