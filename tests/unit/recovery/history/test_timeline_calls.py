"""What people read of calls and of a function's waits, on the Harness."""

import linecache
from contextlib import suppress

import pytest

from headwater import Done, HostedAgent, function
from headwater.console.agent_page import bars_of
from headwater.log.lifecycle.timeline import Activity, short_text
from headwater.log.lifecycle.waits import QUESTION, shown_topics
from headwater.node.development import _awaited
from headwater.state.runtime.lifecycle import wait_of
from headwater.testing import Harness


def book(offer):
    if offer == "castle":
        raise LookupError("sold out")
    return offer


@function
def trip(ctx, offers):
    ctx.now(), ctx.uuid(), ctx.random()
    with ctx.saga() as saga:
        for number, offer in enumerate(offers):
            ctx.run(book, offer, raises=LookupError, key=number)
            saga.undo(book, None, idempotent=True, key=number)
        ctx.ask("approval", offers)
        ctx.sleep("1d")


def calls(harness):
    return [(e.text, e.outcome, e.result) for e in harness.timeline("a") if e.kind == "effect"]


def test_a_saga_shows_results_and_its_refusal_without_bookkeeping():
    with Harness(trip) as harness:
        harness.start("a", kind=trip, task=["x" * 1000, "castle"])
        assert calls(harness) == [
            ("book#0", "returned", '"' + "x" * 299 + "…"),
            ("book#1", "refused", "LookupError: sold out"),
            ("undo:book~0", "returned", ""),
        ]
        assert "tool_contexts" not in str(harness.timeline("a"))


@pytest.mark.parametrize(
    ("kind", "text", "short"),
    [
        ("effect", "charge~0bdde56c.1", "charge"),
        ("effect", "undo:refund#0bdde56c.12, withdrawn", "undo:refund, withdrawn"),
        ("effect", "check of pay#card%201", "check of pay"),
        ("effect", "run~0bdde56c.1/call_tool:pay#2", "run/call_tool:pay#2"),
        ("effect", "order#17 (card 1)", "order#17 (card 1)"),
        ("spawned", "order#17/a as search", "order#17/a as search"),
    ],
)
def test_the_short_text_of_a_call_names_its_function(kind, text, short):
    assert short_text(Activity(kind=kind, at=0, text=text)) == short


@pytest.mark.parametrize(
    ("idempotent", "found", "names"),
    [
        (True, 7, ["pay~k", "pay~k", "pay~k"]),
        (False, 7, ["pay#k", "check of pay#k", "pay#k, confirmed"]),
        (False, None, ["pay#k, withdrawn", "check of pay#k", "pay#k"]),
    ],
)
def test_each_error_of_a_call_is_shown_once(idempotent, found, names):
    errors = [OSError("down")] * 2

    def pay():
        if errors:
            raise errors.pop()
        return 7

    @function
    def paying(ctx):
        check = None if idempotent else lambda: pay() and found
        ctx.run(pay, key="k", idempotent=idempotent, check=check)

    with Harness(paying, retry=True) as harness:
        harness.start("a", kind=paying)
        harness.advance("1m")
        ends = [("failed", "OSError: down")] * 2 + [("returned", "7")]
        assert calls(harness) == [(name, *end) for name, end in zip(names, ends, strict=True)]


def test_a_wait_has_its_line_and_no_internal_topics():
    def check(code, text, logged):
        wait = [each for each in harness.timeline("a") if each.kind == "wait"][-1]
        file, _, line = wait.where.rpartition(":")
        assert code in linecache.getline(file, int(line)) and wait.text.startswith(text)
        document = harness.hw.recover("a").agent.document
        with pytest.raises(AssertionError, match="it waits") as status:
            harness.result("a")
        said = f"{_awaited(wait_of(document), document)} {status.value} {harness.timeline('a')}"
        assert said.startswith(logged) and QUESTION not in said and "'interrupt'" not in said
        return document["data"].get("interrupts")

    with Harness(trip) as harness:
        harness.start("a", kind=trip, task=["inn"])
        [question] = check("ctx.ask", "for an answer on 'approval'", "an answer on 'approval' to [")
        harness.send("a", True, topic=question["id"])
        check("ctx.sleep", "until ", ("1d", "23h"))
        harness.cancel("a")
        kinds = [e.kind for e in harness.timeline("a") if e.kind not in ("claimed", "released")]
        assert kinds[-4:] == ["cancelling", "step", "effect", "cancelled"]


def test_a_programs_own_topic_interrupt_is_shown():
    assert shown_topics(["interrupt", "user"]) == ["interrupt", "user"]
    assert shown_topics(["interrupt", f"{QUESTION}1"]) == ["interrupt"]


def test_a_class_refuses_a_call_by_withdrawing_it():
    class Order(HostedAgent):
        def step(self, agent):
            for offer in ("castle", "inn"):
                try:
                    with agent.effect("book", key=offer) as effect:
                        effect.run(book, offer)
                except LookupError:
                    agent.effect.withdraw(offer)
            return Done()

    with Harness(Order) as harness:
        harness.start("a", kind=Order)
        assert calls(harness) == [
            ("book (castle), withdrawn", "refused", "LookupError: sold out"),
            ("book (inn)", "returned", '"inn"'),
        ]


def test_a_later_withdrawal_is_no_refusal():
    with Harness(trip) as harness:
        with harness.hw.agent("a") as agent, suppress(LookupError), agent.effect("b", key="k") as e:
            e.run(book, "castle")
        assert calls(harness) == [("b (k)", "unknown", "")]
        with harness.hw.agent("a") as agent:
            agent.effect.withdraw("k")
        assert calls(harness) == [("b (k), withdrawn", "withdrawn", "")]


def test_bars_overlap_as_their_calls_did_and_omit_waits():
    spans = ("effect", 105, 15), ("effect", 100, 10), ("wait", 120, 880), ("step", 1000, 5)
    rows = [Activity(kind=kind, at=at, duration_ms=ms) for kind, at, ms in spans]
    assert bars_of(rows) == {0: (5, 20, 25), 1: (0, 10, 25), 3: (20, 25, 25)}
    assert bars_of([Activity(kind="effect", at=7)]) == {0: (0, 0, 1)}
