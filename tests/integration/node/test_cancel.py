"""Cancellations on nodes in this process, without nodes, and by the compactor."""

import asyncio
import json
import threading
from datetime import timedelta

import pytest
from click.testing import CliRunner

import headwater
from headwater import AgentCancelled, AgentOwned, AsyncClient, Done, Failed, HostedAgent, Wait
from headwater.cli import cli
from headwater.node.hosted import load_kinds
from headwater.node.node import Node, NodeSettings
from headwater.process.supervise import child_environment
from headwater.recovery.bulk import read_life
from tests.support.clusters import fresh_config
from tests.support.processes import eventually
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka

PATIENCE = 60
begun, cancelled, go_on, refused = (threading.Event() for _ in range(4))


class Caller(HostedAgent):
    async def step(self, agent):
        async with agent.change() as state:
            state.spawn(f"{agent.agent_id}/child", kind=Blocked)
        async with agent.effect("call") as effect:
            try:
                await effect.run(asyncio.sleep, 3600)
            finally:
                cancelled.set()

    async def decide_effects(self, agent, effects):
        async with agent.change() as state:
            state.data["unknown"] = [each.name for each in effects]
        for each in effects:
            await agent.effect.withdraw(each.key)

    async def on_cancel(self, agent):
        async with agent.effect("undo") as effect:
            await effect.run(asyncio.sleep, 0)


class Blocked(HostedAgent):
    def step(self, agent):
        begun.set()
        go_on.wait(PATIENCE)
        try:
            with agent.change() as state:
                state.then(Done("late"))
        except headwater.SessionClosed:
            refused.set()


class Tidy(HostedAgent):
    def step(self, agent):
        return Wait()

    def on_cancel(self, agent):
        with agent.change() as state:
            state.data["tidied"] = True


class Retrier(HostedAgent):
    def step(self, agent):
        if agent.state.parent:
            return Done("at last") if agent.state.task == 2 else Failed("not yet")
        with agent.change() as state:
            state.messages.extend(each.payload["value"] for each in state.inbox.take())
            state.spawn("retried", kind=Retrier, task=len(state.messages), retry=True)
        return Done(agent.state.messages) if any(agent.state.messages) else Wait()


@pytest.fixture(scope="module")
def config(headwater_kafka):
    lease = timedelta(seconds=30)
    return fresh_config(headwater_kafka, profile="default", partitions=1, lease=lease)


@pytest.fixture(scope="module")
def hw(config):
    node = Node(config.with_(node_id="n1"), load_kinds([__name__]), NodeSettings(replicas=0))
    node.start()
    try:
        with headwater.connect(config) as client:
            yield client
    finally:
        go_on.set()
        node.close()


def await_cancellation(hw, name):
    with pytest.raises(AgentCancelled) as raised:
        hw.result(name, timeout=PATIENCE)
    return raised.value.reason


def test_running_steps_are_interrupted_and_the_kind_cleans_up(hw):
    hw.start("a", kind=Caller)
    assert begun.wait(PATIENCE)
    eventually(lambda: "call" in str(hw.recover("a").agent.document), PATIENCE, "it calls")
    assert asyncio.run(AsyncClient(hw).cancel("a", reason="withdrawn")) == ["a"]
    go_on.set()
    assert cancelled.wait(PATIENCE)
    assert refused.wait(PATIENCE)
    assert [await_cancellation(hw, name) for name in ("a", "a/child")] == ["withdrawn"] * 2
    assert hw.recover("a").state.data == {"unknown": ["call"]}
    assert [each.payload["error"] for each in hw.inbox("a")] == ["it was cancelled: withdrawn"]
    assert {"a", "a/child"} <= {*hw.agents(status="cancelled")} & {*hw.agents(status="failed")}
    assert not read_life(hw._recovery, "a").owed


def test_a_stopped_agent_cleans_up_and_a_restore_does_not_revive_it(hw):
    hw.start("stopped", kind=Tidy)
    eventually(lambda: hw.recover("stopped").version >= 3, PATIENCE, "it waits", step_s=0.05)
    hw.stop("stopped")
    hw.cancel("stopped")
    await_cancellation(hw, "stopped")
    assert hw.recover("stopped").state.data == {"tidied": True}
    hw.restore("stopped", 3)
    hw.start("stopped", kind=Tidy)
    assert (hw.recover("stopped").state.data, hw.status("stopped")) == ({}, "cancelled")


def test_children_that_returned_with_an_undone_deletion_are_cancelled(hw):
    hw.start("undone", kind="NoNodeRunsIt")
    with hw.agent("undone") as agent, agent.change() as state:
        state.spawn("undone/child", kind="NoNodeRunsIt")
    version = hw.recover("undone").version
    hw.delete("undone")
    hw.restore("undone", version)
    hw.cancel("undone")
    assert hw.status("undone/child") == "cancelled"


def test_a_failed_child_runs_again(hw):
    hw.start("retrier", kind=Retrier)
    assert hw.result("retrier", timeout=PATIENCE) == [None, None, "at last"]


def test_the_command_cancels_by_label_without_a_node(hw, config):
    def run(*arguments):
        return CliRunner().invoke(cli, arguments, env=child_environment(config, "cli"))

    for name, user in (("l1", "u1"), ("l2", "u2")):
        hw.start(name, kind="NoNodeRunsIt", labels={"user": user})
    hw.set_labels("not hosted", {"user": "u1"})
    assert run("cancel", "--yes").exit_code == run("cancel", "l1").exit_code == 2
    assert run("cancel", "l1", "--dry-run").exit_code == 0
    assert hw.status("l1") == "pending"
    done = run("cancel", "--label", "user=u1", "--reason", "left", "--yes", "--json")
    assert json.loads(done.stdout) == [{"agent_id": "l1"}]
    assert (await_cancellation(hw, "l1"), hw.status("l2")) == ("left", "pending")
    assert run("cancel", "unknown", "--yes").exit_code == 3


@pytest.mark.long
def test_the_compactor_completes_what_a_caller_has_left(hw, config):
    hw.start("held", kind="NoNodeRunsIt")
    with headwater.connect(config.with_(node_id="other")) as other, other.agent("held") as agent:
        with agent.change() as state:
            state.spawn("held/child", kind="NoNodeRunsIt")
        with pytest.raises(AgentOwned, match="the compactor completes it"):
            hw.cancel("held", timeout=0.1)
    with compacting(config):
        await_cancellation(hw, "held/child")
    assert hw.status("held") == "cancelled"
