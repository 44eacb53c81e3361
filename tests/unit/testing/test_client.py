"""A Harness's connection serves the calls of a client, as web handlers make them."""

import asyncio
import inspect
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from headwater import AsyncClient, Client, Done, HostedAgent, Wait
from headwater.errors import AgentFailed, AgentOwned, CallFailed, ConfigError, ResultTimeout
from headwater.testing import Harness, crash_at_every_point, fleet

pytestmark = pytest.mark.slow


class Chat(HostedAgent):
    async def step(self, agent):
        async with agent.change() as state:
            state.messages.extend(each.payload for each in state.inbox.take())
            until = state.data.setdefault("until", state.task and agent.now() + timedelta(hours=1))
            is_over = "bye" in state.messages or (until and agent.now() >= until)
            state.then(Done(len(state.messages)) if is_over else Wait("*", until))


@pytest.fixture
def harness():
    with Harness(Chat) as harness:
        yield harness


@pytest.fixture
def patient(monkeypatch):
    """However slow the machine is, a wait does not end before the other threads have acted."""
    monkeypatch.setattr(fleet, "_PATIENCE_S", 100.0)


REFUSED = {"derive", "predict", "predict_fleet", "reconstruct", "routes", "snapshots"}
CALLS = sorted(
    name
    for name, member in vars(AsyncClient).items()
    if callable(member) and name[0] != "_" and member.__name__ == name
)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("name", CALLS)
def test_each_call_is_served_or_says_that_it_is_not(harness, name, is_async):
    hw = harness.hw
    hw.send("a", "bye", start=Chat)
    kept = hw.checkpoint("a").checkpoint_id
    hw.restore("a", 1)
    hw.undo_restore("a")
    hw.schedule("daily", kind=Chat, cron="0 0 * * *")
    known = {"agent_id": "a", "agent_ids": ["a"], "new_id": "b", "name": "daily", "kind": Chat}
    known |= {"cron": "0 1 * * *", "labels": {"x": "y"}, "reason": "why", "checkpoint_id": kept}
    known |= {"data": hw.export_checkpoint("a", kept), "function": lambda s, e: e.apply(s)}
    known |= {"subject": "repeats", "description": "it repeats itself", "group": "g"}
    parameters = list(inspect.signature(getattr(Client, name)).parameters.values())[1:]
    required = [p for p in parameters if p.default is p.empty and "VAR" not in p.kind.name]
    arguments = {each.name: known.get(each.name, 1) for each in required}
    arguments |= {"at": {"moment": 1}}.get(name, {})  # one of its optional parameters is required

    async def call():
        result = getattr(AsyncClient(hw) if is_async else hw, name)(**arguments)
        if hasattr(result, "__anext__"):
            return await anext(result)
        if hasattr(result, "__next__"):
            return next(result)
        return await result if inspect.isawaitable(result) else result

    if name in REFUSED:
        with pytest.raises(ConfigError, match=rf"a Harness lacks {name}\(\)"):
            asyncio.run(call())
    elif name == "call":
        with pytest.raises(CallFailed, match="has finished"):
            asyncio.run(call())
    else:
        assert getattr(asyncio.run(call()), "error", None) is None


@pytest.mark.parametrize("level", ["weak", "eventual", "causal", "bounded", "strong"])
def test_a_read_at_any_level_is_current(harness, level):
    for count in (1, 2):
        harness.hw.send("a", "hi", start=Chat)
        assert harness.hw.get("a", level=level).state.messages == ["hi"] * count


def test_a_wait_moves_the_clock_no_further_than_it_needs(harness):
    began = harness.now()
    harness.hw.start("a", kind=Chat, task=True, run=False)
    with pytest.raises(ResultTimeout, match="in 60 s: it waits for any message"):
        harness.hw.result("a", timeout="1m")
    assert harness.now() - began == timedelta(minutes=1)
    assert (harness.hw.result("a"), harness.now() - began) == (0, timedelta(hours=1))
    assert harness.hw.at("a", began + timedelta(minutes=59)).version == 2


def test_a_wait_without_an_end_fails_the_test(harness):
    harness.start("a", kind=Chat)
    with pytest.raises(AssertionError, match=r"any message.*for ever"):
        asyncio.run(AsyncClient(harness.hw).result("a"))
    with pytest.raises(AssertionError, match="no further change"):
        list(harness.hw.watch("a"))


def test_a_watch_resumes_takes_steps_and_ends(harness):
    harness.send("a", "hi", start=Chat, task=True)
    assert [each.version for each in harness.hw.watch("a", after=0, timeout="2h")] == [1, 2, 3]
    states = harness.hw.watch("a")
    assert next(states).state.messages == ["hi"]
    harness.hw.delete("a")
    assert list(states) == []


def test_tasks_wait_for_one_another(harness, patient):
    async def listen(hw):
        async for each in hw.watch("a"):
            if "bye" in each.state.messages:
                break
        return sorted(each.state.messages[:-1])

    async def talk(hw):
        await asyncio.gather(*(hw.send("a", number) for number in range(20)))
        await hw.send("a", "bye")

    async def serve(hw):
        await hw.start("a", kind=Chat)
        results = (hw.result("a") for _ in range(40))
        return await asyncio.gather(listen(hw), talk(hw), *results)

    assert asyncio.run(serve(AsyncClient(harness.hw))) == [list(range(20)), None, *[21] * 40]


def test_threads_share_the_connection(harness, patient):
    def handle(number):
        with harness.hw.agent("count") as agent, agent.change() as state:
            state.step += 1
        harness.hw.send(f"chat-{number}", "bye", start=Chat)
        return harness.hw.result(f"chat-{number}")

    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(handle, range(40))) == [1] * 40
    assert harness.state("count").step == 40


def test_a_step_that_would_wait_for_another_says_so():
    class Impatient(HostedAgent):
        def step(self, agent):
            helper = threading.Thread(target=lambda: harness.hw.start("b", kind=Chat))
            helper.start()
            helper.join()
            return Done(self.hw.result("b"))

    with Harness(Impatient, Chat) as harness, pytest.raises(AssertionError, match="no step while"):
        harness.start("a", kind=Impatient)


@pytest.mark.parametrize("sleep_after", ["10m", None])
def test_only_a_sleeping_agent_is_free(sleep_after):
    with Harness(Chat, sleep_after=sleep_after) as harness:
        harness.start("a", kind=Chat)
        with pytest.raises(AgentOwned):
            harness.hw.open("a")
        harness.advance("10m")
        assert harness.status("a") == "waiting"
        assert harness.hw.locate("a").is_asleep == bool(sleep_after)


def test_a_step_beyond_its_deadline_counts_as_on_a_node():
    class Hanging(HostedAgent):
        deadline, max_attempts = timedelta(milliseconds=1), 2

        async def step(self, agent):
            await asyncio.Event().wait()

    with Harness(Hanging, retry=True) as harness:
        harness.start("a", kind=Hanging)
        with pytest.raises(AgentFailed, match="2 steps in a row failed: a step took longer"):
            harness.hw.result("a")


def test_the_services_complete_what_a_crash_interrupts():
    class Manager(HostedAgent):
        def step(self, agent):
            self.hw.send("done", "again", start=Chat, key=1)
            self.hw.cancel("waiting")
            return Done()

    def scenario(harness):
        harness.send("done", "bye", start=Chat)
        harness.start("waiting", kind=Chat)
        harness.start("manager", kind=Manager)
        assert (harness.result("done"), harness.status("waiting")) == (2, "cancelled")

    assert crash_at_every_point(scenario, Manager, Chat) > 10


def test_agents_expire_by_the_clock_and_a_message_restarts_their_time():
    with Harness(Chat, finished_keep="1d", idle_keep="2d") as harness:
        harness.start("waiting", kind=Chat)
        harness.send("done", "bye", start=Chat)
        harness.hw.fork("done", 1, "idle")
        harness.hw.shared("board").write(a=1)
        harness.advance("12h")
        harness.send("done", "late")
        for passing, left in (("23h", ["done", "idle"]), ("1h", ["idle"]), ("12h", [])):
            harness.advance(passing)
            assert harness.agents() == ["waiting", *left, "board"]


def test_shared_states_and_tokens(harness):
    harness.hw.shared("board").write(a=1)
    assert harness.hw.get("board", after=harness.hw.token).state.data == {"a": 1}
