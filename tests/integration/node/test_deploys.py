"""Deploys on real nodes: migrations, renamed kinds, wakes and messages that are set aside."""

import asyncio
import json
import threading
from contextlib import closing, contextmanager, suppress

import pytest
from click.testing import CliRunner

import headwater
from headwater import AgentNotFound, AsyncClient, Done, HostedAgent, Wait
from headwater.cli import cli
from headwater.fleet.commands import CommandClient
from headwater.fleet.failures.alerts import current_alerts
from headwater.fleet.processes import read_nodes
from headwater.fleet.records import CommandKind
from headwater.fleet.routes.table import read_routes
from headwater.kafka.consume.follower import Subscription
from headwater.kafka.consume.reader import ReaderPool
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.process.supervise import child_environment
from headwater.producer.publish.publisher import Publisher
from headwater.recovery import Recovery
from headwater.state.migration_version import STATE_VERSION
from headwater.state.runtime.lifecycle import wait_of
from tests.support.clusters import fresh_config
from tests.support.processes import eventually
from tests.support.releases import (
    IN_CENTS,
    AsyncRefund,
    Mistyped,
    Refund,
    Repayment,
    RolledBack,
    Ticket,
    approve,
)
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka

PATIENCE = 60


@pytest.fixture(scope="module")
def hw(headwater_kafka):
    config = fresh_config(
        headwater_kafka, profile="default", partitions=1, lease="30s", max_message_attempts=1
    )
    with headwater.connect(config) as client:
        yield client


@contextmanager
def node(hw, *classes, name="n1"):
    kinds = {kind.name: kind for kind in map(kind_of, classes)}
    running = Node(hw.config.with_(node_id=name), kinds, NodeSettings(replicas=0))
    running.start()
    try:
        yield running
    finally:
        running.drain("the release is replaced")


def command(hw, *words):
    return CliRunner().invoke(cli, words, env=child_environment(hw.config, "cli"))


def until(condition, what):
    eventually(condition, PATIENCE, what, step_s=0.05)


def await_wait(hw, name, step):
    def waits():
        document = hw.recover(name).agent.document
        return document["step"] == step and wait_of(document)

    until(waits, f"{name} waits after step {step}")
    return waits()


def alerts(hw, name):
    found = current_alerts([], [], [], read_routes(hw.config))
    return [each.name for each in found if each.component == f"agent:{name}"]


def test_a_release_upgrades_and_wakes_the_agents_of_a_former_kind(hw):
    with node(hw, Repayment):
        hw.start("old", kind=Repayment, task=49)
        wait = await_wait(hw, "old", 1)
    hw.start("pending", kind=Repayment, task=49)
    hw.start("named", kind="Refund", task=4900)
    assert hw.wake("old") == ["old"]  # while no node runs
    with node(hw, Refund, AsyncRefund, Ticket):
        assert await_wait(hw, "old", 2) == wait
        for name in ("pending", "named"):
            await_wait(hw, name, 1)
        until(lambda: hw.locate("old").kind == "Refund", "its route has the new name")
        assert not hw.start("old", kind=Repayment) and not hw.start("old", kind=Refund)
        woken = json.loads(command(hw, "wake", "--kind", "Refund", "--json").stdout)
        assert {"agent_id": "old"} in woken
        assert await_wait(hw, "old", 3) == wait
        with pytest.raises(AgentNotFound):
            asyncio.run(AsyncClient(hw).wake("missing", "old"))
        await_wait(hw, "old", 4)
        hw.start("ticket", kind=Ticket)
        assert hw.result("ticket", timeout=PATIENCE) == [4900, 4900]
        for name in ("old", "pending", "named"):
            approve(hw, name)
            assert list(hw.result(name, timeout=PATIENCE)) == [4900, True]
    with headwater.connect(hw.config, migrations=IN_CENTS) as reader:
        names = "old", "named", "ticket/class", "ticket/name"
        assert {reader.get(name).state.task for name in names} == {4900}


@pytest.mark.long
def test_a_draining_node_moves_agents_to_one_with_their_former_name(hw):
    with node(hw, Repayment) as old:
        hw.start("moved", kind=Repayment, task=49)
        await_wait(hw, "moved", 1)
        with node(hw, Refund, name="n2"):
            until(lambda: any(each.kinds for each in old.fleet.peer_statuses()), "n2 is known")
            old.drain("a deploy")
            approve(hw, "moved")
            assert list(hw.result("moved", timeout=PATIENCE)) == [4900, True]
            assert "Repayment" in read_nodes(hw.config)["n2"].process.kinds
        old.drain = lambda _: None


@pytest.mark.long
@pytest.mark.parametrize("paused", [False, True])
def test_a_state_that_is_too_new_is_left_to_a_newer_node(hw, paused):
    name = f"new-{paused}"
    with node(hw, Refund):
        hw.start(name, kind=Refund, task=4900)
        await_wait(hw, name, 1)
        assert not paused or command(hw, "pause", name).exit_code == 0
    approve(hw, name)
    with node(hw, RolledBack) as old:
        if paused:
            until(lambda: name in old.host.slots and old.host.slots[name].run, "it is claimed")
            assert command(hw, "resume", name).exit_code == 0
        until(lambda: alerts(hw, name) == ["StateTooNew"], "the alert fires")
        assert f"agent {name} waits for a newer node" in command(hw, "doctor").stdout
        assert len(hw.inbox(name)) == 1
        with node(hw, Refund, name="n3"):
            assert list(hw.result(name, timeout=PATIENCE)) == [4900, True]
    assert alerts(hw, name) == []


@pytest.mark.long
def test_a_turn_that_diverges_under_an_upgrade_continues_after_a_rollback(hw):
    paid = []

    async def order(ctx, task):
        await ctx.run(paid.append, task)
        await ctx.receive()
        return task

    with node(hw, old := headwater.function(order)):
        hw.start("diverged", kind=old, task=49)
        until(lambda: wait_of(hw.recover("diverged").agent.document), "it waits")
    hw.send("diverged", None)
    with node(hw, headwater.function(order, migrations=IN_CENTS)):
        until(lambda: hw.status("diverged") == "paused", "it is paused")
    with node(hw, old):
        until(lambda: hw.status("diverged") == "done", "it has finished")
    assert (hw.result("diverged"), paid) == (49, [49])


def test_an_agent_that_finishes_during_a_rollback_needs_no_newer_node(hw):
    began = threading.Event()

    class LastStep(Refund):
        kind = "Refund"

        def step(self, agent):
            began.set()
            until(lambda: new.host.slots["last"].held, "its node drains")
            return Done("paid")

    with node(hw, LastStep, name="n3") as new:
        hw.start("last", kind=LastStep, task=4900)
        assert began.wait(PATIENCE)
        with node(hw, RolledBack) as old:
            until(lambda: "n1" in [each.node_id for each in new.fleet.peer_details()], "it is seen")
            new.drain("the release is rolled back")
            until(lambda: "last" not in old.host.slots, "it is released")
    assert alerts(hw, "last") == []
    assert (hw.status("last"), hw.result("last", timeout=PATIENCE)) == ("done", "paid")
    assert hw.recover("last").state.metadata[STATE_VERSION] == 2


@pytest.mark.long
def test_a_message_that_a_bad_release_set_aside_is_reported_and_delivered_again(hw):
    with node(hw, Mistyped):
        hw.start("order", kind=Mistyped, task=49)
        sent = approve(hw, "order")
        until(lambda: alerts(hw, "order") == ["MessageSetAside"], "the alert fires")
    hw._directory.unmark_set_aside("order")  # as an older release left it
    with node(hw, Repayment), compacting(hw.config):
        until(lambda: alerts(hw, "order"), "the compactor derives it")
        report = command(hw, "doctor")
        assert report.exit_code == 1 and "headwater redeliver order" in report.stdout
        assert command(hw, "redeliver", "order", "--dry-run").exit_code == 0
        assert hw.inbox("order")[0].set_aside
        first, second = (command(hw, "redeliver", "--all", "--json").stdout for _ in range(2))
        assert (json.loads(first), json.loads(second)) == ([{"agent_id": "order", "id": sent}], [])
        assert list(hw.result("order", timeout=PATIENCE)) == [49, True]
    assert alerts(hw, "order") == []
    assert command(hw, "redeliver", "missing").exit_code == 3


@pytest.mark.parametrize("claim", ["wait", None])
def test_the_messages_of_a_program_raise_the_alert_until_they_are_taken_or_deleted(hw, claim):
    def fail():
        hw.send(name, "poison")
        with suppress(KeyError), agent.change() as state:
            raise KeyError(state.inbox.take())
        assert alerts(hw, name) == ["MessageSetAside"]

    with hw.agent(name := f"program-{claim}", claim=claim) as agent:
        with agent.change() as state:
            state.status = "ready"
        fail()
        assert len(asyncio.run(AsyncClient(hw).redeliver(name))) == 1
        assert agent.wait_for_message(timeout=PATIENCE)
        with agent.change() as state:
            assert [each.payload for each in state.inbox.take()] == ["poison"]
        assert alerts(hw, name) == []
        fail()
    hw.delete(name)
    assert alerts(hw, name) == []


@pytest.mark.long
def test_an_agent_that_was_paused_for_its_code_continues_after_a_deploy(hw):
    class Faulty(Repayment):
        kind, migrations = "Repayment", headwater.Migrations()
        migrations.upgrade(from_version=1)(lambda state: 1 / 0)

    hw.start("faulty", kind=Repayment, task=49)
    approve(hw, "faulty")
    with node(hw, Faulty), pytest.raises(headwater.AgentFailed, match=r"paused.*UpgradeFailed"):
        hw.result("faulty", timeout=PATIENCE)
    with node(hw, Refund):
        until(lambda: not hw.locate("faulty").given_up, "it is tried again")
        assert list(hw.result("faulty", timeout=PATIENCE)) == [4900, True]


class Reading(HostedAgent):
    """Uses inboxes in every way that cannot be awaited."""

    async def step(self, agent):
        hw = AsyncClient(self.hw)
        if not agent.state.inbox.peek():
            return Wait()
        await hw.send(agent.agent_id, "x" * 900_000)
        async with agent.change() as state:
            own = len(state.inbox.take())
        async with hw.agent("mailbox") as other:
            peeked = len(other.state.inbox)
        async with hw.transaction() as transaction:
            taken = len((await transaction.change("mailbox")).inbox.take())
        async with agent.effect("call") as effect:
            await effect.run(asyncio.to_thread, int)
        await hw.shared("board").write(seen=True)
        async for _ in hw.watch("mailbox", after=0, timeout=0.1):
            pass
        return Done([own, peeked, taken])


def test_no_call_waits_for_the_brokers_on_the_agents_event_loop(hw, monkeypatch):
    blocking = []

    def spy(cls, name):
        def call(*args, original=getattr(cls, name), **options):  # noqa: B008
            if threading.current_thread().name.startswith("headwater-steps"):
                blocking.append(f"{cls.__name__}.{name}")
            return original(*args, **options)

        monkeypatch.setattr(cls, name, call)

    for each in (
        (Recovery, "recover_or_empty"),
        (ReaderPool, "lend"),
        (Subscription, "wait"),
        (Publisher, "wait"),
    ):
        spy(*each)
    with hw.agent("mailbox") as agent, agent.change() as state:
        state.status = "ready"
    hw.start("reading", kind=Reading)
    for name in ("mailbox", "reading"):
        hw.send(name, "hello")
    with node(hw, Reading):
        assert hw.result("reading", timeout=PATIENCE) == [2, 1, 1]
    assert blocking == []


def test_a_caller_learns_of_an_outage_and_one_command_resumes_its_agents(hw):
    outage = [ConnectionError("the model is down")]

    def model():
        if outage:
            raise outage[0]
        return "hello"

    async def chat(ctx):
        ctx.reply(await ctx.receive(), await ctx.model(model))

    brief = headwater.function(chat, kind="brief", max_attempts=1)
    patient = headwater.function(chat, kind="patient")

    def timeout_of(name):
        with pytest.raises(headwater.ResultTimeout) as raised:
            asyncio.run(AsyncClient(hw).call(name, "hi", key="k", timeout="500ms"))
        return str(raised.value)

    with node(hw, brief, patient):
        hw.start("patient-1", kind=patient)
        failing = "it is failing: its last step raised ConnectionError: the model is down"
        until(lambda: failing in timeout_of("patient-1"), "the timeout quotes the error")
        assert command(hw, "pause", "patient-1", "--yes", "--reason", "too dear").exit_code == 0
        until(lambda: "it is paused: too dear" in timeout_of("patient-1"), "it names the pause")
        for name in (names := ["brief-1", "brief-2"]):
            hw.send(name, "hi", start=brief)
        until(lambda: list(hw.agents(kind=brief, status="paused")) == names, "both are paused")
        outage.clear()
        resumed = json.loads(command(hw, "resume", "--kind", "brief", "--yes", "--json").stdout)
        assert sorted(each["agent_id"] for each in resumed if each["ok"]) == names
        until(lambda: {*map(hw.status, names)} == {"done"}, "both are done")
        assert hw.status("patient-1") == "paused"
        assert (
            "no agent of kind 'brief' is paused" in command(hw, "resume", "--kind", "brief").stderr
        )
        assert command(hw, "resume", "--kind", "breif").exit_code == 3
        assert command(hw, "resume").exit_code == 2


@pytest.mark.parametrize(("arguments", "runs"), [({"spares_turns": True}, 1), ({}, 2)])
def test_the_audit_does_not_make_a_function_rerun(hw, arguments, runs):
    name, begun, is_over = f"audited-{runs}", [], threading.Event()

    @headwater.function
    async def audited(ctx):
        begun.append(1)
        while not await ctx.model(is_over.wait, 0.05):
            pass

    with node(hw, audited), closing(CommandClient(hw.config, "tests")) as control:
        hw.start(name, kind=audited)
        until(lambda: begun, "it runs")
        verify = control.command("n1", CommandKind.VERIFY, [(name, "audited")], arguments)
        control.read(0)
        [result] = control.ask([verify], PATIENCE).outcomes
        is_over.set()
        hw.result(name, timeout=PATIENCE)
    assert (result.ok, len(begun)) == (runs == 2, runs)


def test_timeouts_with_a_slow_status_do_not_hold_up_other_replies(hw, monkeypatch):
    is_over = threading.Event()
    monkeypatch.setattr(
        "headwater.lifecycle.messages.calls.trouble_of", lambda *_: is_over.wait(PATIENCE) and ""
    )

    @headwater.function
    async def echo(ctx):
        ctx.reply(message := await ctx.receive("echo"), message.payload)
        return headwater.AGAIN

    async def call_after_timeouts(client):
        calls = (client.call("echo-1", n, topic="unread", timeout=1) for n in range(20))
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert {*map(type, errors)} == {headwater.ResultTimeout}
        return await client.call("echo-1", "hi", topic="echo", timeout=PATIENCE / 3)

    with node(hw, echo):
        hw.start("echo-1", kind=echo)
        try:
            assert asyncio.run(call_after_timeouts(AsyncClient(hw))) == "hi"
        finally:
            is_over.set()
