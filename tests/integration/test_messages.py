"""Messages against a real broker: each acknowledged one is taken once, whatever happens between."""

import asyncio
import json
import os
import secrets
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from uuid import UUID

import pytest
from click.testing import CliRunner

import headwater
from headwater.cli import cli
from headwater.log.messages.inboxes import inbox_id
from tests.support import typed_values
from tests.support.at_once import at_once
from tests.support.clusters import fresh_config
from tests.support.damage import delete_events, spoil_snapshots
from tests.support.fleet import await_compacted
from tests.support.processes import environment, eventually
from tests.support.restoring import once, restored
from tests.support.stage import compacting

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(180)]


def create(hw, name):
    with hw.agent(name, claim=None) as agent, agent.change() as state:
        state.status = "open"
    return name


@pytest.fixture
def name(hw):
    return create(hw, f"chat-{secrets.token_hex(4)}")


def payloads(messages):
    return [each.payload for each in messages]


def take(agent, *topics, **options):
    with agent.change() as state:
        taken = payloads(state.inbox.take(*topics, **options))
        state.messages.extend(taken)
    return taken


@pytest.mark.parametrize("claim", ["wait", None])
def test_messages_are_taken_once_by_topic_and_in_order(hw, other, name, claim):
    for number, topic in enumerate("abab"):
        other.send(name, number, topic=topic)
    with hw.agent(name, claim=claim) as agent:
        assert payloads(agent.state.inbox.peek()) == [0, 1, 2, 3]
        with pytest.raises(headwater.ChangeRejected):
            agent.state.inbox.take()
        assert (take(agent, "b"), take(agent, "b"), take(agent, limit=1)) == ([1, 3], [], [0])
        hw.send(name, 4)
        assert len(agent.state.inbox) == 2
        other.send(name, 5)
        agent.refresh()
        assert len(agent.state.inbox) == 3
    assert payloads(other.inbox(name)) == [2, 4, 5]
    with other.agent(name, claim=claim) as agent:
        assert take(agent) == [2, 4, 5]


def test_of_two_sessions_without_a_claim_one_takes_a_message(hw, other, name):
    hw.send(name, "once")
    with hw.agent(name, claim=None) as first, other.agent(name, claim=None) as second:
        with pytest.raises(headwater.Conflict), second.change() as state:
            assert payloads(state.inbox.take()) == take(first) == ["once"]
        assert take(second) == []


def test_a_transaction_takes_messages_only_if_it_commits(hw, name):
    hw.send(name, 1)
    with pytest.raises(ZeroDivisionError), hw.transaction() as tx:
        _ = tx.change(name).inbox.take()[0].payload / 0
    with hw.transaction() as tx:
        assert payloads(tx.change(name).inbox.take()) == [1]
    assert hw.inbox(name) == []


def test_a_key_counts_once_even_after_its_message_was_removed(hw, other, name):
    key = UUID(int=7)
    (first,) = set(at_once([partial(each.send, name, "x", key=key) for each in (hw, other) * 3]))
    with hw.agent(name) as agent:
        for number in range(40):
            hw.send(name, number)
            take(agent)
        assert other.send(name, "x", key=str(key)) == first
        assert agent.state.messages == ["x", *range(40)]
    assert len(hw.recover(inbox_id(name, hw.partitions)).state.messages) < 32
    assert hw.inbox(name) == []


@pytest.mark.parametrize("connections", [3, pytest.param(50, marks=pytest.mark.alone)])
@pytest.mark.long
def test_fifty_senders_each_keep_their_order(hw, config, name, connections):
    """Every connection reads every attempt, so fifty of them in one process need a whole core."""

    def send_all(client, sender):
        for number in range(6):
            client.send(name, number, sender=str(sender))

    with ExitStack() as stack:
        clients = [stack.enter_context(headwater.connect(config)) for _ in range(connections)]
        at_once(partial(send_all, clients[n % connections], n) for n in range(50))
    found = hw.inbox(name)
    for sender in map(str, range(50)):
        assert [each.payload for each in found if each.sender == sender] == list(range(6))


def test_limits_and_bad_input_are_refused_at_the_sender(hw, config, name):
    with headwater.connect(config.with_(max_inbox_messages=2, max_inbox_bytes=100)) as strict:
        first = strict.send(name, "x" * 60, key="first")
        for error, payload, options in [
            (headwater.InboxFull, "x" * 60, {}),
            (headwater.TooLarge, "x" * 101, {}),
            (headwater.UnsupportedValue, object(), {}),
            (headwater.ConfigError, 1, {"topic": 5}),
            (headwater.ConfigError, 1, {"key": ""}),
        ]:
            with pytest.raises(error):
                strict.send(name, payload, **options)
        strict.send(name, 2)
        with pytest.raises(headwater.InboxFull):
            strict.send(name, 3)
        assert strict.send(name, "x" * 60, key="first") == first
        with hw.agent(name) as agent:
            take(agent, limit=1)
        strict.send(name, 4)
        with pytest.raises(headwater.AgentNotFound):
            strict.send("unknown", 1)
    assert payloads(hw.inbox(name)) == [2, 4]


def test_typed_and_large_payloads_wake_a_waiting_agent(config, name):
    with headwater.connect(config, types=typed_values.TYPES) as hw, hw.agent(name) as agent:
        assert not agent.wait_for_message(timeout=0)
        for payload in (typed_values.VALUES, b"x" * 1_000_000, None):
            hw.send(name, payload)
            assert agent.wait_for_message()
            assert take(agent) == [payload]


def test_a_wait_ends_with_a_message_of_its_topic_or_with_the_session(hw, other, name):
    with ThreadPoolExecutor() as threads, hw.agent(name) as agent:
        approval, never = (threads.submit(agent.wait_for_message, t) for t in ("approval", "never"))
        other.send(name, "hello", topic="user")
        assert not agent.wait_for_message("approval", timeout="10ms")
        other.send(name, "yes", topic="approval")
        assert approval.result(60)
    assert isinstance(never.exception(), headwater.SessionClosed)


def test_tasks_send_and_wait_and_a_cancelled_send_harms_no_other(config, name):
    async def main():
        async with headwater.connect(config) as hw, hw.agent(name) as agent:
            assert not await agent.wait_for_message(timeout=0.01)
            waiting = asyncio.create_task(agent.wait_for_message())
            sends = [asyncio.create_task(hw.send(name, n, key=n)) for n in range(40)]
            await asyncio.sleep(0.002)
            sends[0].cancel()
            await asyncio.gather(*sends[1:], hw.send(name, 0, key=0), waiting)
            with pytest.raises(ZeroDivisionError):
                async with agent.change() as state:
                    _ = len(state.inbox.take()) / 0
            async with agent.change() as state:
                return sorted((each.payload, each.attempts) for each in state.inbox.take())

    assert asyncio.run(main()) == [(n, 1) for n in range(40)]


@pytest.mark.parametrize("claim", ["wait", None])
@pytest.mark.parametrize("poison", ["text", -100])
def test_a_poison_message_is_set_aside_and_its_neighbours_are_taken(hw, name, claim, poison):
    for payload in (1, poison, 2):
        hw.send(name, payload)
    failures = 0
    for _ in range(6):
        try:
            with hw.agent(name, claim=claim) as agent, agent.change() as state:
                state.step += sum(payloads(state.inbox.take()))
        except TypeError, headwater.InvalidState:
            failures += 1
    (left,) = hw.inbox(name)
    assert (failures, left.payload, left.attempts, left.set_aside) == (3, poison, 3, True)
    with hw.agent(name, claim=claim) as agent:
        assert agent.state.step == 3
        assert not agent.wait_for_message(timeout=0)
        assert take(agent, set_aside=True) == [poison]
    assert hw.inbox(name) == []


def test_what_was_taken_stays_taken_and_a_fork_gets_nothing(hw, name):
    for payload in "abc":
        hw.send(name, payload)
    with hw.agent(name) as agent:
        before = agent.copy()
        for expected in "ab":
            with agent.change() as state:
                state.tool_contexts = {}
                assert payloads(state.inbox.take(limit=1)) == [expected]
                state.tool_contexts.clear()
        hw.fork(name, agent.version, f"{name}-fork")
        agent.replace(before)
        agent.restore(1)
    assert payloads(hw.inbox(name)) == ["c"]
    hw.send(f"{name}-fork", "own")
    assert payloads(hw.inbox(f"{name}-fork")) == ["own"]


@pytest.mark.parametrize("is_async", [False, True])
def test_of_rival_messages_under_one_key_one_is_stored(hw, other, name, is_async):
    def send(client, amount):
        try:
            return client.send(name, amount, key="k")
        except headwater.KeyReused as error:
            return error

    async def send_all(client):
        sends = (headwater.AsyncClient(client).send(name, n, key="k") for n in amounts)
        return await asyncio.gather(*sends, return_exceptions=True)

    def run(client):
        if is_async:
            return asyncio.run(send_all(client))
        with ThreadPoolExecutor(4) as threads:
            return list(threads.map(partial(send, client), amounts))

    amounts = [1, 2, 3, 1, 2, 3]
    with ThreadPoolExecutor(2) as pool:
        results = list(pool.map(run, (hw, other)))
    (stored,) = hw.inbox(name)
    expected = [stored.id if n == stored.payload else headwater.KeyReused for n in amounts]
    assert [[e if type(e) is int else type(e) for e in each] for each in results] == [expected] * 2


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("knows_inbox", [False, True])
def test_a_cancelled_agent_refuses_messages(hw, other, is_async, knows_inbox):
    def send(agent_id, payload, key):
        if is_async:
            return asyncio.run(headwater.AsyncClient(hw).send(agent_id, payload, key=key))
        return hw.send(agent_id, payload, key=key)

    names = written_to, quiet = [f"order-{secrets.token_hex(4)}" for _ in range(2)]
    for each in names:
        other.start(each, kind="Undeployed")
    first = (hw if knows_inbox else other).send(written_to, "paid", key="k")
    other.cancel(*names)
    for each in names:
        with pytest.raises(headwater.AgentCancelled):
            send(each, "paid", "later")
    with pytest.raises(headwater.AgentCancelled):
        send(written_to, "paid", "k")
    assert (payloads(hw.inbox(written_to)), hw.inbox(quiet)) == (["paid"], [])
    other.delete(written_to)
    other.start(written_to, kind="Undeployed")
    assert send(written_to, "again", "k") > first


@contextmanager
def stalled_follower(hw, agent_id):
    """Within the block, ``hw`` knows the agent as it is now, unless it waits for later records."""
    recovery = hw._recovery
    recent, glance, found = (
        recovery.follower.recent,
        recovery.recover_recent,
        recovery.recover_or_empty(agent_id),
    )

    def stalled_recent(partition, keys, start, until=0):
        if agent_id.encode() in keys and not until:
            return [], start
        return recent(partition, keys, start, until)

    def stalled_glance(name, until=0, **options):
        if name == agent_id and until == 0:
            return replace(found, agent=found.agent.share())
        return glance(name, until, **options)

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(recovery.follower, "recent", stalled_recent)
        patched.setattr(recovery, "recover_recent", stalled_glance)
        yield


@pytest.mark.parametrize("start", [None, "Undeployed"])
def test_a_message_and_its_repetitions_raise_if_the_follower_lacks_the_cancellation(
    hw, other, name, start
):
    other.start(name, kind="Undeployed")
    for each in (hw, other):
        each.send(name, "in time")
    with stalled_follower(hw, name), stalled_follower(other, name):
        with headwater.connect(hw.config) as third:
            third.cancel(name)
        for each in (hw, hw, other):
            with pytest.raises(headwater.AgentCancelled):
                each.send(name, "too late", key="k", start=start)
    assert payloads(hw.inbox(name))[-1] == "too late"  # it was refused after its write


@contextmanager
def interrupted_deletion(hw, other, name):
    """The deletion of ``name`` has begun, and cannot continue within the block."""
    with other.agent(f"{name}/part"):
        with pytest.raises(headwater.AgentOwned):
            hw.delete(name, timeout=0.1)
        yield


@pytest.fixture
def owner(hw, name):
    """A started agent with an attachment."""
    with hw.agent(name) as agent, agent.change() as state:
        state.attach(create(hw, f"{name}/part"))
    hw.start(name, kind="Undeployed")
    return name


@pytest.mark.parametrize("is_async", [False, True])
def test_an_agent_whose_deletion_has_begun_refuses_messages(hw, other, owner, is_async):
    def request(method, **options):
        if is_async:
            method = getattr(headwater.AsyncClient(sender), method)
            return asyncio.run(method(owner, "too late", **options))
        return getattr(sender, method)(owner, "too late", **options)

    other.send(owner, "in time")
    with (
        interrupted_deletion(hw, other, owner),
        headwater.connect(hw.config, send_timeout="2s") as sender,
    ):
        with pytest.raises(headwater.AgentNotFound, match="being deleted"):
            request("send")
        with pytest.raises(headwater.AgentNotFound, match="being deleted"):
            request("call", timeout=0)
        with pytest.raises(headwater.Unavailable, match="nothing was stored"):
            request("send", start="Undeployed")
    assert payloads(hw.inbox(owner)) == ["in time"]


@pytest.mark.parametrize("task", [None, "another"])
def test_an_agent_whose_deletion_has_begun_refuses_a_start(hw, other, owner, task):
    with (
        interrupted_deletion(hw, other, owner),
        pytest.raises(headwater.Unavailable, match="being deleted"),
    ):
        other.start(owner, kind="Undeployed", task=task)
    hw.delete(owner)
    assert other.start(owner, kind="Undeployed", task=task)


def test_a_message_with_start_waits_for_a_deletion_and_reaches_a_new_agent(
    hw, other, owner, monkeypatch
):
    def after_the_deletion(attempt, timeout_s):
        interrupted.close()
        hw.delete(owner)
        return attempt()

    monkeypatch.setattr("headwater.lifecycle.messages.start_on_message.repeat", after_the_deletion)
    hw.send(owner, "old")
    with ExitStack() as interrupted:
        interrupted.enter_context(interrupted_deletion(hw, other, owner))
        hw.send(owner, "new", start="Undeployed")
    assert payloads(hw.inbox(owner)) == ["new"]


def test_a_message_raises_if_the_follower_lacks_the_begin_of_a_deletion(hw, other, owner):
    with headwater.connect(hw.config) as sender:
        for _ in range(2):
            sender.send(owner, "in time")
        with (
            stalled_follower(sender, owner),
            interrupted_deletion(hw, other, owner),
            pytest.raises(headwater.AgentNotFound, match="being deleted"),
        ):
            sender.send(owner, "too late")


def test_a_message_raises_if_the_follower_lacks_a_deletion_that_has_left_the_inbox(
    hw, other, name, monkeypatch
):
    def interrupted(*_, **__):
        raise KeyboardInterrupt

    for _ in range(2):
        other.send(name, "in time")
    monkeypatch.setattr(hw._inboxes, "deleting", interrupted)
    with stalled_follower(other, name):
        with pytest.raises(KeyboardInterrupt):
            hw.delete(name)
        with pytest.raises(headwater.AgentNotFound, match="was deleted"):
            other.send(name, "too late")


@pytest.mark.parametrize("interrupted", [False, True])
def test_a_new_agent_inherits_no_message_and_no_key(hw, other, name, interrupted, monkeypatch):
    other.send(name, "old", key="k")
    with monkeypatch.context() as patched:
        if interrupted:
            patched.setattr(hw._inboxes, "delete", lambda *_, **__: None)
        hw.delete(name)
    with pytest.raises(headwater.AgentNotFound):
        other.send(name, "late", key="k")
    with hw.agent(name):
        other.send(name, "new", key="k")
    with hw.agent(name) as agent:
        assert take(agent) == ["new"]


@pytest.mark.long
def test_messages_outlive_their_events_and_their_cluster(headwater_kafka, tmp_path):
    config = fresh_config(headwater_kafka, partitions=1)
    with headwater.connect(config) as hw:
        create(hw, "chat")
        ids = [hw.send("chat", n, topic="ab"[n % 2], key=n) for n in range(4)]
        with hw.agent("chat") as agent:
            take(agent, "b")
        with compacting(config):
            await_compacted(config, 1)
        delete_events(config, 0, hw._recovery.events_range(0)[1])
        assert payloads(hw.inbox("chat")) == [0, 2]
    once(config, str(tmp_path))
    restored(new := fresh_config(headwater_kafka, partitions=None), str(tmp_path))
    with headwater.connect(new) as hw, hw.agent("chat") as agent:
        assert list(hw.agents()) == [each.agent_id for each in hw.recover_many()] == ["chat"]
        assert hw.send("chat", 1, topic="b", key=1) == ids[1]
        hw.send("chat", 4)
        assert take(agent) == [0, 2, 4]


def test_many_waiting_agents_are_each_woken(hw, config, name):
    names = [create(hw, f"{name}-{number}") for number in range(12)]
    for each in names[:6]:
        hw.send(each, each)

    async def main():
        async with headwater.connect(config) as client:
            agents = [await client.open(each, claim=None) for each in names]
            waits = [agent.wait_for_message() for agent in agents]
            await asyncio.gather(*waits, *(client.send(each, each) for each in names[6:]))
            return [payloads(agent.state.inbox.peek()) for agent in agents]

    assert asyncio.run(main()) == [[each] for each in names]


@pytest.mark.long
def test_a_repair_keeps_unread_messages_and_repeats_none(headwater_kafka):
    config = fresh_config(headwater_kafka, partitions=1)
    with headwater.connect(config) as hw:
        create(hw, "chat")
        with compacting(config):
            await_compacted(config, 1)
            delete_events(config, 0, hw._recovery.events_range(0)[1])
            for payload in "ab":
                hw.send("chat", payload)
            with hw.agent("chat") as agent:
                take(agent, limit=1)
            await_compacted(config, 1)
        keys = [f"chat\0{each.snapshot_id}".encode() for each in hw.snapshots("chat")]
    spoil_snapshots(config, 0, keys, lambda _: None)
    with headwater.connect(config) as hw:
        assert hw.repair("chat").broken
        with hw.agent("chat") as agent:
            assert take(agent) == ["b"]


def test_the_command_line_sends_and_lists(config, name):
    def run(*arguments, **options):
        return CliRunner().invoke(cli, arguments, env=environment(config), **options)

    assert run("send", name, '{"ok": true}', "--topic", "approval").exit_code == 0
    assert run("send", name, "-", input="plain [text]").exit_code == 0
    assert run("send", name, '{"ok": ').exit_code == 2
    assert run("send", "unknown", "1").exit_code == 3
    listed = json.loads(run("inbox", name, "--json").stdout)
    assert [each["payload"] for each in listed] == [{"ok": True}, "plain [text]"]
    assert "plain [text]" in run("inbox", name).stdout


def test_on_a_terminal_send_answers_the_question_that_it_shows(config):
    @headwater.function
    async def invoices(ctx):
        return [await ctx.ask("approval", cents, answer_type=bool) for cents in (10, 9000)]

    def asked():
        return [each["value"] for each in hw.get("asker").state.data.get("interrupts", ())]

    def typed(keys):
        keyboard, device = os.openpty()
        command = sys.executable, "-m", "headwater", "send", "asker", "true", "--topic", "approval"
        with os.fdopen(keyboard, "w") as typing, os.fdopen(device) as terminal:
            print(keys, file=typing, flush=True)
            options = {"stdin": terminal, "capture_output": True, "text": True, "timeout": 60}
            return subprocess.run(
                command, env=os.environ | environment(config), check=False, **options
            ).stderr

    with headwater.host(invoices, config=config) as hw:
        hw.start("asker", kind=invoices)
        eventually(lambda: asked() == [10], 30, "no question")
        assert "asks: 10" in typed("")
        eventually(lambda: asked() == [9000], 30, "no second question")
        assert "is stored" not in typed("n")
        assert "asks: 9000" in typed("y")
        assert hw.result("asker", timeout=30) == [True, True]
