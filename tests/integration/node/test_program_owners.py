"""Agents that programs own: their move to a node, and the answers to requests that need one."""

import asyncio
import signal
from contextlib import nullcontext

import pytest
from click.testing import CliRunner

import headwater
from headwater import AgentNotFound, AgentOwned, AsyncClient, HostedAgent, ResultTimeout, Wait
from headwater.cli import cli
from headwater.process.supervise import child_environment
from tests.support.clusters import fresh_config
from tests.support.dying_owner import PAGES, PAGES_BEFORE_END, Plain, Research, begin, research
from tests.support.processes import PATIENCE_S, eventually, programs

pytestmark = pytest.mark.kafka

RESULT = list(range(PAGES))


class Waiter(HostedAgent):
    def step(self, agent):
        return Wait()


def new_config(kafka):
    return fresh_config(kafka, profile="default", partitions=1)


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return new_config(headwater_kafka)


@pytest.fixture(scope="module")
def hw(config):
    with headwater.host(Plain, Waiter, config=config) as client:
        yield client


@pytest.fixture(scope="module")
def program(config):
    with headwater.connect(config.with_(node_id="script")) as client:
        yield client


def run(config, *words):
    return CliRunner().invoke(cli, words, env=child_environment(config, "operator", {}))


def refusal(name):
    return (
        f"agent {name!r} is owned by the program 'script', not by a node; end that program, or "
        "change it to run the agent with `headwater.host`"
    )


def await_status(hw, name, status):
    eventually(lambda: hw.status(name) == status, PATIENCE_S, f"{name} is {status}", step_s=0.1)


@pytest.mark.long
def test_a_node_continues_the_agents_of_killed_programs(headwater_kafka, tmp_path):
    config = new_config(headwater_kafka)
    with programs(config, tmp_path) as started, headwater.connect(config) as hw:

        def start(*names):
            return [started.start(name, "tests.support.dying_owner", [name]) for name in names]

        hw.start("other-kind", kind=Waiter, task={"pages": PAGES})
        hw.stop("other-kind")
        for each in start("before-services", "class", "unchanged", "other-kind", "finished"):
            each.await_crash()
        await_status(hw, "before-services", "owner gone")
        with pytest.raises(ResultTimeout, match="`headwater services` moves it to a node"):
            hw.result("before-services", timeout=0)

        started.start("services", "headwater", ["services", "compactor", "detector", "strategies"])
        with headwater.host(Plain, Research, research, Waiter, config=config):
            # The upgrade would double the pages, if the program had not stored its class's version.
            for name in ("before-services", "class"):
                assert hw.result(name, timeout=PATIENCE_S) == RESULT
            suspended, terminated, *killed = start(
                "suspended", "terminated", "async", "many", "loop"
            )
            suspended.await_paused()
            terminated.await_status(-signal.SIGTERM)
            for each in killed:
                each.await_crash()
            for name in ("suspended", "terminated", "async", "many", "many-more"):
                assert hw.result(name, timeout=PATIENCE_S) == RESULT
            # The node does not repeat the effect that the program made just before its death.
            notes = [[page, page <= PAGES_BEFORE_END] for page in RESULT]
            assert hw.result("loop", timeout=PATIENCE_S) == notes
            suspended.resume()
            suspended.await_logged("Fenced")

            def are_released():
                names = "unchanged", "other-kind", "finished"
                return not any(hw.recover(name).head.owned for name in names)

            eventually(are_released, PATIENCE_S, "the other agents are released", step_s=0.1)
            assert (hw.status("unchanged"), hw.recover("unchanged").version) == ("idle", 0)
            assert (hw.status("other-kind"), hw.get("other-kind").state.step) == ("stopped", 0)
            assert hw.result("finished") == "by the program"
            assert hw.get("finished").state.step < PAGES


@pytest.mark.parametrize("ending", [None, ValueError, KeyboardInterrupt, SystemExit])
def test_the_end_of_the_block_leaves_the_agent_idle_until_a_start(hw, program, ending, caplog):
    name = f"left-{ending and ending.__name__}"
    with pytest.raises(ending) if ending else nullcontext(), program.agent(name, kind=Plain) as it:
        begin(it)
        if ending:
            raise ending
    assert (f"`headwater start {name} --kind" in caplog.text) == bool(ending)
    with pytest.raises(ResultTimeout, match=r"`headwater start ID --kind KIND`.*status: idle"):
        hw.result(name, timeout=0)
    hw.start(name, kind=Plain)
    assert hw.result(name, timeout=PATIENCE_S) == RESULT


def test_an_async_block_that_raises_names_the_remedy(program, caplog):
    async def work():
        async with AsyncClient(program).agent("left-async", kind=Plain) as agent:
            async with agent.change() as state:
                state.task = {"pages": PAGES}
            raise ValueError

    with pytest.raises(ValueError):
        asyncio.run(work())
    assert "agent left-async is released unfinished" in caplog.text


@pytest.mark.parametrize("kind", ["", "Plain"])
def test_calls_that_need_a_node_name_the_program(hw, program, kind):
    with program.agent(name := f"called-{kind}", kind=kind) as agent:
        begin(agent)
        for call in (hw.stop, hw.cancel, hw.wake, hw.stop_turn, hw.locate):
            with pytest.raises(AgentNotFound) as raised:
                call(name)
            assert str(raised.value) == refusal(name)
        with pytest.raises(ResultTimeout, match=r"program 'script' has opened it \(status: owned"):
            hw.result(name, timeout=0)
        assert hw.inbox(name) == []
    with pytest.raises(AgentNotFound, match="never started"):
        hw.stop(name)


@pytest.mark.long
def test_a_start_names_the_program_after_its_wait(hw, program):
    with program.agent("started"), pytest.raises(AgentOwned) as raised:
        hw.start("started", kind=Plain)
    assert str(raised.value) == refusal("started")


@pytest.mark.long
@pytest.mark.parametrize("before", ["absent", "waiting", "stopped"])
def test_commands_that_need_a_node_name_the_program(config, hw, program, before):
    name, is_hosted = f"commanded-{before}", before != "absent"
    hw.start("witness", kind=Waiter)
    await_status(hw, "witness", "waiting")
    node_id = hw.locate("witness").node_id
    if is_hosted:
        hw.start(name, kind=Waiter)
        await_status(hw, name, "waiting")
    if before == "stopped":
        hw.stop(name)
    commands = [
        ("pause", name),
        ("resume", name),
        ("migrate", name, "--to", node_id),
        ("start", name),
        ("start", name, "--kind", "Waiter"),
        ("node", "command", node_id, "restart", name),
        ("node", "command", node_id, "start", name),
        ("stop", name, "--timeout", "1s"),
        ("cancel", name, "--timeout", "1s"),
    ]
    with program.agent(name, claim="steal", kind=Waiter):
        assert hw.status(name) == "owned"
        assert name in hw.agents(status="owned")
        # The wake of a hosted agent is stored for its node.
        for words in (("locate", name), ("wake", name, "--yes")):
            done = run(config, *words)
            is_stored = is_hosted and words[0] == "wake"
            assert ("woke 1 agent" if is_stored else refusal(name)) in " ".join(done.output.split())
            assert (done.exit_code == 0) == is_hosted
        for words in commands:
            done = run(config, *words, "--yes")
            assert done.exit_code in (1, 3) and refusal(name) in done.output, (words, done.output)


def test_commands_name_the_program_where_no_node_has_ever_run(headwater_kafka):
    config = new_config(headwater_kafka)
    with headwater.connect(config.with_(node_id="script")) as hw, hw.agent("alone"):
        for command in ("stop", "pause", "start", "wake", "cancel"):
            assert refusal("alone") in run(config, command, "alone", "--yes").stderr
        assert refusal("alone") in run(config, "locate", "alone").stderr
