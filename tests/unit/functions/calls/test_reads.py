"""`ctx.read` and `ctx.model` change nothing outside, so they are repeated and interrupted."""

import asyncio
from contextlib import nullcontext
from dataclasses import dataclass

import pytest

import headwater
from tests.support.suppliers import SoldOut
from tests.unit.functions.books import ENDED, Bank, cancelled_or_stopped, deploy, interrupt, running

both_calls = pytest.mark.parametrize("method", ["read", "model"])


@dataclass
class Price:
    cents: int


def asking(bank, method, *questions, keys=(), **options):
    """Work that asks each question, and returns the answers after a wait."""

    async def work(ctx):
        call, answers = getattr(ctx, method), []
        for each, key in zip(questions, keys or [None] * len(questions), strict=True):
            answers.append(await call(bank.quote, question=each, key=key, **options))
        await ctx.sleep("1h")
        return answers

    return work


@both_calls
def test_a_read_is_repeated_after_an_error_and_then_recorded(function, method):
    bank = Bank(down=["quote"])
    with running(work := asking(bank, method, "tea", "tea"), function) as h:
        assert deploy(h, work, bank, function) == "done"
        assert h.result("o") == ["tea 2", "tea 3"]


@pytest.mark.parametrize(
    ("method", "questions", "answers"),
    [
        ("read", ["rice", "tea"], ["rice 2", "tea 1"]),
        ("model", ["a new prompt", "another"], ["tea 1", "rice 2"]),
    ],
)
def test_arguments_identify_a_read_and_order_a_model(function, method, questions, answers):
    with running(asking(bank := Bank(), method, "tea", "rice"), function) as h:
        assert deploy(h, asking(bank, method, *questions), bank, function) == "done"
        assert (h.result("o"), len(bank.requests)) == (answers, 2)


def test_each_function_of_a_model_has_its_own_order():
    def release(*functions):
        async def work(ctx):
            replies = {await ctx.model(each, "Tea"): each.__name__ for each in functions}
            await ctx.sleep("1h")
            return replies

        return work

    with running(release(str.upper, str.lower)) as h:
        deploy(h, release(str.lower, str.upper), Bank())
        assert h.result("o") == {"TEA": "upper", "tea": "lower"}


def test_a_model_encodes_only_the_ends_of_a_conversation(function):
    accessed = []

    @dataclass
    class Prompt:
        text: str

        def __getattribute__(self, name):
            if name in ("text", "__dict__"):
                accessed.append(name)
            return super().__getattribute__(name)

    async def work(ctx):
        reply = await ctx.model(len, ["first", Prompt("tea"), "last"])
        await ctx.sleep("1h")
        return reply

    with running(work, function) as h:
        h.advance("2h")
        assert (h.result("o"), accessed) == (3, [])


def test_a_model_in_another_task_is_identified_by_its_arguments():
    questions = ["tea", "rice"]

    async def work(ctx):
        async def ask(question):
            return question, await ctx.model(str.upper, question)

        replies = dict(await asyncio.gather(*map(ask, questions)))
        await ctx.sleep("1h")
        return replies

    with running(work) as h:
        questions.reverse()
        h.advance("2h")
        assert h.result("o") == {"tea": "TEA", "rice": "RICE"}


@both_calls
@pytest.mark.parametrize(("keys", "answers"), [("ba", ["rice 2", "tea 1"]), ("b", ["rice 2"])])
def test_keys_let_a_deploy_change_reorder_and_remove_reads(method, keys, answers):
    with running(asking(bank := Bank(), method, "tea", "rice", keys="ab")) as h:
        assert deploy(h, asking(bank, method, *keys, keys=keys), bank) == "done"
        assert h.result("o") == answers


@both_calls
def test_a_read_takes_raises_and_result_type(function, method):
    async def work(ctx):
        try:
            await getattr(ctx, method)(bank.quote, "sold out", raises=SoldOut)
        except SoldOut:
            price = await getattr(ctx, method)(lambda: Price(5), result_type=Price)
        await ctx.sleep("1h")
        return price == Price(5)

    bank = Bank()
    with running(work, function) as h:
        h.advance("2h")
        assert (h.result("o"), bank.requests) == (True, ["quote"])


@both_calls
@cancelled_or_stopped
@pytest.mark.parametrize("in_saga", [False, True])
def test_a_clean_up_does_not_repeat_a_failed_read(method, end, in_saga):
    async def work(ctx):
        async with ctx.saga() if in_saga else nullcontext():
            await getattr(ctx, method)(bank.quote)

    bank = Bank(down=["quote"])
    with running(work) as h:
        assert (interrupt(h, end, bank), bank.requests) == (ENDED[end], ["quote"])


@both_calls
@pytest.mark.parametrize("in_saga", [False, True])
def test_a_stop_interrupts_a_running_read_that_has_not_streamed(method, in_saga):
    async def search(invoice):
        steps.append("began")
        h.stop_turn("o", run=False)
        await asyncio.sleep(3)
        steps.append("ended")

    async def work(ctx):
        await ctx.sleep("1s")
        try:
            async with ctx.saga() if in_saga else nullcontext():
                await getattr(ctx, method)(search, "invoice-7")
        except headwater.Cancelled:
            ctx.data["was_cancelled"] = True
            raise

    steps = []
    with running(work) as h:
        h.advance("1m")
        assert (steps, h.state("o").data) == (["began"], {"was_cancelled": True})


@both_calls
def test_an_idempotent_effect_that_becomes_a_read_keeps_its_record(function, method):
    questions = "tea", "rice", "tea"
    with running(asking(bank := Bank(), "run", *questions, idempotent=True), function) as h:
        assert deploy(h, asking(bank, method, *questions), bank, function) == "done"
        assert h.result("o") == ["tea 1", "rice 2", "tea 3"]
