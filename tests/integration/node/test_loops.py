"""Loops on real nodes: where they are interrupted, their deadlines, and their threads."""

import asyncio
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from uuid import uuid4

import pytest

import headwater
from headwater import AgentCancelled, Wait
from headwater.errors import SessionClosed
from headwater.fleet.commands import CommandClient
from headwater.fleet.records import AgentMode, CommandKind
from headwater.node.hosted import kinds_of
from headwater.node.monitoring.heartbeat_report import agent_record
from headwater.node.node import Node, NodeSettings
from headwater.node.steps import drivers
from tests.support.clusters import fresh_config
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka

PATIENCE = 60
both = pytest.mark.parametrize("is_async", [False, True], ids=["plain", "async"])


@pytest.fixture(scope="module")
def hw(headwater_kafka):
    config = fresh_config(headwater_kafka, profile="default", partitions=1, lease="30s")
    with headwater.connect(config) as client:
        yield client


@pytest.fixture
def name():
    return f"loop-{uuid4().hex[:8]}"


@dataclass
class Model:
    """Each call waits until the test lets it return."""

    calls: list = field(default_factory=list)
    replies: threading.Semaphore = field(default_factory=lambda: threading.Semaphore(0))
    entries: int = 0

    def __call__(self, question):
        self.calls.append(question)
        assert self.replies.acquire(timeout=PATIENCE)
        return f"note {question}"

    def await_calls(self, count):
        until(lambda: len(self.calls) >= count, f"the model has {count} calls")


@pytest.fixture
def model():
    made = Model()
    yield made
    made.replies.release(1000)


def until(condition, what):
    eventually(condition, PATIENCE, what, step_s=0.02)


def await_end(running, name):
    until(lambda: not running.host.slots[name].stepping, "the loop has ended")


@contextmanager
def node(hw, *classes, **settings):
    config = hw.config.with_(node_id=f"n-{uuid4().hex[:8]}")
    options = NodeSettings(replicas=0, leaves_agents=True, **settings)
    running = Node(config, kinds_of(classes), options)
    running.start()
    try:
        yield running
    finally:
        running.drain("the test is over")


def command(running, kind, name, arguments=None, **options):
    with closing(CommandClient(running.config, "test")) as client:
        sent = client.command(running.config.node_id, kind, [(name, "")], arguments, **options)
        return client.ask([sent], PATIENCE)


@contextmanager
def meanwhile(call):
    thread = threading.Thread(target=call)
    thread.start()
    yield
    thread.join(PATIENCE)
    assert not thread.is_alive()


def researcher(model, is_async, name, **options):
    """Streams a draft, and then stores the model's note."""

    def plain(agent, pages):
        model.entries += 1
        while agent.state.step < pages:
            note = model(agent.state.step)
            with agent.change(level="weak") as state:
                state.data["draft"] = note
            with agent.change() as state:
                state.messages.append(note)
                state.step += 1
        return agent.state.messages

    async def with_tasks(agent, pages):
        model.entries += 1
        while agent.state.step < pages:
            note = await asyncio.to_thread(model, agent.state.step)
            async with agent.change(level="weak") as state:
                state.data["draft"] = note
            async with agent.change() as state:
                state.messages.append(note)
                state.step += 1
        return agent.state.messages

    return headwater.loop(with_tasks if is_async else plain, kind=name, **options)


def notes(count):
    return [f"note {each}" for each in range(count)]


@both
def test_a_loop_is_called_once_and_each_rise_counts_as_a_step(hw, model, name, is_async):
    research = researcher(model, is_async, name)
    model.replies.release(5)
    with node(hw, research) as running:
        hw.start(name, kind=research, task=5)
        assert hw.result(name, timeout=PATIENCE) == notes(5)
        until(lambda: running.host.kinds[name].statistics.steps == 6, "its return counts too")
    assert model.entries == 1


@pytest.mark.parametrize("is_async", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize("act", ["stop", "cancel", "pause", "drain", "restart", "recovery"])
def test_a_call_in_progress_is_stored_before_the_loop_ends(hw, model, name, is_async, act):
    research = researcher(model, is_async, name)
    with node(hw, research) as running:
        hw.start(name, kind=research, task=3)
        model.await_calls(1)
        slot = running.host.slots[name]
        run = slot.run
        acts = {
            "stop": lambda: hw.stop(name),
            "cancel": lambda: hw.cancel(name),
            "pause": lambda: command(running, CommandKind.PAUSE, name),
            "drain": lambda: running.drain("a deploy"),
            "restart": lambda: command(running, CommandKind.RESTART, name),
            "recovery": lambda: command(running, CommandKind.RESTART, name, failure_id="f"),
        }
        with meanwhile(acts[act]):
            until(lambda: slot.awaits_step_end(run.session), "the node asks the loop to end")
            time.sleep(0.3)  # the call outlasts a node that does not wait
            model.replies.release()
        until(lambda: hw.get(name).state.step == 1, "the note is stored")
        if act in ("restart", "recovery"):
            model.await_calls(2)
            assert (model.calls, model.entries) == ([0, 1], 2)
        else:
            until(lambda: not slot.stepping, "the loop has ended")
            assert (model.calls, slot.restarts) == ([0], 0)
        model.replies.release(2)
        if act == "pause":
            command(running, CommandKind.RESUME, name)
    if act == "cancel":
        with pytest.raises(AgentCancelled):
            hw.result(name, timeout=PATIENCE)
        return
    with node(hw, research):
        hw.start(name, kind=research)
        assert hw.result(name, timeout=PATIENCE) == notes(3)
    assert model.calls == [0, 1, 2]


def test_a_call_that_outlasts_the_grace_time_is_abandoned_and_its_thread_ends(
    hw, model, name, caplog
):
    ended = threading.Event()

    @headwater.loop(kind=name)
    def stubborn(agent):
        try:
            while True:
                with suppress(Exception):
                    note = model(0)
                    with agent.change() as state:
                        state.messages.append(note)
        finally:
            ended.set()

    with node(hw, stubborn) as running:
        running.host.loop_grace_s = 0.2
        hw.start(name, kind=stubborn)
        model.await_calls(1)
        hw.stop(name)
        assert hw.status(name) == "stopped" and "raise the node's --grace" in caplog.text
        model.replies.release(10)
        assert ended.wait(PATIENCE)
    assert (hw.get(name).state.messages, model.calls) == ([], [0])


@pytest.mark.parametrize(("act", "emails"), [("cancel", []), ("stop", ["note 0"])])
def test_only_a_cancellation_bars_the_effects_before_the_next_change(hw, model, name, act, emails):
    sent = []

    @headwater.loop(kind=name)
    def mailer(agent):
        note = model(0)
        with agent.effect("email", key="email") as effect:
            effect.run(lambda: sent.append(note))
        with agent.change() as state:
            state.step += 1

    with node(hw, mailer, grace_s=PATIENCE) as running:
        hw.start(name, kind=mailer)
        model.await_calls(1)
        with meanwhile(lambda: getattr(hw, act)(name)):
            until(lambda: running.host.slots[name].held, "the node has the command")
            model.replies.release()
    assert (sent, hw.status(name)) == (emails, "cancelled" if act == "cancel" else "stopped")


def test_an_interrupted_loop_changes_nothing_more_whatever_it_catches(hw, model, name):
    @headwater.loop(kind=name)
    def careless(agent):
        try:
            while agent.state.step < 2:
                model(agent.state.step)
                with agent.change() as state:
                    state.step += 1
        except BaseException:  # noqa: BLE001
            with suppress(BaseException), agent.change() as state:
                state.status = "given up"
            with suppress(BaseException), agent.effect("undo", idempotent=True) as effect:
                effect.run(model.calls.append, "undo")
            return "half done"
        return "done"

    with node(hw, careless) as running:
        hw.start(name, kind=careless)
        model.await_calls(1)
        command(running, CommandKind.PAUSE, name)
        model.replies.release(2)
        await_end(running, name)
        assert hw.status(name) == "paused"
        command(running, CommandKind.RESUME, name)
        assert hw.result(name, timeout=PATIENCE) == "done"
    assert model.calls == [0, 1] and hw.get(name).state.status != "given up"


@pytest.mark.parametrize("key", [None, "the-call"])
def test_an_effect_is_not_interrupted_and_keeps_its_result(hw, model, name, key):
    def ask(agent):
        note = model(0)
        with agent.change() as state:
            state.data["inside"] = True
        return note

    @headwater.loop(kind=name)
    def paying(agent):
        model.entries += 1
        with agent.effect("ask", key=key) as effect:
            note = effect.run(lambda: ask(headwater.current_agent()))
        with agent.change() as state:
            state.data["note"] = note
        with agent.change() as state:
            state.step += 1
        return note

    with node(hw, paying) as running:
        hw.start(name, kind=paying)
        model.await_calls(1)
        command(running, CommandKind.PAUSE, name)
        model.replies.release()
        await_end(running, name)
        state = hw.get(name).state
        assert (state.data, state.step) == ({"inside": True, "note": "note 0"}, 0)
        command(running, CommandKind.RESUME, name)
        assert hw.result(name, timeout=PATIENCE) == "note 0"
        assert running.host.kinds[name].statistics.errors == 0
    assert (model.calls, model.entries) == ([0], 2)


@pytest.mark.parametrize("way", ["replace", "transaction", "task"])
@pytest.mark.long
def test_a_pause_ends_a_loop_however_it_changes_its_state(hw, name, way):
    async def advance(agent, client):
        if way == "replace":
            state = agent.copy()
            state.step += 1
            await agent.replace(state)
        elif way == "transaction":
            async with client.transaction() as tx:
                (await tx.change(agent)).step += 1
        else:
            async with agent.change() as state:
                state.step += 1

    @headwater.loop(kind=name)
    async def endless(agent, _, client):
        while True:
            work = advance(agent, client)
            await (asyncio.create_task(work) if way == "task" else work)

    with node(hw, endless) as running:
        running.host.loop_grace_s = 0.2 if way == "task" else 2 * PATIENCE
        hw.start(name, kind=endless)
        until(lambda: running.host.kinds[name].statistics.steps > 2, "steps are counted")
        command(running, CommandKind.PAUSE, name)
        await_end(running, name)
        assert running.host.slots[name].restarts == 0
        hw.cancel(name)


@both
def test_a_wait_for_a_message_suspends_the_deadline_and_ends_at_once(hw, name, is_async):
    entries = []

    def plain(agent):
        entries.append(1)
        agent.wait_for_message("go")
        return "went"

    async def with_tasks(agent):
        entries.append(1)
        await agent.wait_for_message("go")
        return "went"

    waiting = headwater.loop(with_tasks if is_async else plain, kind=name, deadline="1s")
    with node(hw, waiting, grace_s=2 * PATIENCE) as running:
        hw.start(name, kind=waiting)
        until(lambda: entries, "the loop runs")
        slot = running.host.slots[name]
        time.sleep(1.5)
        record = agent_record(slot)
        assert (slot.mode, record["step_started_at"]) == (AgentMode.WAITING, 0)
        assert "cause" not in record and (slot.restarts, len(entries)) == (0, 1)
        command(running, CommandKind.PAUSE, name)
        until(lambda: not slot.stepping, "the pause has ended the wait")
        command(running, CommandKind.RESUME, name)
        until(lambda: slot.is_idle, "it waits again")
        run = slot.run
    assert not run.interrupted
    with node(hw, waiting):
        hw.send(name, None, topic="go")
        assert hw.result(name, timeout=PATIENCE) == "went"


@pytest.mark.long
def test_the_deadline_counts_from_the_last_change(hw, model, name):
    @headwater.loop(kind=name, deadline="2s")
    def slow(agent):
        model.entries += 1
        while agent.state.step < 15:
            time.sleep(0.2)
            with agent.change() as state:
                state.step += 1
        if model.entries == 1:
            model("hangs")
        return agent.state.step

    with node(hw, slow) as running:
        hw.start(name, kind=slow)
        assert hw.result(name, timeout=PATIENCE) == 15
        assert running.host.kinds[name].statistics.timeouts == 1
    assert (model.calls, model.entries) == (["hangs"], 2)


def test_a_routine_check_does_not_interrupt_a_loop(hw, model, name):
    research = researcher(model, False, name)
    with node(hw, research) as running:
        hw.start(name, kind=research, task=2)
        model.await_calls(1)
        reply = command(running, CommandKind.VERIFY, name, {"spares_turns": True})
        assert "its loop is running" in reply.errors[name]
        model.replies.release(2)
        assert hw.result(name, timeout=PATIENCE) == notes(2)
    assert model.entries == 1


@both
@pytest.mark.long
def test_a_throttled_loop_is_delayed_but_not_interrupted(hw, model, name, is_async):
    research = researcher(model, is_async, name)
    with node(hw, research) as running:
        hw.start(name, kind=research, task=3)
        model.await_calls(1)
        command(running, CommandKind.THROTTLE, name, {"rate": 0.001})
        model.replies.release(3)
        until(lambda: running.host.slots[name].is_idle, "it is delayed")
        assert model.calls == [0]
        command(running, CommandKind.THROTTLE, name, {"rate": 0})
        assert hw.result(name, timeout=PATIENCE) == notes(3)
    assert model.entries == 1


def test_plain_loops_beyond_the_limit_stay_pending(hw, model, name, monkeypatch):
    monkeypatch.setattr(drivers, "MOST_LOOPS", 4)

    @headwater.loop(kind=name)
    def approved(agent, needs_approval):
        if needs_approval and not agent.state.inbox.peek():
            return Wait()
        return model(agent.agent_id)

    def statuses():
        return Counter(str(hw.status(each)) for each in names)

    names = [f"{name}-{number}" for number in range(9)]
    with node(hw, approved, threads=2):
        for each in names[:3]:  # these hold no thread
            hw.start(each, kind=approved, task=True)
        until(lambda: all(hw.status(each) == "waiting" for each in names[:3]), "they wait")
        for each in names[3:]:
            hw.start(each, kind=approved, task=False)
        model.await_calls(4)
        until(lambda: statuses() == {"waiting": 3, "running": 4, "pending": 2}, "two are left")
        for each in names[:3]:
            hw.send(each, "approved")
        until(lambda: statuses() == {"running": 4, "pending": 5}, "the woken ones are pending")
        assert len(model.calls) == 4
        model.replies.release(9)
        assert [hw.result(each, timeout=PATIENCE) for each in names] == [f"note {n}" for n in names]
    assert sorted(model.calls) == names


@pytest.mark.parametrize("way", ["change_in_block", "weak", "effects_only"])
@pytest.mark.long
def test_a_pause_ends_a_loop_without_the_usual_stop_point(hw, name, way):
    calls = []

    def pay(number):
        calls.append(number)
        time.sleep(0.1)

    @headwater.loop(kind=name)
    def paying(agent):
        for number in range(agent.state.step, 500):
            if way == "weak":
                pay(number)
                with agent.change(level="weak") as state:
                    state.step += 1
                agent.flush()
                continue
            with agent.effect("pay", key=f"pay-{number}") as effect:
                effect.run(pay, number)
                if way == "change_in_block":
                    with agent.change() as state:
                        state.step += 1

    with node(hw, paying, grace_s=0.5) as running:
        running.host.loop_grace_s = 0.5
        hw.start(name, kind=paying)
        until(lambda: len(calls) > 2, "it pays")
        command(running, CommandKind.PAUSE, name)
        await_end(running, name)
        assert running.host.slots[name].restarts == 0 and len(calls) < 500
        hw.cancel(name)


def test_a_change_in_the_block_of_a_finished_effect_is_a_stop_point(hw, name):
    calls = []

    def pay(number):
        calls.append(number)
        time.sleep(0.5)

    @headwater.loop(kind=name)
    def paying(agent):
        while (number := agent.state.step) < 100:
            with agent.effect("pay", key=f"pay-{number}") as effect:
                effect.run(pay, number)
                with agent.change() as state:
                    state.step += 1

    with node(hw, paying, grace_s=30) as running:
        hw.start(name, kind=paying)
        until(lambda: calls, "it pays")
        run = running.host.slots[name].run
    assert not run.interrupted and hw.get(name).state.step == len(calls) < 20


@pytest.mark.long
def test_a_pause_keeps_a_call_that_streams_with_stored_changes(hw, name):
    calls = []

    def ask():
        calls.append(1)
        for token in range(20):
            time.sleep(0.1)
            with headwater.current_agent().change() as state:
                state.data["draft"] = token
        return "note"

    @headwater.loop(kind=name)
    def streaming(agent):
        if not agent.state.step:
            with agent.effect("ask", idempotent=True) as effect:
                note = effect.run(ask)
            with agent.change() as state:
                state.data["note"] = note
                state.step += 1

    with node(hw, streaming) as running:
        running.host.loop_grace_s = 0.5
        hw.start(name, kind=streaming)
        until(lambda: calls, "it asks")
        command(running, CommandKind.PAUSE, name)
        await_end(running, name)
        command(running, CommandKind.RESUME, name)
        hw.result(name, timeout=PATIENCE)
    assert len(calls) == 1


@pytest.mark.long
def test_a_pause_keeps_a_weak_stream_that_is_longer_than_the_deadline(hw, name):
    calls = []

    @headwater.loop(kind=name, deadline="2s")
    def streaming(agent):
        if not agent.state.step:
            calls.append(1)
            for token in range(35):
                time.sleep(0.1)
                with agent.change(level="weak") as state:
                    state.data["draft"] = token
            with agent.change() as state:
                state.step += 1

    with node(hw, streaming) as running:
        hw.start(name, kind=streaming)
        until(lambda: calls, "it asks")
        command(running, CommandKind.PAUSE, name)
        await_end(running, name)
        command(running, CommandKind.RESUME, name)
        hw.result(name, timeout=PATIENCE)
        assert (len(calls), running.host.kinds[name].statistics.timeouts) == (1, 0)


def test_effects_are_decided_again_after_an_interruption(hw, model, name):
    decided = []

    def pay():
        if not decided:
            model(0)
            raise TimeoutError

    def decide(agent, effects):
        decided.append(1)
        for effect in effects:
            agent.effect.withdraw(effect.key)

    @headwater.loop(kind=name, decide_effects=decide)
    def paying(agent):
        try:
            with agent.effect("pay", key="pay") as effect:
                effect.run(pay)
        except TimeoutError:
            with agent.change() as state:
                state.data["last_error"] = "timeout"
            raise
        return "paid"

    with node(hw, paying) as running:
        hw.start(name, kind=paying)
        model.await_calls(1)
        command(running, CommandKind.PAUSE, name)
        model.replies.release()
        await_end(running, name)
        command(running, CommandKind.RESUME, name)
        until(lambda: str(hw.status(name)) in ("done", "stopped"), "it ends")
        assert (str(hw.status(name)), decided) == ("done", [1])


@pytest.mark.long
def test_the_deadline_ends_a_loop_that_only_retries_a_failing_effect(hw, name):
    calls = []

    def ask():
        calls.append(1)
        raise ConnectionError

    @headwater.loop(kind=name, deadline="1s")
    def retrying(agent):
        while True:
            with suppress(ConnectionError), agent.effect("ask", idempotent=True) as effect:
                return effect.run(ask)
            time.sleep(0.2)

    with node(hw, retrying, grace_s=0.1) as running:
        running.host.loop_grace_s = 0.1
        hw.start(name, kind=retrying)
        until(lambda: running.host.kinds[name].statistics.timeouts, "it times out")
        hw.cancel(name)
    assert len(calls) > 1


@pytest.mark.parametrize("act", ["drain", "pause"])
@pytest.mark.long
def test_tasks_begin_no_call_after_their_own_stop_points(hw, name, act):
    calls = []

    @headwater.loop(kind=name)
    async def fanning(agent):
        left = [n for n in range(12) if n not in agent.state.messages]

        async def work():
            while left:
                calls.append(number := left.pop())
                await asyncio.sleep(0.3 + number / 300)
                async with agent.change() as state:
                    state.messages.append(number)
                    state.step += 1

        async with asyncio.TaskGroup() as group:
            for _ in range(3):
                group.create_task(work())

    with node(hw, fanning, grace_s=2.0) as running:
        running.host.loop_grace_s = 2.0
        hw.start(name, kind=fanning)
        until(lambda: calls, "it asks")
        if act == "pause":
            command(running, CommandKind.PAUSE, name)
            await_end(running, name)
            command(running, CommandKind.RESUME, name)
            hw.result(name, timeout=PATIENCE)
    with node(hw, fanning):
        hw.result(name, timeout=PATIENCE)
    assert sorted(calls) == list(range(12))


@pytest.mark.long
def test_a_throttled_loop_that_is_abandoned_makes_no_call(hw, model, name):
    ended = threading.Event()

    @headwater.loop(kind=name)
    def slow(agent):
        try:
            while True:
                model(0)
                with agent.change() as state:
                    state.step += 1
        finally:
            ended.set()

    with node(hw, slow, grace_s=0.1) as running:
        hw.start(name, kind=slow)
        model.await_calls(1)
        command(running, CommandKind.THROTTLE, name, {"rate": 0.001})
        model.replies.release()
        slot = running.host.slots[name]
        until(lambda: slot.is_idle, "it is delayed")
        running.host.abandon(slot, SessionClosed("as when the lease expires"))
        assert ended.wait(PATIENCE)
    assert len(model.calls) == 1


@pytest.mark.long
def test_a_recorded_failure_survives_a_pause(hw, model, name):
    def refuse():
        model(0)
        raise ValueError("sold out")

    @headwater.loop(kind=name)
    def booking(agent):
        try:
            with agent.effect("book", key="book", idempotent=True) as effect:
                return effect.run(refuse)
        except ValueError:
            with agent.effect("refund", key="refund") as effect:
                effect.run(str)
            with agent.change() as state:
                state.data["refunded"] = True
            return "refunded"

    with node(hw, booking) as running:
        hw.start(name, kind=booking)
        model.await_calls(1)
        command(running, CommandKind.PAUSE, name)
        model.replies.release(2)
        await_end(running, name)
        command(running, CommandKind.RESUME, name)
        assert hw.result(name, timeout=PATIENCE) == "refunded"
    assert model.calls == [0]


def test_a_wait_ends_once_the_effect_of_another_task_has(hw, model, name):
    @headwater.loop(kind=name)
    async def waiting(agent):
        async def notify():
            async with agent.effect("notify", key="notify") as effect:
                await effect.run(asyncio.to_thread, model, 0)

        async with asyncio.TaskGroup() as group:
            group.create_task(notify())
            await agent.wait_for_message("approval")

    with node(hw, waiting) as running:
        hw.start(name, kind=waiting)
        model.await_calls(1)
        command(running, CommandKind.PAUSE, name)
        model.replies.release()
        await_end(running, name)
        with hw.agent(name, claim="steal") as agent:
            assert agent.effect.find("notify").result == "note 0"
        hw.cancel(name)


@pytest.mark.long
def test_a_pool_of_threads_with_effects_repeats_no_call_after_a_pause(hw, model, name):
    @headwater.loop(kind=name)
    def fanning(agent):
        def ask(number):
            with agent.effect("ask", key=f"ask-{number}") as effect:
                return effect.run(model, number)

        left = [n for n in range(20) if f"note {n}" not in agent.state.messages]
        with ThreadPoolExecutor(2) as pool:
            for done in as_completed([pool.submit(ask, n) for n in left]):
                with agent.change() as state:
                    state.messages.append(done.result())

    with node(hw, fanning) as running:
        hw.start(name, kind=fanning)
        model.await_calls(2)
        command(running, CommandKind.PAUSE, name)
        slot = running.host.slots[name]
        eventually(
            lambda: model.replies.release() or not slot.stepping, PATIENCE, "it ends", step_s=0.2
        )
        assert len(model.calls) < 20
        model.replies.release(20)
        command(running, CommandKind.RESUME, name)
        hw.result(name, timeout=PATIENCE)
    assert sorted(model.calls) == list(range(20))
