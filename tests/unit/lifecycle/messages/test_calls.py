"""Calls and replies, on a log in memory."""

import asyncio

import pytest

import headwater
from headwater import CallFailed, ChangeRejected, ReplyExpired, ResultTimeout
from headwater.state.runtime import replies
from headwater.state.runtime.entries import RUNTIME
from headwater.testing import Harness, crash_at_every_point
from tests.support.cashier import Cashier, Customer, Receipt


@pytest.fixture
def harness():
    with Harness(Cashier, Customer, retry=True, max_state_bytes="4MiB") as harness:
        harness.start("till", kind=Cashier)
        yield harness


def kept(harness, name):
    return harness.state("till").tool_contexts[RUNTIME].get(name, {})


def deferred(harness):
    with pytest.raises(ResultTimeout, match=r"in 60 s: it has deferred the reply.*the same key"):
        harness.hw.call("till", None, topic="defer", key="k", timeout=60)


def test_a_key_gets_one_reply_wherever_the_node_dies_and_after_the_end():
    def scenario(harness):
        harness.start("till", kind=Cashier)
        assert harness.hw.call("till", 5, key="a") == Receipt(1, 5)
        assert harness.hw.call("till", 6) == Receipt(2, 6)
        harness.advance("23h")  # it sleeps
        assert harness.hw.call("till", 7, topic="last", key=7) == Receipt(3, 7)
        assert harness.status("till") == "done"
        assert harness.hw.call("till", 5, key="a") == Receipt(1, 5)
        with pytest.raises(headwater.KeyReused):
            harness.hw.call("till", "another payload", key="a")
        assert harness.hw.call("till", 7, topic="last", key=7, timeout=0) == Receipt(3, 7)

    assert crash_at_every_point(scenario, Cashier) >= 8


@pytest.mark.parametrize(
    ("topic", "error", "text"),
    [
        ("ignore", CallFailed, "took the message without"),
        ("refuse", CallFailed, "failed: no funds"),
        ("done", CallFailed, "finished without a reply"),
        ("fail", headwater.AgentFailed, "bankrupt"),
    ],
)
def test_a_call_without_a_reply_raises_each_time(harness, topic, error, text):
    for _ in range(2):
        with pytest.raises(error, match=text):
            harness.hw.call("till", "no funds", topic=topic, key="k")


def test_a_call_to_an_agent_that_has_ended_stores_nothing(harness):
    harness.cancel("till")
    with pytest.raises(headwater.AgentCancelled):
        harness.hw.call("till", 5, key="k")
    assert harness.inbox("till") == []
    with pytest.raises(headwater.AgentNotFound):
        harness.hw.call("unknown", 5)
    assert not harness.hw._calls.readers


def test_a_call_waits_for_an_agent_that_is_reopened(harness):
    harness.send("till", None, topic="done")
    harness.send("till", 1, start=Cashier, run=False)
    assert harness.hw.call("till", 2) == Receipt(2, 2)


def test_a_call_raises_when_the_agent_has_no_attempts_left():
    class Broken(headwater.HostedAgent):
        max_attempts = 2

        def step(self, agent):
            raise ValueError("no till")

    with Harness(Broken, retry=True) as harness:
        harness.start("till", kind=Broken)
        with pytest.raises(headwater.AgentFailed, match="paused"):
            harness.hw.call("till", 5)


def test_a_repeat_after_a_timeout_gets_the_deferred_reply(harness):
    deferred(harness)
    harness.send("till", "late", topic="answer")
    assert harness.hw.call("till", None, topic="defer", key="k") == "late"
    assert kept(harness, "deferred") == {}


def test_a_wrong_topic_is_explained(harness):
    with pytest.raises(AssertionError, match="unread, and it waits for a message of topic"):
        harness.hw.call("till", 5, topic="typo")


def test_only_a_send_with_a_key_keeps_its_reply(harness):
    harness.send("till", 1)
    harness.send("till", 2, key="k")
    assert harness.hw.call("till", 2, key="k") == Receipt(2, 2)
    assert (len(kept(harness, "replies")), kept(harness, "brief_replies")) == (1, {})


def test_a_reused_id_and_a_fork_have_no_replies(harness):
    harness.hw.call("till", 1, key="k")
    harness.hw.fork("till", harness.hw.get("till").version, "copy")
    harness.hw.delete("till", erase=True)
    for name, number in (("till", 1), ("copy", 2)):
        harness.start(name, kind=Cashier)
        assert harness.hw.call(name, 2, key="k") == Receipt(number, 2)


def test_a_restore_keeps_replies_and_ends_calls_that_its_state_does_not_know(harness):
    version = harness.hw.get("till").version
    harness.hw.call("till", 1, key="paid")
    deferred(harness)
    harness.stop("till")
    harness.hw.restore("till", version)
    assert harness.hw.call("till", 1, key="paid") == Receipt(1, 1)
    with pytest.raises(CallFailed):
        harness.hw.call("till", None, topic="defer", key="k")


def test_a_restored_agent_does_not_change_its_reply(harness):
    deferred(harness)
    version = harness.hw.get("till").version
    harness.send("till", "first", topic="answer")
    harness.stop("till")
    harness.hw.restore("till", version)
    harness.start("till", kind=Cashier)
    harness.send("till", "second", topic="answer")
    assert "call" not in harness.state("till").data
    assert harness.hw.call("till", None, topic="defer", key="k") == "first"


def test_replies_are_bounded_by_size_and_age(harness):
    for key in range(4):
        assert len(harness.hw.call("till", 300_000, topic="bytes", key=key)) == 300_000
    assert len(kept(harness, "replies")) == 3
    with pytest.raises(ReplyExpired):
        harness.hw.call("till", 300_000, topic="bytes", key=0)
    harness.advance("25h")
    harness.hw.call("till", 1, key="next day")
    assert len(kept(harness, "replies")) == 1


def test_calls_without_a_key_displace_no_other_and_their_changes_do_not_grow(harness):
    harness.hw.call("till", 1, key="k")
    sizes = []
    for _ in range(130):
        harness.hw.call("till", 1)
        sizes.append(len(harness._cluster.records[-1].value()))
    assert len(kept(harness, "brief_replies")) == 100
    assert max(sizes) < 1.5 * sizes[1]
    assert harness.hw.call("till", 1, key="k") == Receipt(1, 1)


def test_a_call_whose_message_is_set_aside_can_be_repeated_after_a_redelivery(harness):
    class Frugal(Cashier):
        kind = "Cashier"

        def handle(self, state, message):
            state.inbox.reply(message, "less")

    with pytest.raises(CallFailed, match="set aside"):
        harness.hw.call("till", "text", topic="bytes", key="k")
    harness.deploy(Frugal)
    harness.redeliver("till", run=False)
    assert harness.hw.call("till", "text", topic="bytes", key="k") == "less"


def test_slips_in_a_reply_are_refused(harness, monkeypatch):
    def program(agent):
        with agent.change() as state:
            first, second = state.inbox.peek()
            with pytest.raises(ChangeRejected, match="has not taken"):
                state.inbox.reply(first)
            state.inbox.take()
            with pytest.raises(headwater.TooLarge, match="a reply"):
                state.inbox.reply(first, bytes(2 << 20))
            with pytest.raises(headwater.UnsupportedValue):
                state.inbox.reply(first, object())
            with pytest.raises(headwater.ConfigError, match="a message or its id"):
                state.inbox.reply("yes")
            state.inbox.defer(first)
            with pytest.raises(ChangeRejected, match="deferred already"):
                state.inbox.defer(second)
            state.inbox.reply(first)
            with pytest.raises(ChangeRejected, match="has a reply"):
                state.inbox.reply(first, 2)

    monkeypatch.setattr(replies, "MAX_DEFERRED", 1)
    for key in "ab":
        harness.send("till", 1, topic="other", key=key)
    harness.call("till", program)
    assert harness.hw.call("till", 1, topic="other", key="a") is None


def test_an_agent_cannot_call_itself(harness):
    harness.start("ann", kind=Customer, task="ann")
    assert "would wait for itself" in str(harness.errors[0])


def test_concurrent_tasks_get_their_own_replies(harness):
    async def main():
        hw = headwater.AsyncClient(harness.hw)
        return await asyncio.gather(*(hw.call("till", n % 10, key=n % 10) for n in range(20)))

    found = asyncio.run(main())
    assert [each.amount for each in found] == [*range(10)] * 2 and found[:10] == found[10:]
