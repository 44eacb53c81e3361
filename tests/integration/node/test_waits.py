"""Every wait of a step gives its thread away and ends with the step; and all waits for an agent
agree on how it has ended.
"""

import asyncio
import secrets
import threading
from collections import defaultdict
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

import headwater
from headwater import AsyncClient, Done, HostedAgent, Wait
from headwater.client.watches import Watch
from headwater.concurrency.staged import alone
from headwater.fleet.records import RouteStatus
from headwater.fleet.routes.derivation import route_without_node
from headwater.lifecycle.messages import calls
from headwater.lifecycle.queries.results import ResultWatch
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.node.steps import drivers
from headwater.node.steps.watchdog import awaited_by
from headwater.producer.messages.inbox_writer import InboxWriter
from headwater.producer.ownership.claim import Takeover
from tests.support.clusters import fresh_config
from tests.support.processes import eventually

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(300)]

PATIENCE_S = 60
TAKEN = headwater.Limit("taken", concurrency=1)


def enter(block):
    with block:
        pass


WAITS = {
    "call": lambda hw, agent: hw.call("silent", 1, topic="unread"),
    "call with a timeout": lambda hw, agent: hw.call("silent", 1, topic="unread", timeout=600),
    "result": lambda hw, agent: hw.result("silent"),
    "watch": lambda hw, agent: list(hw.watch("silent")),
    "message": lambda hw, agent: agent.wait_for_message("never"),
    "permit": lambda hw, agent: enter(TAKEN),
    "claim": lambda hw, agent: hw.open("owned", timeout=600),
}
errors = defaultdict(list)


class Waiter(HostedAgent):
    def step(self, agent):
        try:
            WAITS[agent.state.task](self.hw, agent)
        except BaseException as error:
            errors[agent.agent_id].append(error)
            raise


class AsyncWaiter(Waiter):
    """Cancelling its task does not stop the thread that waits."""

    async def step(self, agent):
        await asyncio.to_thread(Waiter.step, self, headwater.current_agent())


class Gatherer(HostedAgent):
    """Waits in its own task, and in one that it does not await."""

    async def step(self, agent):
        async def wait():
            try:
                await AsyncClient(self.hw).result("silent")
            except BaseException as error:
                errors[agent.agent_id].append(type(error))
                raise

        self.background = asyncio.create_task(wait())
        self.background.add_done_callback(asyncio.Task.exception)
        await wait()


class FanIn(HostedAgent):
    async def step(self, agent):
        await asyncio.gather(*map(AsyncClient(self.hw).result, agent.state.task))


class Blocker(HostedAgent):
    async def step(self, agent):
        return Done(len(list(self.hw.watch("silent", timeout=0.05))))


class Quick(HostedAgent):
    def step(self, agent):
        return Done("ran")


class Silent(HostedAgent):
    max_attempts = 1

    def step(self, agent):
        with agent.change() as state:
            for message in state.inbox.take("end"):
                state.data["end"] = message.payload
        if (end := agent.state.data.get("end")) == "raise":
            raise ValueError("no quota")
        return {"done": Done(7), "fail": headwater.Failed("no stock"), None: Wait("end")}[end]


class Ring(HostedAgent):
    """Waits for the agent in its task, before it would answer."""

    def step(self, agent):
        how, other = agent.state.task
        if not agent.state.inbox.peek("go"):
            return Wait("go")
        try:
            self.hw.result(other) if how == "result" else self.hw.call(other, 1, topic="ask")
        except headwater.HeadwaterError as error:
            return Done(repr(error))
        return Done("")


class AsyncRing(HostedAgent):
    async def step(self, agent):
        if not agent.state.inbox.peek("go"):
            return Wait("go")
        await AsyncClient(self.hw).call(agent.state.task, 1, topic="ask", key="k")
        return Done()


class SelfOpener(HostedAgent):
    max_attempts = 1

    def step(self, agent):
        self.hw.open(agent.agent_id, timeout=600)


class AsyncSelfOpener(SelfOpener):
    async def step(self, agent):
        await AsyncClient(self.hw).open(agent.agent_id, timeout=600)


class Single(AsyncRing):
    max_running = 1


ACTS = {
    "send": lambda hw, name: hw.send("silent", "late", topic=name),
    "async send": lambda hw, name: asyncio.run(AsyncClient(hw).send("silent", "late", topic=name)),
    "call": lambda hw, name: hw.call("silent", "late", topic=name),
    "start": lambda hw, name: hw.start(f"{name}/late", kind=Quick),
    "agent": lambda hw, name: enter(hw.agent(f"{name}/state")),
    "transaction": lambda hw, name: hw.transaction(),
    "shared": lambda hw, name: hw.shared(f"{name}/shared"),
    "set_labels": lambda hw, name: hw.set_labels(name, {"late": "yes"}),
    "delete": lambda hw, name: hw.delete(name),
}
refused_acts = {}


class Straggler(HostedAgent):
    """Is abandoned within an effect, and then continues."""

    def step(self, agent):
        name, refused = agent.agent_id, []

        def call():
            with suppress(headwater.SessionClosed):
                self.hw.result("silent")
            self.hw.send("silent", "in an effect", topic=name)

        with suppress(headwater.SessionClosed), agent.effect("tell", idempotent=True) as effect:
            effect.run(call)
        for act_name, act in ACTS.items():
            try:
                act(self.hw, name)
            except headwater.SessionClosed:
                refused.append(act_name)
        refused_acts[name] = refused


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return fresh_config(headwater_kafka, partitions=1, lease="30s")


@pytest.fixture(scope="module")
def node(config):
    classes = Waiter, AsyncWaiter, Gatherer, FanIn, Blocker, Quick, Silent, Ring, AsyncRing, Single
    classes += SelfOpener, AsyncSelfOpener, Straggler
    kinds = {cls.__name__: kind_of(cls) for cls in classes}
    with closing(Node(config.with_(node_id="n"), kinds, NodeSettings(threads=1))) as made:
        made.start()
        yield made


@pytest.fixture(scope="module")
def hw(config, node):
    with headwater.connect(config) as client, client.agent("owned"), TAKEN.using(client):
        client.start("silent", kind=Silent)
        yield client


def started(hw, kind, task=None):
    hw.start(name := f"{kind.__name__}-{secrets.token_hex(4)}", kind=kind, task=task)
    return name


def await_wait(node, name):
    def waits():
        run = (slot := node.host.slots.get(name)) and slot.run
        return run and run.waits and run.waits.open

    eventually(waits, PATIENCE_S, f"{name} waits")


def time_out(node, name):
    """The error of a step whose deadline passes now."""
    slot = node.host.slots[name]
    eventually(lambda: awaited_by(node.host, slot), PATIENCE_S, f"{name} waits")
    slot.extend_deadline(-600)
    eventually(lambda: slot.last_error, PATIENCE_S, "the step times out")
    return slot.last_error


@pytest.mark.parametrize("kind", [Waiter, pytest.param(AsyncWaiter, marks=pytest.mark.long)])
@pytest.mark.parametrize("wait", WAITS)
def test_a_wait_gives_its_thread_away_and_ends_with_its_step(hw, node, wait, kind):
    name = started(hw, kind, wait)
    await_wait(node, name)
    assert hw.result(started(hw, Quick), timeout=PATIENCE_S) == "ran"  # on the only thread
    assert not errors[name]
    node.host.abandon(node.host.slots[name], headwater.SessionClosed("abandoned"))
    eventually(lambda: errors[name], PATIENCE_S, "the abandoned wait ends")
    await_wait(node, name)
    hw.cancel(name)
    eventually(lambda: len(errors[name]) == 2, PATIENCE_S, "the cancelled wait ends")
    assert all(isinstance(each, headwater.SessionClosed) for each in errors[name])
    eventually(lambda: not node.host.thread_steps.stuck, PATIENCE_S, "its threads end")


def test_an_async_step_is_cancelled_and_the_waits_of_its_other_tasks_end(hw, node):
    name = started(hw, Gatherer)
    await_wait(node, name)
    eventually(lambda: len(node.host.slots[name].run.waits.open) == 2, PATIENCE_S, "both wait")
    hw.cancel(name)
    eventually(lambda: len(errors[name]) == 2, PATIENCE_S, "both waits end")
    assert set(errors[name]) == {asyncio.CancelledError, headwater.SessionClosed}


def test_a_wait_that_blocks_the_event_loop_gets_a_warning(hw, caplog):
    assert hw.result(started(hw, Blocker), timeout=PATIENCE_S) == 1
    assert "event loop of its node while it waits for the next version of agent" in caplog.text


def test_a_send_to_a_full_inbox_does_not_wait(hw, config):
    name = started(hw, Silent)
    with headwater.connect(config.with_(max_inbox_messages=1)) as sender:
        sender.send(name, 1)
        for send in (sender.send, sender.call):
            with pytest.raises(headwater.InboxFull):
                send(name, 2)


def test_the_most_waiting_steps_leave_threads_to_other_kinds(hw, node, monkeypatch):
    monkeypatch.setattr(drivers, "_MOST_WAITING", 2)
    names = [started(hw, Waiter, "message") for _ in range(4)]

    def stepping():
        return [name for name in names if (slot := node.host.slots.get(name)) and slot.stepping]

    eventually(lambda: len(stepping()) == 2, PATIENCE_S, "two steps wait")
    assert hw.result(started(hw, Quick), timeout=PATIENCE_S) == "ran"
    assert len(stepping()) == 2
    hw.cancel(*names)


@pytest.mark.parametrize("ways", [["result"], ["call", "call"], ["call", "result", "call"]])
def test_a_cycle_of_plain_steps_fails_at_once_and_names_its_agents(hw, ways):
    names = [f"ring-{secrets.token_hex(4)}" for _ in ways]
    for name, how, other in zip(names, ways, [*names[1:], names[0]], strict=True):
        hw.start(name, kind=Ring, task=[how, other])
    for name in names:
        hw.send(name, None, topic="go")
    results = [hw.result(name, timeout=PATIENCE_S) for name in names]
    (error,) = [each for each in results if "ConfigError" in each]
    assert "wait for each other" in error and all(name in error for name in names)


@pytest.mark.parametrize("kind", [SelfOpener, AsyncSelfOpener])
def test_a_step_that_opens_its_own_agent_fails_at_once(hw, kind):
    with pytest.raises(headwater.AgentFailed, match=r"AgentOwned: .*its own step"):
        hw.result(started(hw, kind), timeout=PATIENCE_S)


def test_any_other_cycle_is_named_by_the_errors_of_its_deadlines(hw, node):
    for name, other in ("ab", "ba"):
        hw.start(name, kind=AsyncRing, task=other)
    for name in "ab":
        hw.send(name, None, topic="go")
    assert time_out(node, "a").endswith("waiting for the reply of agent 'b'")
    assert time_out(node, "b").endswith("waiting for the reply of agent 'a'")
    hw.cancel("a", "b")


@pytest.mark.parametrize(
    ("wait", "owner", "method"),
    [
        ("call", InboxWriter, "_is_admitted"),
        ("result", ResultWatch, "_look"),
        ("watch", Watch, "_left_s"),
        ("claim", Takeover, "_free"),
    ],
)
def test_a_deadline_names_a_wait_between_its_rounds(hw, node, monkeypatch, wait, owner, method):
    asks, answers, real = threading.Event(), threading.Event(), getattr(owner, method)

    def hang(*args):
        if wait != "claim" or headwater.current_agent():  # the node claims, too
            asks.set()
            answers.wait(PATIENCE_S)
        return real(*args)

    monkeypatch.setattr(owner, method, hang)
    name, other = started(hw, Waiter, wait), "owned" if wait == "claim" else "silent"
    try:
        assert asks.wait(PATIENCE_S)
        assert awaited_by(node.host, node.host.slots[name]).endswith(f"of agent {other!r}")
    finally:
        answers.set()
        hw.cancel(name)


def test_a_deadline_names_several_waits(hw, node):
    others = sorted(started(hw, Silent) for _ in range(5))
    name = started(hw, FanIn, others)
    await_wait(node, name)
    eventually(lambda: len(node.host.slots[name].run.waits.open) == 5, PATIENCE_S, "all wait")
    error = time_out(node, name)
    assert all(each in error for each in others[:3]) and error.endswith(", and 2 more")
    hw.cancel(name)


def test_a_caller_that_keeps_the_place_of_its_callee_is_told_so(hw, node):
    hw.start("callee", kind=Single)
    hw.start("caller", kind=Single, task="callee")
    eventually(lambda: hw.status("callee") == "waiting", PATIENCE_S, "the callee has had a step")
    hw.send("caller", None, topic="go")
    await_wait(node, "caller")
    hw.wake("callee")
    slot = node.host.slots["caller"]
    eventually(lambda: "max_running" in awaited_by(node.host, slot), PATIENCE_S, "it is queued")
    assert "agent 'callee', which needs one of the places" in time_out(node, "caller")
    hw.cancel("caller", "callee")


def blocking(hw, method, *args, **options):
    found = getattr(hw, method)(*args, **options)
    return list(found) if method == "watch" else found


def awaiting(hw, method, *args, **options):
    async def wait():
        found = getattr(AsyncClient(hw), method)(*args, **options)
        return [each async for each in found] if method == "watch" else await found

    return asyncio.run(wait())


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("owner", "method", "error"),
    [
        (calls.ReplyReader, "recover", headwater.Unavailable),
        (InboxWriter, "_is_admitted", headwater.InDoubt),
    ],
)
def test_the_timeout_of_a_call_covers_requests_that_hang(
    hw, monkeypatch, is_async, owner, method, error
):
    """Neither error is a ResultTimeout, which says that the message is stored."""
    name, answers, real = started(hw, Silent), threading.Event(), getattr(owner, method)
    monkeypatch.setattr(owner, method, lambda *args: answers.wait(PATIENCE_S) and real(*args))
    timeout_s = 0.5 if owner is calls.ReplyReader else 5

    async def call():
        try:
            if is_async:
                await AsyncClient(hw).call(name, 1, timeout=timeout_s)
            else:
                await asyncio.to_thread(hw.call, name, 1, timeout=timeout_s)
        finally:
            answers.set()

    with pytest.raises(error, match="in time"):
        asyncio.run(call())


@pytest.mark.parametrize("is_async", [False, True])
def test_a_call_that_times_out_behind_others_is_never_sent(hw, monkeypatch, is_async):
    name, batcher, queued = started(hw, Silent), hw._context.batcher, []

    def queue(call):
        queued.append(call)
        return Future()

    with monkeypatch.context() as patch, pytest.raises(headwater.Unavailable, match="nothing"):
        patch.setattr(batcher, "submit", queue)
        (awaiting if is_async else blocking)(hw, "call", name, 1, timeout=0.5)
    for call in queued:
        alone(call)
    assert not hw.inbox(name)


def quarantine(hw, name):
    hw.stop(name)
    hw._directory.set_status(name, "Silent", RouteStatus.QUARANTINED, 9, "it crashed nodes")


def delete(hw, name):
    hw.stop(name)
    hw.delete(name)


def ends(how):
    return lambda hw, name: hw.send(name, how, topic="end")


ENDINGS = {
    "done": (ends("done"), None),
    "failed": (ends("fail"), headwater.AgentFailed),
    "paused": (ends("raise"), headwater.AgentFailed),
    "cancelled": (lambda hw, name: hw.cancel(name), headwater.AgentCancelled),
    "quarantined": (quarantine, headwater.AgentFailed),
    "deleted": (delete, headwater.AgentNotFound),
}


@pytest.mark.parametrize("status", ENDINGS)
def test_result_call_and_watch_agree_on_how_an_agent_has_ended(hw, status):
    (end, error), name = ENDINGS[status], started(hw, Silent)
    with ThreadPoolExecutor(6) as pool:
        waits = [
            [
                pool.submit(style, hw, "watch", name, until_finished=True, timeout=PATIENCE_S),
                pool.submit(style, hw, "result", name, timeout=PATIENCE_S),
                pool.submit(style, hw, "call", name, 1, topic="unread", timeout=PATIENCE_S),
            ]
            for style in (blocking, awaiting)
        ]
        eventually(lambda: len(hw.inbox(name)) == 2, PATIENCE_S, "the calls wait")
        end(hw, name)
    for watch, result, call in waits:
        outcome = watch.result()[-1].outcome
        assert outcome.status == status
        if error is None:
            assert result.result() == outcome.value == 7
            assert isinstance(call.exception(), headwater.CallFailed)
        else:
            assert type(result.exception()) is type(call.exception()) is error
            assert status in ("deleted", "cancelled") or outcome.error in str(result.exception())
            assert status == "deleted" or str(call.exception()) == str(result.exception())


def test_they_also_end_if_only_a_route_says_so_as_in_format_3(hw):
    with hw.agent("old") as agent, agent.change() as state:
        state.step = 1
    route = route_without_node("old", "Old", RouteStatus.QUARANTINED, agent.epoch, "it crashed")
    hw._directory.derive({"old": route})
    versions = blocking(hw, "watch", "old", until_finished=True, timeout=PATIENCE_S)
    assert versions[-1].outcome.status == "quarantined"
    for method, args in (("result", ()), ("call", (1,))):
        with pytest.raises(headwater.AgentFailed, match="it crashed"):
            blocking(hw, method, "old", *args, timeout=PATIENCE_S)


def test_an_abandoned_step_changes_no_other_agent_except_in_a_begun_effect(hw, node):
    name = started(hw, Straggler)
    await_wait(node, name)
    hw.cancel(name)
    eventually(lambda: name in refused_acts, PATIENCE_S, "the abandoned step ends")
    assert refused_acts[name] == list(ACTS)
    assert [each.payload for each in hw.inbox("silent") if each.topic == name] == ["in an effect"]
