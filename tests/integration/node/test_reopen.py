"""Send with start, on a node in this process. No compactor runs unless a test starts one."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta

import pytest
from click.testing import CliRunner

import headwater
from headwater import AgentExists, AsyncClient, ConfigError, TooLarge
from headwater.cli import cli
from headwater.diagnostics import crash_points
from headwater.log.messages.inboxes import SourcePosition, inbox_id
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.process.supervise import child_environment
from headwater.producer.messages.inboxes import new_message
from headwater.state.runtime.lifecycle import start_of
from tests.support.clusters import fresh_config
from tests.support.processes import eventually
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka

PATIENCE = 60
gates = {}


class Ticket(headwater.HostedAgent):
    """Each run is one step. A gate holds it between taking its messages and its outcome."""

    deadline = 2 * PATIENCE

    def step(self, agent):
        with agent.change() as state:
            state.step += 1
            state.messages.extend(each.payload for each in state.inbox.take(""))
        if gate := gates.pop(agent.agent_id, None):
            gate.wait(PATIENCE)
            gate.wait(PATIENCE)
        if agent.agent_id == "commanded":
            return headwater.DONE
        return headwater.Done([len(m) if len(m) > 99 else m for m in agent.state.messages])


@pytest.fixture(scope="module")
def config(headwater_kafka):
    settings = {"partitions": 1, "lease": timedelta(seconds=30), "max_inbox_messages": 150}
    return fresh_config(headwater_kafka, profile="default", **settings)


@pytest.fixture(scope="module")
def hw(config):
    node = Node(config, {"Ticket": kind_of(Ticket)}, NodeSettings(replicas=0))
    node.start()
    try:
        with headwater.connect(config.with_(node_id="caller")) as client:
            yield client
    finally:
        node.drain("the test has ended")


class Killed(BaseException):
    pass


def kill():
    raise Killed


@contextmanager
def at(point, then):
    """Call ``then`` the first time that this thread reaches a point."""
    caller, left = threading.current_thread(), [then]

    def hook(name):
        if name == point and threading.current_thread() is caller and left:
            left.pop()()

    crash_points.hook = hook
    try:
        yield
    finally:
        crash_points.hook = None


def test_a_send_starts_an_agent_and_reopens_it_once_for_each_key(hw):
    first = hw.send("t1", "a", start=Ticket, task="help", labels={"user": "u1"}, key=1)
    assert hw.result("t1", timeout=PATIENCE) == ["a"]
    asyncio.run(AsyncClient(hw).send("t1", "b", start="Ticket", task="other", key=2))
    assert hw.result("t1", timeout=PATIENCE) == ["a", "b"]
    assert hw.send("t1", "a", start=Ticket, key=1) == first
    hw.send("t1", "without a start")
    assert hw.result("t1", timeout=PATIENCE) == ["a", "b"]
    state = hw.recover("t1").state
    assert (state.step, state.task, hw.labels("t1")) == (2, "help", {"user": "u1"})


def test_a_message_that_the_last_step_has_missed_gets_another_run(hw):
    gate = gates["t2"] = threading.Barrier(2)
    hw.send("t2", "a", start=Ticket)
    gate.wait(PATIENCE)
    hw.send("t2", "b", start=Ticket)
    gate.wait(PATIENCE)
    assert hw.result("t2", timeout=PATIENCE) == ["a", "b"]


def test_rival_senders_lose_no_message(hw):
    def send(sender):
        for number in range(5):
            hw.send("t3", f"{sender}{number}", start=Ticket)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(send, "abc"))
    assert sorted(hw.result("t3", timeout=PATIENCE)) == [f"{s}{n}" for s in "abc" for n in range(5)]


def test_a_refused_send_starts_and_stores_nothing(hw):
    with pytest.raises(TooLarge):
        hw.send("t4", "x" * (hw.config.max_message_bytes + 1), start=Ticket)
    with pytest.raises(ConfigError, match="pass start="):
        hw.send("t4", "a", task="help")
    assert hw.start("t4", kind="Other")
    with pytest.raises(AgentExists, match="of kind 'Other'"):
        hw.send("t4", "a", start=Ticket)
    assert not hw.inbox("t4")


def test_a_deleted_agent_begins_anew(hw, config):
    hw.send("t5", "a", start=Ticket)
    hw.result("t5", timeout=PATIENCE)
    with headwater.connect(config.with_(node_id="other")) as other:
        other.delete("t5")
        hw.send("t5", "b", start=Ticket)
        assert hw.result("t5", timeout=PATIENCE) == ["b"]
        with at("delivery.after_message", lambda: other.delete("t5")):  # as an expiry would
            hw.send("t5", "c", start=Ticket)
    assert hw.result("t5", timeout=PATIENCE) == ["c"]


def test_a_stopped_agent_stays_stopped(hw):
    hw.start("t6", kind="Absent")
    hw.stop("t6")
    hw.send("t6", "a", start="Absent")
    assert (hw.status("t6"), len(hw.inbox("t6"))) == ("stopped", 1)


def test_a_delivery_stores_each_position_once_and_ends_at_a_full_inbox(hw):
    def deliver(offsets, stream="s"):
        made = (new_message(hw._recovery.types, n, "", None, "", 0) for n in offsets)
        letters = [(each, SourcePosition(stream, n)) for each, n in zip(made, offsets, strict=True)]
        return hw._life.deliveries.deliver("t7", "Absent", letters)

    assert deliver(range(120)) == 120
    assert hw.recover(inbox_id("t7", 1)).version == 2
    assert (deliver(range(110, 130)), deliver([0], "other")) == (20, 1)
    assert deliver(range(125, 300)) == 24
    assert [each.payload for each in hw.inbox("t7")] == [*range(130), 0, *range(130, 149)]


def test_the_command_line_sends_with_start(hw, config):
    def send(*options):
        environment = child_environment(config, "cli")
        return CliRunner().invoke(cli, ["send", "t8", "a", *options], env=environment)

    assert send("--task", "help").exit_code == 2
    sent = send("--start", "Ticket", "--task", "help", "--label", "user=u1", "--json")
    assert json.loads(sent.stdout)["agent_id"] == "t8"
    assert hw.result("t8", timeout=PATIENCE) == ["a"]
    assert (hw.recover("t8").state.task, hw.labels("t8")) == ("help", {"user": "u1"})


def test_the_compactor_reopens_an_agent_that_only_a_command_has_started(hw, config):
    gate = gates["commanded"] = threading.Barrier(2)
    words = ["start", "commanded", "--kind", "Ticket", "--node", config.node_id, "--yes"]
    started = CliRunner().invoke(cli, words, env=child_environment(config, "cli"))
    assert started.exit_code == 0, started.output
    gate.wait(PATIENCE)
    hw.send("commanded", "late", start=Ticket)
    gate.wait(PATIENCE)
    with compacting(config):
        eventually(lambda: hw.recover("commanded").state.messages, PATIENCE, "its second run")
    assert start_of(hw.recover("commanded").agent.document) is None


@pytest.mark.long
def test_the_compactor_completes_what_a_killed_sender_has_left(hw, config):
    large = "x" * 950_000  # its patch is in parts
    cases = [("delivery.after_message", "b"), ("reopen.before_route", "b")]
    cases += [("reopen.before_change", "b"), ("delivery.after_message", large)]
    for number, (point, text) in enumerate(cases):
        hw.send(name := f"killed-{number}", "a", start=Ticket)
        hw.result(name, timeout=PATIENCE)
        eventually(lambda: not hw.recover(name).head.owned, PATIENCE, "its release")
        with at(point, kill), pytest.raises(Killed):
            hw.send(name, text, start=Ticket)
        with pytest.raises(TimeoutError):  # and not the old result
            hw.result(name, timeout=0)
    with compacting(config):
        results = [hw.result(f"killed-{n}", timeout=PATIENCE) for n in range(len(cases))]
    assert results == [["a", "b"]] * 3 + [["a", len(large)]]
