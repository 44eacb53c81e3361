"""A dry run gives the verdict of a deploy and a wake, and neither calls nor writes anything."""

import asyncio
import inspect
import threading
from contextlib import ExitStack, suppress
from dataclasses import dataclass

import pytest

import headwater
from headwater.client.internals import lifecycle_of
from headwater.errors import AgentNotFound, CodeMismatch, Unprovable
from headwater.node.hosted import kinds_of
from headwater.testing import Harness, dry_run
from headwater.testing.dry_run import DryRun

pytestmark = pytest.mark.slow

made = []
down = set()


@pytest.fixture(autouse=True)
def _reset():
    made.clear()
    down.clear()


def service(name):
    def call(*args):
        made.append(name)
        if name in down:
            raise ConnectionError(name)
        return name

    call.__name__ = name
    return call


look, ask, book, pay, refund, find = map(service, ["look", "ask", "book", "pay", "refund", "find"])


@pytest.fixture
def harness_of():
    with ExitStack() as stack:
        yield lambda *kinds: stack.enter_context(Harness(*kinds, retry=True, effects_wait=0.2))


def order(body, **options):
    return headwater.function(body, kind="order", deadline=10, **options)


def verdicts(harness, *kinds, ids=None):
    """By id. No dry run may call a service, or add a record."""
    calls, records = list(made), len(harness._cluster.records)
    life = lifecycle_of(harness.hw)
    check = DryRun(life.recovery, life.statuses.finder, kinds_of(kinds))
    found = {each.agent_id: each for each in check.verdicts(ids)}
    assert (made, len(harness._cluster.records)) == (calls, records)
    return found


def deployed(harness, *kinds):
    """The outcome of the agent "a" after a real deploy, with the text of a divergence."""
    down.clear()
    harness.errors.clear()
    harness.deploy(*kinds)
    with suppress(headwater.errors.HeadwaterError):  # it has finished, or has no node
        harness.resume("a")
    if harness.status("a") == "stopped":
        harness.start("a", kind=kinds[0])
    harness.wake("a")
    harness.advance(2)
    if not harness.errors:
        return "passed", ""
    error = harness.errors[0]
    return ("diverged", str(error)) if isinstance(error, CodeMismatch) else ("failed", "")


def compare(harness, expected, *kinds):
    verdict = verdicts(harness, *kinds)["a"]
    outcome, text = deployed(harness, *kinds)
    assert (verdict.outcome, outcome) == (expected, expected), verdict.problem
    assert text in verdict.problem
    assert (f"{__file__}:" in verdict.problem) == (expected != "passed")
    return verdict


def line_of(kind, text):
    lines, first = inspect.getsourcelines(kind.body)
    return f"{__file__}:{first + next(n for n, line in enumerate(lines) if text in line)}:"


def program(steps, *, is_async):
    """Each step is a function of ``ctx``."""

    def plain(ctx):
        for step in steps:
            step(ctx)

    async def asynchronous(ctx):
        for step in steps:
            if inspect.isawaitable(result := step(ctx)):
                await result

    return order(asynchronous if is_async else plain)


STEPS = {
    "read": lambda ctx: ctx.read(look, 1),
    "other-read": lambda ctx: ctx.read(look, 2),
    "guarded": lambda ctx: ctx.since("new") and ctx.run(refund),
    "model": lambda ctx: ctx.model(ask, "hello"),
    "other-model": lambda ctx: ctx.model(ask, "hi"),
    "book": lambda ctx: ctx.run(book, 1, idempotent=True),
    "pay": lambda ctx: ctx.run(pay, 1),
    "other-pay": lambda ctx: ctx.run(pay, 2),
    "keyed": lambda ctx: ctx.run(pay, 3, key="k"),
    "other-keyed": lambda ctx: ctx.run(pay, 4, key="k"),
    "checked": lambda ctx: ctx.run(pay, 1, check=lambda _: find()),
    "refund": lambda ctx: ctx.run(refund),
    "with-id": lambda ctx: ctx.run(book, ctx.uuid(), 1, idempotent=True),
    "other-id": lambda ctx: ctx.run(book, ctx.uuid(), 2, idempotent=True),
    "wait": lambda ctx: ctx.receive("go"),
    "question": lambda ctx: ctx.ask("ok", "Sure?"),
    "other-question": lambda ctx: ctx.ask("ok", "Really?"),
    "sleep": lambda ctx: ctx.sleep("30d"),
    "bug": lambda ctx: {}["missing"],
}
CHANGES = [
    ("read pay wait", "read pay wait", "", "passed"),
    ("read pay wait", "pay read wait", "", "passed"),
    ("pay wait", "guarded pay wait", "", "passed"),
    ("pay wait", "refund pay wait", "", "diverged"),
    ("pay wait", "pay wait refund bug", "", "passed"),
    ("read pay wait", "pay wait", "", "passed"),
    ("book pay wait", "pay wait", "", "diverged"),
    ("pay wait", "wait", "", "diverged"),
    ("pay wait", "pay", "", "diverged"),
    ("model pay wait", "pay wait", "", "diverged"),
    ("model keyed wait", "other-model other-keyed wait", "", "passed"),
    ("pay wait", "other-pay wait", "", "diverged"),
    ("read wait", "other-read wait", "", "diverged"),
    ("question", "other-question", "", "diverged"),
    ("pay sleep", "pay sleep refund", "", "passed"),
    ("pay sleep", "pay bug sleep", "", "failed"),
    # In the middle of a call.
    ("pay read", "pay read", "look", "passed"),
    ("pay read", "read", "look", "diverged"),
    ("pay book wait", "pay refund wait", "book", "diverged"),
    ("with-id", "with-id", "book", "passed"),
    ("with-id", "other-id", "book", "diverged"),
    ("book checked", "book checked", "pay", "passed"),
    ("refund checked", "bug checked", "pay", "failed"),
]


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("before", "after", "failing", "expected"), CHANGES)
def test_it_agrees_with_a_deploy(harness_of, before, after, failing, expected, is_async):
    old, new = (program([STEPS[s] for s in e.split()], is_async=is_async) for e in (before, after))
    down.add(failing)
    harness = harness_of(old)
    harness.start("a", kind=old)
    assert harness.status("a") == ("failing" if failing else "waiting")
    compare(harness, expected, new)


SITUATIONS = {
    "asleep": lambda harness: harness.advance("1d"),
    "paused": lambda harness: harness.pause("a"),
    "stopped": lambda harness: harness.stop("a"),
    "unread message": lambda harness: harness.send("a", 1, topic="go", run=False),
    "node has died": lambda harness: harness.crash(),
}


@pytest.mark.parametrize("situation", SITUATIONS)
@pytest.mark.parametrize(("after", "expected"), [("pay", "passed"), ("other-pay", "diverged")])
def test_it_reaches_an_agent_in_any_situation(harness_of, situation, after, expected):
    old, new = (program([STEPS[s], STEPS["wait"]], is_async=False) for s in ("pay", after))
    harness = harness_of(old)
    harness.start("a", kind=old)
    SITUATIONS[situation](harness)
    compare(harness, expected, new)


def test_an_agent_that_has_not_run_or_has_an_unknown_effect_passes(harness_of):
    kind = program([STEPS["pay"]], is_async=False)
    down.add("pay")
    harness = harness_of(kind)
    harness.start("unknown", kind=kind)
    harness.advance(5)
    harness.start("new", kind=kind, run=False)
    assert (harness.status("unknown"), harness.status("new")) == ("stopped", "pending")
    assert [each.outcome for each in verdicts(harness, kind).values()] == ["passed"] * 2


def test_a_function_whose_turns_have_no_operation_passes(harness_of):
    harness = harness_of(kind := order(lambda ctx: headwater.AGAIN, pause="1h"))
    harness.start("a", kind=kind)
    compare(harness, "passed", kind)


def test_a_wait_that_is_due_does_not_end_without_the_message_in_the_real_inbox(harness_of):
    @order
    def kind(ctx):
        return ctx.receive("go", timeout=0.001).payload

    harness = harness_of(kind)
    harness.start("a", kind=kind)
    harness.send("a", 1, topic="go", run=False)
    compare(harness, "passed", kind)


def test_it_looks_past_a_completed_saga_and_makes_no_undo_call(harness_of):
    def with_saga(*later):
        def body(ctx):
            with ctx.saga() as saga:
                ctx.run(book, 1)
                saga.undo(refund, 1)
            with ctx.saga() as saga:
                ctx.run(pay, *later)
                saga.undo(refund, 2, idempotent=True)
                ctx.receive("go")

        return order(body)

    harness = harness_of(old := with_saga(1))
    harness.start("a", kind=old)
    assert verdicts(harness, with_saga(2))["a"].outcome == "diverged"
    harness.cancel("a", run=False)
    assert verdicts(harness, old)["a"].outcome == "passed"
    down.add("refund")
    harness.advance(0)
    assert made == ["book", "pay", "refund"]
    compare(harness, "passed", old)
    assert harness.status("a") == "cancelled"


@headwater.function
def helper(ctx):
    ctx.receive("never")


def parent(*tasks):
    def body(ctx):
        message = ctx.receive()
        ctx.reply(message, "begun")
        try:
            ctx.gather([ctx.spawn("helper", task) for task in tasks])
        finally:
            ctx.run(refund, idempotent=True)

    return order(body)


@pytest.mark.parametrize(("tasks", "expected"), [((1, 2), "passed"), ((1, 3), "diverged")])
def test_a_parent_that_waits_for_its_children(harness_of, tasks, expected):
    harness = harness_of(old := parent(1, 2), helper)
    harness.send("a", "hello", start=old)
    harness.cancel(harness.agents(kind=helper)[0])
    compare(harness, expected, parent(*tasks), helper)


def test_a_stopped_turn_makes_no_clean_up_call(harness_of):
    harness = harness_of(kind := parent(1), helper)
    harness.send("a", "hello", start=kind)
    down.add("refund")
    harness.stop_turn("a")
    assert made == ["refund"]
    compare(harness, "passed", kind, helper)


@pytest.mark.parametrize(("amount", "expected"), [(1, "passed"), (2, "diverged")])
def test_a_task_that_would_repeat_its_call_does_not_hide_a_siblings_divergence(
    harness_of, amount, expected
):
    slots = headwater.Limit("bank", concurrency=2)

    def parallel(amount):
        async def limited(ctx, *call):
            async with slots:
                await ctx.run(*call, idempotent=True)

        async def body(ctx):
            key = ctx.uuid()
            await asyncio.gather(ctx.read(look, 1), ctx.read(look, 2))
            await asyncio.gather(limited(ctx, book, key), limited(ctx, pay, key, amount))

        return order(body)

    down.update({"book", "pay"})
    harness = harness_of(old := parallel(1))
    harness.start("a", kind=old)
    assert sorted(made) == ["book", "look", "look", "pay"]
    compare(harness, expected, parallel(amount))


@pytest.mark.parametrize(
    ("upgrade", "expected"),
    [
        (lambda state: state.data.update(cents=state.data.pop("amount")), "passed"),
        (lambda state: state.data.update(cents=100 * state.data.pop("amount")), "diverged"),
        (lambda state: state.data.pop("price"), "failed"),
    ],
)
def test_it_upgrades_the_copy_first(harness_of, upgrade, expected):
    def paying(name, **options):
        def body(ctx):
            if name not in ctx.data:
                ctx.data[name] = 5
                return headwater.AGAIN
            ctx.run(pay, ctx.data[name])
            return ctx.receive("go").payload

        return order(body, **options)

    harness = harness_of(old := paying("amount"))
    harness.start("a", kind=old)
    (migrations := headwater.Migrations()).upgrade(from_version=1)(upgrade)
    compare(harness, expected, paying("cents", migrations=migrations))


@dataclass
class Quote:
    price: int


def test_a_result_that_no_longer_loads_and_an_exception_are_listed_with_their_lines(harness_of):
    def quoting(types, read=lambda quote: quote.price):
        def quote():
            return Quote(5)

        def body(ctx):
            read(ctx.read(quote))
            ctx.receive("go")

        return order(body, types=types)

    harness = harness_of(old := quoting([Quote]))
    harness.start("a", kind=old)
    assert line_of(old, "ctx.read") in verdicts(harness, quoting([]))["a"].problem
    broken = lambda quote: quote.cents  # noqa: E731
    assert compare(harness, "failed", quoting([Quote], broken)).problem == (
        f"{__file__}:{broken.__code__.co_firstlineno}: "
        "AttributeError: 'Quote' object has no attribute 'cents'"
    )


def test_it_skips_classes_reports_absent_kinds_and_knows_former_kinds(harness_of):
    class Counter(headwater.HostedAgent):
        def step(self, agent):
            look()
            return headwater.Wait()

    old = program([STEPS["pay"], STEPS["wait"]], is_async=False)
    harness = harness_of(old, helper, Counter)
    for name, kind in {"a": old, "finished": old, "class": Counter, "absent": helper}.items():
        harness.start(name, kind=kind)
    harness.send("finished", 1, topic="go")
    renamed = headwater.function(lambda ctx: None, kind="sale", former_kinds=["order"])
    found = verdicts(harness, renamed, Counter).values()
    assert {(each.agent_id, each.kind, each.outcome) for each in found} == {
        ("a", "order", "diverged"),
        ("class", "Counter", "skipped"),
        ("absent", "helper", "skipped"),
    }
    assert {each.agent_id for each in found if each.problem} == {"a", "absent"}
    for each in verdicts(harness, old, Counter, ids=["finished", "class"]).values():
        assert each.outcome == "skipped" and "rerun" in each.problem
    with pytest.raises(AgentNotFound):
        verdicts(harness, old, ids=["a", "typo"])


def test_a_state_that_cannot_be_read_does_not_pass(harness_of, monkeypatch):
    harness = harness_of(helper)
    harness.start("a", kind=helper)
    lost = headwater.Failed(agent_id="a", error=Unprovable("its snapshots are damaged"))
    monkeypatch.setattr(dry_run, "recover_many", lambda *_: [lost])
    verdict = verdicts(harness, helper)["a"]
    assert verdict.outcome == "unknown"
    assert verdict.problem == "its state cannot be read: its snapshots are damaged"


def test_a_rerun_that_hangs_is_listed_with_its_line_and_ends_the_check(harness_of):
    harness, released = harness_of(helper), threading.Event()
    harness.start("a", kind=helper)
    harness.start("b", kind=helper)

    @headwater.function(kind="helper", deadline=0.5)
    def hanging(ctx):
        released.wait(60)

    try:
        (verdict,) = verdicts(harness, hanging).values()
    finally:
        released.set()
    assert verdict.outcome == "hung"
    assert verdict.problem.startswith(f"{line_of(hanging, 'released')} the rerun took longer than")


def test_a_dry_run_finds_a_changed_record_and_produces_none(harness_of):
    def writing(text):
        async def body(ctx):
            await ctx.produce("out", text)
            await ctx.receive()
            await ctx.produce("out", "end")

        return order(body)

    harness = harness_of(writing("old"))
    harness.start("a", kind="order")
    harness.send("a", "go", run=False)
    assert verdicts(harness, writing("old"))["a"].outcome == "passed"
    assert verdicts(harness, writing("new"))["a"].outcome == "diverged"
    assert [each.value for each in harness.sent("out")] == [b"old"]
