"""Start, stop, result, labels, waits and children, on nodes in this process."""

import asyncio
import json
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta

import pytest
from click.testing import CliRunner

import headwater
from headwater import AgentExists, AgentFailed, AgentNotFound, AsyncClient, ConfigError
from headwater.cli import cli
from headwater.fleet.processes import read_nodes
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.process.supervise import child_environment
from headwater.state.runtime.lifecycle import wait_of
from tests.support.clusters import fresh_config
from tests.support.fleet import await_compacted
from tests.support.living import Chat, Echo, Search, Sleeper, node_in_process, steps
from tests.support.processes import eventually, programs
from tests.support.restoring import once, restored
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka

PATIENCE = 60


def new_config(kafka):
    """With a lease that does not lapse on a busy machine, where steps would be repeated."""
    return fresh_config(kafka, profile="default", partitions=1, lease=timedelta(seconds=30))


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return new_config(headwater_kafka)


@pytest.fixture(scope="module")
def hw(config):
    with node_in_process(config, "n1"), headwater.connect(config) as client:
        yield client


def await_wait(hw, name):
    eventually(lambda: wait_of(hw.recover(name).agent.document), PATIENCE, "it waits", step_s=0.05)


def test_each_child_sends_its_parent_a_result_or_a_failure(hw):
    async def chat(hw):
        assert await hw.start("chat", kind=Chat, task=4, labels={"user": "u1"})
        texts = [("s1", "tea"), ("s1", "tea"), ("s2", "fail"), ("s3", "raise"), ("chat", "me")]
        for name, text in texts:
            await hw.send("chat", {"id": name, "text": text}, topic="user")
        assert [each async for each in hw.agents(labels={"user": "u1"})] == ["chat"]
        return await hw.result("chat", timeout=PATIENCE)

    found = {m["agent_id"]: (m["value"], m["error"]) for m in asyncio.run(chat(AsyncClient(hw)))}
    assert found == {
        "s1": ({"found": "tea"}, None),
        "s2": (None, "nothing found"),
        "s3": (None, "a step failed: ValueError: no index"),
        "chat": (None, "agent 'chat' exists already; give the child another id"),
    }
    assert [steps[name] for name in ("s1", "s2", "s3")] == [1, 1, 1]
    assert not hw.inbox("chat")
    with pytest.raises(AgentFailed, match="'s2' failed: nothing found"):
        hw.result("s2")


def test_of_rival_starts_one_counts_and_a_finished_agent_stays_finished(hw):
    def start(number):
        try:
            return hw.start("rival", kind=Search, task=number, labels={"n": number})
        except AgentExists:
            return "refused"

    with ThreadPoolExecutor(4) as pool:
        outcomes = list(pool.map(start, range(4)))
    first = outcomes.index(True)
    assert outcomes.count("refused") == 3
    assert hw.result("rival", timeout=PATIENCE) == {"found": first}
    assert (start(first), start(9)) == (False, "refused")
    assert (hw.labels("rival"), steps["rival"]) == ({"n": str(first)}, 1)
    with pytest.raises(AgentExists, match="of kind 'Search'"):
        hw.start("rival", kind=Echo)
    hw.delete("rival")
    assert hw.start("rival", kind=Search, task="new")
    assert (hw.result("rival", timeout=PATIENCE), hw.labels("rival")) == ({"found": "new"}, {})


@pytest.mark.parametrize("start", [None, Echo])
def test_of_rival_messages_with_one_key_one_counts(hw, start):
    name = f"keyed-{start is None}"
    if start is None:
        hw.start(name, kind=Echo)

    async def send_all(client):
        sends = [client.send(name, n, key="k", start=start) for n in range(6)]
        return await asyncio.gather(*sends, return_exceptions=True)

    outcomes = asyncio.run(send_all(AsyncClient(hw)))
    stored = [n for n, each in enumerate(outcomes) if not isinstance(each, headwater.KeyReused)]
    assert len(stored) == 1
    hw.send(name, "bye")
    assert hw.result(name, timeout=PATIENCE) == [*stored, "bye"]


def test_a_stopped_agent_keeps_its_messages_until_it_is_started(hw, config):
    hw.start("stopped", kind=Echo)

    def reported():
        agents = read_nodes(config)["n1"].agents()
        return ("stopped", "WAITING") in [(each.agent_id, each.state) for each in agents]

    await_wait(hw, "stopped")
    eventually(reported, PATIENCE, "its node reports the wait", step_s=0.3)
    with pytest.raises(TimeoutError, match="it waits for any message"):
        hw.result("stopped", timeout=0)
    hw.stop("stopped")
    hw.send("stopped", "bye")
    with pytest.raises(TimeoutError, match="it is stopped"):
        hw.result("stopped", timeout=1)
    assert not hw.start("stopped", kind=Echo)
    assert hw.result("stopped", timeout=PATIENCE) == ["bye"]


def test_a_stolen_agent_returns_before_it_counts_as_orphaned(hw, monkeypatch):
    monkeypatch.setattr("headwater.node.ownership.reclaim.ORPHANED_AFTER_S", 3600)
    monkeypatch.setattr("headwater.node.ownership.reclaim._UNCLAIMED_S", 3600)
    hw.start("stolen", kind=Echo)
    await_wait(hw, "stolen")
    with hw.agent("stolen", claim="steal") as agent, agent.change() as state:
        state.messages.append("thief")
        hw.send("stolen", "bye")
    assert hw.result("stolen", timeout=PATIENCE) == ["thief", "bye"]


def test_a_program_spawns_only_by_a_change_that_counts(hw):
    with hw.agent("program") as agent:
        with pytest.raises(KeyError), agent.change() as state:
            state.data[state.spawn("never", kind=Search)]
        with agent.change() as state:
            state.spawn("helper", kind=Search, task=1, topic="found")
        assert agent.wait_for_message("found", timeout=PATIENCE)
        assert agent.state.children == {"helper": "Search"}
    with pytest.raises(AgentNotFound):
        hw.result("never")


def test_a_result_is_not_awaited_for_an_agent_without_attempts(hw):
    hw.start("broken", kind=Search, task="raise")
    with pytest.raises(AgentFailed, match="paused: a step failed: ValueError: no index"):
        hw.result("broken", timeout=PATIENCE)


def test_labels_of_agents_that_no_node_hosts(hw):
    user = uuid.uuid4()
    for name, labels in {"t1": {"owner": user, "a": "ü"}, "t2": {"owner": 7}}.items():
        with hw.agent(name):
            hw.set_labels(name, labels)
    assert list(hw.agents(labels={"owner": ...})) == ["t1", "t2"]
    assert list(hw.agents(labels={"owner": user, "a": "ü"})) == ["t1"]
    assert list(hw.agents(labels={"owner": 7, "a": ...})) == []
    assert not [route for route in hw.routes() if "t1" in route.agent_id]
    for wrong in ({"owner": None}, {"owner": "x" * 2000}, ["owner"]):
        with pytest.raises(ConfigError, match="label"):
            hw.agents(labels=wrong)
    hw.delete("t1")
    hw.open("t2").delete()
    assert list(hw.agents(labels={"owner": ...})) == []


def test_the_command_line(hw, config):
    def run(*words, code=0):
        done = CliRunner().invoke(cli, words, env=child_environment(config, "cli"))
        assert done.exit_code == code, done.output
        return done.stdout

    run("start", "cli", "--kind", "Search", "--task", "[1]", "--label", "by=a=b")
    assert json.loads(run("result", "cli", "--json", "--timeout", "60s")) == {"found": [1]}
    assert [row.split()[0] for row in run("agents", "--label", "by=a=b").splitlines()] == [
        "ID",
        "cli",
    ]
    for task in ("[1]", "[1.0]"):
        run("start", "waits", "--kind", "Echo", "--task", task, "--label", "of=a")
    for other in ("--task=[2]", "--label=of=c", "--kind=Search"):
        assert "first request is stored" in run(
            "start", "waits", "--kind=Echo", other, "--json", code=1
        )
    run("start", "cli", "--kind=Echo", "--force", code=1)
    for payload, code in (("1", 0), ("1", 0), ("2", 1)):
        run("send", "cli", payload, "--key=k", code=code)
    run("start", "later", "--kind", "Undeployed", "--task", "some text")
    run("result", "later", "--timeout", "0.1s", code=5)
    run("stop", "later")
    assert (hw.locate("later").status, hw.get("later").state.task) == ("STOPPED", "some text")


def test_start_fails_for_each_agent_that_will_not_run(hw, config):
    def run(*words):
        return CliRunner().invoke(cli, [*words, "--json"], env=child_environment(config, "cli"))

    hw.start("is-finished", kind=Search, task="x")
    hw.start("is-failed", kind=Search, task="fail")
    hw.start("is-paused", kind=Search, task="raise")
    hw.start("is-cancelled", kind=Search, task="raise")
    hw.start("is-stopped", kind=Search, task="raise")
    hw.cancel("is-cancelled")
    names = ["is-finished", "is-failed", "is-paused", "is-cancelled"]
    statuses = ["done", "failed", "paused", "cancelled"]
    eventually(lambda: list(map(hw.status, names)) == statuses, 60, "they end", step_s=0.1)
    node_id = hw.locate("is-paused").node_id
    for options in ([], ["--node", node_id], ["--force"], ["--kind=Search", "--task=raise"]):
        hw.stop("is-stopped")
        done = run("start", *names, "is-stopped", *options)
        errors = {each["agent_id"]: each["error"] for each in json.loads(done.stdout)}
        assert done.exit_code == 1 and not errors["is-stopped"]
        assert all(name.removeprefix("is-") in errors[name] for name in names)
    assert run("start", "is-failed", "--dry-run").exit_code == 1
    assert "it is paused" in run("node", "command", node_id, "start", "is-paused").stderr
    assert list(map(hw.status, names)) == statuses
    with hw.agent("of-a-program"):
        assert "is owned by the program" in run("stop", "of-a-program").stderr


@pytest.mark.long
def test_starts_and_due_times_outlast_nodes(headwater_kafka):
    config = new_config(headwater_kafka)
    with headwater.connect(config) as hw:
        for name, seconds in {"day": 86_400, "short": 3, "stopped": 0}.items():
            hw.start(name, kind=Sleeper, task=seconds)
        hw.stop("stopped")
        with pytest.raises(TimeoutError, match="waits for a node that runs kind 'Sleeper'"):
            hw.result("day", timeout=0)
        with node_in_process(config, "n"):
            await_wait(hw, "day")
        with node_in_process(config, "n") as node:
            slots = node.host.slots
            eventually(lambda: "day" in slots and slots["day"].waiting, PATIENCE, "it waits again")
            hw.result("short", timeout=PATIENCE)
        first, second = hw.recover("short").state.messages
        assert second - first >= timedelta(seconds=3)
        assert [len(hw.recover(name).state.messages) for name in ("day", "stopped")] == [1, 0]


@pytest.mark.long
def test_a_backup_has_labels_and_starts(headwater_kafka, tmp_path):
    old, new = new_config(headwater_kafka), fresh_config(headwater_kafka, partitions=None)
    with headwater.connect(old) as hw, compacting(old):
        hw.start("hosted", kind=Search, task=1, labels={"user": "u"})
        with hw.agent("plain") as agent, agent.change() as state:
            state.step = 1
        hw.set_labels("plain", {"user": "u"})
        await_compacted(old, hw.partitions)
    once(old, str(tmp_path))
    assert restored(new, str(tmp_path)).hosted == 1
    with headwater.connect(new) as hw, node_in_process(new, "n"):
        assert list(hw.agents(labels={"user": "u"})) == ["hosted", "plain"]
        assert hw.result("hosted", timeout=PATIENCE) == {"found": 1}


@pytest.fixture
def spawned(headwater_kafka, tmp_path):
    """A client, and a function that starts the node's process."""
    config = fresh_config(headwater_kafka, profile="default", partitions=1)
    words = ["node", "run", "tests.support.living", "--node-id", "n", "--no-supervise"]
    words += ["--data-dir", str(tmp_path)]
    with headwater.connect(config) as hw, programs(config, tmp_path) as started:
        yield hw, lambda name, **env: started.start(name, "headwater", words, **env)


@pytest.mark.long
@pytest.mark.parametrize("point", ["spawn.before_start", "start.after_create", "spawn.after_start"])
def test_a_crash_during_a_spawn_neither_loses_nor_repeats_the_child(spawned, point):
    hw, node = spawned
    hw.start("chat", kind=Chat, task=1)
    first = node("first", HEADWATER_CRASH_AT=point)
    await_wait(hw, "chat")
    hw.send("chat", {"id": "child", "text": "tea"}, topic="user")
    eventually(lambda: not first.running, PATIENCE, "the node crashes")
    node("second")
    (message,) = hw.result("chat", timeout=90)
    assert (message["value"], hw.inbox("chat")) == ({"found": "tea"}, [])


@pytest.mark.long
def test_a_step_that_took_its_message_is_repeated_after_a_crash(spawned):
    hw, node = spawned
    hw.start("a", kind="Crasher")
    first = node("first")
    await_wait(hw, "a")
    hw.send("a", "question")
    eventually(lambda: not first.running, PATIENCE, "the node crashes")
    node("second")
    assert hw.result("a", timeout=90) == "answered"


@pytest.mark.long
def test_a_step_that_holds_the_gil_is_named(spawned):
    hw, node = spawned
    hw.start("native", kind="Native", task=4)
    program = node("n")
    eventually(lambda: "held the GIL" in program.tail(), PATIENCE, "the cause is logged")
    assert "In a step: 'native'" in program.tail()


class Forgetful(headwater.HostedAgent):
    def step(self, agent):
        steps[agent.agent_id] += 1
        with agent.effect("farewell", idempotent=True) as effect:
            effect.run(str, "bye")
        agent.delete(erase=True)
        return {"none": None, "done": headwater.DONE, "value": headwater.Done(1)}[agent.agent_id]


@pytest.mark.long
def test_a_step_that_deletes_its_agent_is_the_last_and_leaves_no_route(headwater_kafka):
    config, names = new_config(headwater_kafka), ["none", "done", "value"]
    node = Node(config, {"Forgetful": (kind := kind_of(Forgetful))}, NodeSettings(replicas=0))
    node.start()
    with closing(node), headwater.connect(config) as hw:
        for name in names:
            hw.start(name, kind=Forgetful)
        eventually(lambda: all(map(steps.get, names)) and not node.host.slots, PATIENCE, "deleted")
        node.host.outbox.flush()
        assert list(hw.routes()) == []
    assert ([steps[name] for name in names], kind.statistics.errors) == ([1, 1, 1], 0)
