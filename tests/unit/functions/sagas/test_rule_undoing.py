"""Rule 4: exceptions, and the place where a `Failed` was made, decide whether a saga is undone."""

import importlib
import py_compile
import sys
from contextlib import asynccontextmanager, suppress

import pytest

import headwater
from headwater import Failed
from headwater.testing import Harness
from tests.support.suppliers import SoldOut
from tests.unit.functions.books import Bank, directly, in_task, running


async def pay(ctx, saga, bank):
    saga.undo(bank.refund, await ctx.run(bank.charge))


def rejection():
    return Failed("not approved")


async def returns_it(ctx, bank):
    async with ctx.saga() as saga:
        await pay(ctx, saga, bank)
        if not await ctx.ask("approval", "Ship it?", timeout="1m", default=False):
            return Failed("not approved")
    return "ordered"


async def returns_a_helpers(ctx, bank):
    async with ctx.saga() as saga:
        await pay(ctx, saga, bank)
        return rejection()


async def returns_a_tasks(ctx, bank):
    async def review():
        return rejection()

    async with ctx.saga() as saga:
        await pay(ctx, saga, bank)
        return await in_task(review)


async def returns_an_inner_blocks(ctx, bank):
    async with ctx.saga() as outer:
        await pay(ctx, outer, bank)
        async with ctx.saga():
            return rejection()


@asynccontextmanager
async def paid(ctx, bank):
    async with ctx.saga() as saga:
        await pay(ctx, saga, bank)
        yield


async def returns_through_a_context_manager(ctx, bank):
    async with paid(ctx, bank):
        return rejection()


@pytest.mark.parametrize("then", ["nothing", "a call", "a wait"])
@pytest.mark.parametrize(
    ("purchase", "place"),
    [
        (returns_it, directly),
        (returns_a_helpers, directly),
        (returns_a_helpers, in_task),
        (returns_a_tasks, directly),
        (returns_an_inner_blocks, directly),
        (returns_through_a_context_manager, directly),
        (returns_through_a_context_manager, in_task),
    ],
)
def test_a_failure_that_was_made_inside_the_block_undoes_it(purchase, place, then):
    async def work(ctx):
        outcome = await place(lambda: purchase(ctx, bank))
        if then == "a call":
            await ctx.run(str.upper, "your order has been decided", idempotent=True)
        elif then == "a wait":
            await ctx.sleep("1m")
        return outcome

    bank = Bank()
    with running(work) as h:
        h.advance("1h")
        assert (h.status("o"), bank.requests) == ("failed", ["charge", "refund"])


async def completes(ctx, bank):
    async with ctx.saga() as saga:
        await pay(ctx, saga, bank)
        await ctx.run(bank.ship)


async def completes_past_a_return(ctx, bank):
    async with ctx.saga() as saga:
        await pay(ctx, saga, bank)
        if not await ctx.run(bank.ship):
            return rejection()
    return None


async def completes_with_a_failure_in_a_variable(ctx, bank):
    async with ctx.saga() as saga:
        await pay(ctx, saga, bank)
        await ctx.run(bank.ship)
        problems = [Failed("shipped, but there is no address for the invoice")]
    return problems[0]


async def completes_in_a_context_manager(ctx, bank):
    async with paid(ctx, bank):
        await ctx.run(bank.ship)


@pytest.mark.parametrize(
    "purchase",
    [
        completes,
        completes_past_a_return,
        completes_with_a_failure_in_a_variable,
        completes_in_a_context_manager,
    ],
)
def test_a_completed_saga_stays_when_the_turn_fails(function, purchase):
    async def work(ctx):
        outcome = await purchase(ctx, bank)
        return outcome if isinstance(outcome, Failed) else Failed("no address for the invoice")

    bank = Bank()
    with running(work, function) as h:
        assert (h.status("o"), bank.requests) == ("failed", ["charge", "ship"])


def test_a_failure_undoes_only_the_blocks_around_its_construction(function):
    async def work(ctx):
        await completes_past_a_return(ctx, kept)
        outcome = await returns_a_helpers(ctx, undone)
        await completes_past_a_return(ctx, kept)
        return outcome

    kept, undone = Bank(), Bank()
    with running(work, function):
        assert (kept.books, undone.books) == (["charge", "ship"], ["charge", "refund"])


def test_a_failure_that_does_not_end_the_turn_undoes_nothing(function):
    async def work(ctx):
        return (await returns_a_helpers(ctx, bank)).reason

    bank = Bank()
    with running(work, function) as h:
        assert (h.result("o"), bank.requests) == ("not approved", ["charge"])


@pytest.mark.parametrize("place", [directly, in_task])
@pytest.mark.parametrize(
    ("leaves", "caught", "books"),
    [
        ("a refusal", (), ["charge", "refund"]),
        ("a refusal", SoldOut, ["charge", "refund", "mail"]),
        ("a cancellation", (), ["charge", "refund"]),
        ("a bug", KeyError, ["charge", "refund", "mail"]),
        ("a bug", (), ["charge"]),
    ],
)
def test_an_exception_undoes_the_saga_unless_it_is_an_uncaught_bug(place, leaves, caught, books):
    async def purchase(ctx):
        async with paid(ctx, bank):
            if leaves == "a bug":
                raise KeyError
            key = "sold out" if leaves == "a refusal" else 1
            await ctx.run(bank.quote, key, raises=SoldOut, idempotent=True)
            await ctx.run(bank.ship)

    async def work(ctx):
        with suppress(caught):
            await place(lambda: purchase(ctx))
        await ctx.run(bank.mail)

    bank = Bank(down=["quote"] if leaves == "a cancellation" else [])
    with running(work) as h:
        if leaves == "a cancellation":
            h.cancel("o", run=False)
        bank.mend()
        h.advance("5s")
    assert bank.books == books


class Hold:
    """It refunds when its block ends."""

    def __init__(self, ctx, bank):
        self.ctx, self.bank = ctx, bank

    def __enter__(self):
        self.ctx.run(self.bank.charge)

    def __exit__(self, *_):
        self.ctx.run(self.bank.refund)

    async def __aenter__(self):
        await self.ctx.run(self.bank.charge)

    async def __aexit__(self, *_):
        await self.ctx.run(self.bank.refund)


@asynccontextmanager
async def held(ctx, bank):
    await ctx.run(bank.charge)
    try:
        yield
    finally:
        await ctx.run(bank.refund)


@pytest.mark.parametrize(("hold", "is_async"), [(Hold, True), (held, True), (Hold, False)])
def test_an_uncaught_bug_makes_no_call_on_its_way_out(hold, is_async):
    def plain(ctx):
        with hold(ctx, bank):
            ctx.run(bank.ship, customer["address"])

    async def asynchronous(ctx):
        async with hold(ctx, bank):
            await ctx.run(bank.ship, customer["address"])

    bank, customer = Bank(), {}
    with Harness(kind := headwater.function(asynchronous if is_async else plain), retry=True) as h:
        h.start("o", kind=kind)
        assert bank.requests == ["charge"]
        customer["address"] = "Main Street"
        h.advance("1m")
        assert (h.status("o"), bank.requests) == ("done", ["charge", "ship", "refund"])


SOURCE = """
import headwater

async def purchase(ctx, bank, is_approved):
    async with ctx.saga() as saga:
        saga.undo(bank.refund, await ctx.run(bank.charge))
        if not is_approved:
            return headwater.Failed("not approved")
    return headwater.Failed("paid, but the survey was not answered")
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    """It imports `SOURCE`, whose file is then unchanged, replaced, or only compiled."""

    def load(how):
        (file := tmp_path / "deployed_shop.py").write_text(SOURCE)
        if how == "compiled":
            py_compile.compile(str(file), cfile=str(file.with_suffix(".pyc")))
            file.unlink()
        monkeypatch.syspath_prepend(tmp_path)
        module = importlib.import_module(file.stem)
        if how == "replaced":
            file.write_text("# a new comment\n" + SOURCE)
        return module.purchase

    yield load
    sys.modules.pop("deployed_shop", None)


@pytest.mark.parametrize("how", ["unchanged", "replaced", "compiled"])
@pytest.mark.parametrize(("approves", "books"), [(True, ["charge"]), (False, ["charge", "refund"])])
def test_the_books_do_not_depend_on_the_source_file(load, how, approves, books):
    bank, purchase = Bank(), load(how)
    with running(lambda ctx: purchase(ctx, bank, approves)) as h:
        assert (h.status("o"), bank.requests) == ("failed", books)


def test_a_missing_source_is_reported_once(load, caplog, recwarn):
    purchase = load("compiled")
    with running(lambda ctx: purchase(ctx, Bank(), False)) as h:
        h.send("another", "go", topic="user", start="order")
    texts = [*caplog.messages, *(str(each.message) for each in recwarn)]
    assert len([each for each in texts if "source" in each or "deployed_shop" in each]) == 1


def test_the_outcome_names_a_saga_whose_failure_a_cancellation_has_overtaken():
    async def purchase(ctx):
        async with ctx.saga() as saga:
            await ctx.run(bank.charge)
            saga.undo(bank.refund)
            return Failed("no")

    async def work(ctx):
        outcome = await purchase(ctx)
        await ctx.sleep("1h")
        return outcome

    bank = Bank()
    with running(work) as h:
        h.cancel("o")
        line = purchase.__code__.co_firstlineno + 1
        with pytest.raises(headwater.AgentCancelled, match=rf"undoing.py:{line} keeps its calls"):
            h.result("o")
    assert bank.books == ["charge"]
