"""How long a call's key lasts, and what a copy or a replacement of a state does to open calls."""

from contextlib import suppress
from dataclasses import replace

import pytest

from headwater import (
    AgentState,
    CallFailed,
    Done,
    HostedAgent,
    KeyReused,
    ReplyExpired,
    ResultTimeout,
    Wait,
)
from headwater.log.messages import inboxes
from headwater.state.runtime.entries import RUNTIME
from headwater.state.runtime.inbox import CURSOR
from headwater.testing import Harness


class Desk(HostedAgent):
    """Defers each refund until it is decided. Its ``messages`` list the refunds that it opened."""

    def step(self, agent):
        with agent.change() as state:
            calls = state.data.setdefault("calls", {})
            state.inbox.take("note")
            for message in () if state.data.get("closed") else state.inbox.take("refund"):
                assert state.inbox.defer(message) == message.id
                calls[message.payload] = message.id
                state.messages.append(message.payload)
            for message in state.inbox.take("decision"):
                order, decision = message.payload
                state.inbox.reply(calls.pop(order), decision)
            for message in state.inbox.take("close"):
                state.data["closed"] = message.payload
        is_closed = agent.state.data.get("closed")
        return Wait(["note", "decision", "close"] + ["refund"] * (not is_closed))


@pytest.fixture
def harness():
    with Harness(Desk, max_state_bytes="4MiB") as harness:
        harness.start("desk", kind=Desk)
        yield harness


def refund(harness, order, desk="desk"):
    try:
        return harness.hw.call(desk, order, topic="refund", key=order, timeout=1)
    except ResultTimeout:
        return "open"


def decide(harness, order, decision, desk="desk"):
    harness.send(desk, [order, decision], topic="decision")


def notes(harness, count=3):
    for _ in range(count):
        harness.send("desk", None, topic="note", key=f"note-{harness.hw.get('desk').version}")


def opened(harness):
    return list(harness.state("desk").messages)


def keys(harness):
    return harness.hw.get(inboxes.inbox_id("desk", 1)).state.data


def version(harness, desk="desk"):
    return harness.hw.get(desk).version


def restore(harness, moment=None):
    """Without a moment, undo the last restore."""
    harness.stop("desk")
    harness.hw.restore("desk", moment) if moment else harness.hw.undo_restore("desk")
    harness.start("desk", kind=Desk)


def put(harness, state):
    harness.stop("desk")
    with harness.hw.agent("desk") as agent:
        agent.replace(state)
    harness.start("desk", kind=Desk)


@pytest.mark.parametrize("unread", ["", "call", "send"])
def test_a_key_lasts_while_its_call_is_open_and_a_day_after_its_reply(harness, unread):
    harness.send("desk", bool(unread), topic="close")
    if unread == "send":
        harness.send("desk", "A", topic="refund", key="A")
    for _ in range(3):
        assert refund(harness, "A") == "open"
        harness.advance("30h")
        notes(harness)
    harness.send("desk", False, topic="close")
    decide(harness, "A", "paid")
    harness.advance("23h")
    notes(harness, 40)
    assert (refund(harness, "A"), opened(harness)) == ("paid", ["A"])
    harness.advance("25h")
    notes(harness, 1)
    assert len(keys(harness)) == 1
    assert (refund(harness, "A"), opened(harness)) == ("open", ["A", "A"])


def test_newer_keys_displace_none_that_is_open_or_has_a_reply(harness, monkeypatch):
    monkeypatch.setattr(inboxes, "MAX_KEYS", 5)
    refund(harness, "A")
    refund(harness, "B")
    decide(harness, "B", "paid")
    notes(harness, 80)
    assert [refund(harness, order) for order in "AB"] == ["open", "paid"]
    assert opened(harness) == ["A", "B"] and len(keys(harness)) < 40


def test_a_late_reply_that_had_to_make_room_keeps_its_key(harness):
    for order in "ABCDE":
        refund(harness, order)
    harness.advance("40h")
    for order in "ABCDE":
        decide(harness, order, bytes(300_000))
    harness.advance("1h")
    notes(harness)
    with pytest.raises(ReplyExpired):
        refund(harness, "A")


def fork(harness, origin, name, **options):
    harness.hw.fork(origin, version(harness, origin), name, **options)


def with_later_effects(harness, origin, name):
    fork(harness, origin, name, later_effects=True)


def export(harness, origin, name):
    checkpoint = harness.hw.checkpoint(origin).checkpoint_id
    harness.hw.import_checkpoint(harness.hw.export_checkpoint(origin, checkpoint), name)


def fork_twice(harness, origin, name):
    fork(harness, origin, "between")
    fork(harness, "between", name)


def assign(harness, origin, name):
    with harness.hw.agent(name, claim=None) as agent:
        agent.replace(replace(harness.hw.get(origin).copy(), agent_id=name))


@pytest.mark.parametrize("copy", [fork, with_later_effects, export, fork_twice, assign])
def test_a_copy_gives_no_caller_the_reply_to_a_call_of_its_origin(harness, copy):
    refund(harness, "A")
    copy(harness, "desk", "copy")
    harness.start("copy", kind=Desk)
    refund(harness, "B", "copy")
    fork(harness, "copy", "third")
    harness.start("third", kind=Desk)
    refund(harness, "C", "third")
    for desk, orders in (("third", "ABC"), ("copy", "AB"), ("desk", "A")):
        for order in orders:
            decide(harness, order, f"{order} by {desk}", desk)
        assert refund(harness, orders[-1], desk) == f"{orders[-1]} by {desk}"


def test_a_message_to_a_copy_has_one_id_everywhere():
    class Fragile(Desk):
        def step(self, agent):
            with agent.change() as state:
                for message in state.inbox.take("poison"):
                    raise ValueError(message.id)
            return super().step(agent)

    with Harness(Fragile, retry=True) as harness:
        harness.start("desk", kind=Fragile)
        first = harness.send("desk", "A", topic="refund")
        fork(harness, "desk", "copy")
        second = harness.send("copy", "B", topic="refund", start=Fragile)
        assert first < second == harness.state("copy").data["calls"]["B"]
        third = harness.send("copy", None, topic="poison", key="k")
        harness.wake("copy")
        with pytest.raises(CallFailed, match="set aside"):
            harness.hw.call("copy", None, topic="poison", key="k")
        assert [each.id for each in harness.inbox("copy")] == [third]
        assert harness.redeliver("copy", third, run=False) == [third]


@pytest.mark.parametrize("agent_id", ["other", "desk"])
def test_the_state_of_another_agent_ends_open_calls_until_that_is_undone(harness, agent_id):
    harness.start("other", kind=Desk)
    for order in "AB":
        refund(harness, order, "other")
    refund(harness, "C")
    before = version(harness)
    harness.stop("desk")
    assert refund(harness, "D") == "open"
    put(harness, replace(harness.hw.get("other").copy(), agent_id=agent_id))
    for order in "ABD":
        decide(harness, order, f"{order} is paid")
    assert refund(harness, "D") == "D is paid"
    with pytest.raises(CallFailed, match="restored or replaced"):
        refund(harness, "C")
    restore(harness, before)
    decide(harness, "C", "C is paid")
    assert refund(harness, "C") == "C is paid"


def test_an_undone_call_is_not_taken_for_answered_when_a_later_reply_has_expired(harness):
    before = version(harness)
    for order in "ABC":
        refund(harness, order)
    decide(harness, "C", "C is paid")
    harness.advance("30d")
    decide(harness, "A", "A is paid")  # which removes the other reply
    restore(harness, before)
    with pytest.raises(CallFailed, match="restored or replaced"):
        refund(harness, "B")


def test_a_state_of_an_earlier_life_answers_no_call_of_this_one(harness):
    refund(harness, "A")
    earlier = harness.hw.get("desk").copy()
    harness.hw.delete("desk", erase=True)
    harness.start("desk", kind=Desk)
    put(harness, earlier)
    refund(harness, "B")
    for order in "AB":
        decide(harness, order, f"{order} is paid")
    assert refund(harness, "B") == "B is paid"


def test_a_replacement_keeps_the_calls_that_its_state_knows(harness):
    refund(harness, "A")
    early = harness.hw.get("desk").copy()
    refund(harness, "B")
    put(harness, early)
    with pytest.raises(CallFailed):
        refund(harness, "B")
    refund(harness, "C")
    put(harness, AgentState("desk", data={"calls": early.data["calls"]}))
    with pytest.raises(CallFailed):
        refund(harness, "C")
    decide(harness, "A", "paid")
    assert refund(harness, "A") == "paid"


def test_undoing_a_restore_opens_an_old_call_again(harness):
    early = version(harness)
    refund(harness, "A")
    harness.advance("40h")
    restore(harness, early)
    notes(harness)
    with pytest.raises(CallFailed):
        refund(harness, "A")
    restore(harness)
    harness.advance("40h")
    notes(harness)
    decide(harness, "A", "paid")
    assert (refund(harness, "A"), opened(harness)) == ("paid", ["A"])


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_undoing_a_deletion_returns_the_keys_of_calls(harness, monkeypatch, is_interrupted):
    def write_and_die(session, *args):
        monkeypatch.undo()
        session._write_restore(*args)
        raise SystemExit

    refund(harness, "A")
    refund(harness, "B")
    decide(harness, "B", "paid")
    harness.stop("desk")
    before = version(harness)
    harness.hw.delete("desk")
    if is_interrupted:
        monkeypatch.setattr(
            "headwater.producer.sessions.session.Session._write_restore", write_and_die
        )
    with suppress(SystemExit):
        harness.hw.restore("desk", before)
    harness.start("desk", kind=Desk)
    assert [refund(harness, order) for order in "AB"] == ["open", "paid"]
    decide(harness, "A", "paid")
    assert (refund(harness, "A"), opened(harness)) == ("paid", ["A", "B"])


def test_a_call_ends_if_a_repair_has_lost_the_taking_of_its_message(harness):
    refund(harness, "A")
    notes(harness, 40)
    harness.stop("desk")
    with harness.hw.agent("desk") as agent:
        document = agent.copy().to_document()
        for name in (CURSOR, "deferred"):
            del document["tool_contexts"][RUNTIME][name]
        agent._put_repaired(document)
    with pytest.raises(CallFailed, match="lost"):
        refund(harness, "A")


class Expense(HostedAgent):
    def step(self, agent):
        with agent.change() as state:
            for message in state.inbox.take():
                state.inbox.reply(message, state.data.setdefault("answer", message.payload))
        return Done() if "answer" in agent.state.data else Wait()


@pytest.mark.parametrize(("is_undone", "expected"), [(False, "yes"), (True, "no")])
def test_the_key_of_an_undone_reply_is_free_after_its_day(is_undone, expected):
    with Harness(Expense) as harness:
        hw = harness.hw
        hw.start("expense", kind=Expense)
        undecided = hw.get("expense").version
        assert hw.call("expense", "no", key="decision") == "no"
        hw.restore("expense", undecided)
        if is_undone:
            hw.undo_restore("expense")
        hw.start("expense", kind=Expense)
        harness.advance("23h")
        assert hw.call("expense", "no", key="decision") == "no"
        with pytest.raises(KeyReused):
            hw.call("expense", "yes", key="decision")
        harness.advance("2h")
        assert hw.call("expense", expected, key="decision") == expected
        assert hw.call("expense", expected, key="decision") == expected
        with pytest.raises(KeyReused):
            hw.call("expense", "maybe", key="decision")
        assert harness.state("expense").data["answer"] == expected
