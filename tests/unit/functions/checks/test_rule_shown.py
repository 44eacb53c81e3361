"""What others have seen stays: published values, replies and questions."""

import asyncio
import uuid
from dataclasses import dataclass, field

import pydantic
import pytest
from langchain_core.messages import HumanMessage
from pydantic_ai.messages import ModelRequest

import headwater
from headwater.testing import Harness, crash_at_every_point
from tests.unit.functions.books import Bank, deploy, order_of, running


def test_a_rerun_that_publishes_another_value_pauses_until_the_value_is_back(function):
    async def work(ctx):
        ctx.publish(cents=rates[-1])
        await ctx.sleep("1m")
        ctx.publish(cents=0)
        await ctx.sleep("1h")
        await ctx.run(bank.charge, rates[-1])

    bank, rates = Bank(), [90]
    with running(work, function) as h:
        h.advance("2m")
        rates.append(110)
        assert deploy(h, work, bank, function) == "paused"
        line = f"test_rule_shown.py:{work.__code__.co_firstlineno + 1}"
        assert f"{line}: ctx.publish(cents=) has another value" in h.hw.locate("o").reason
        rates.pop()
        assert (deploy(h, work, bank, function), bank.entries) == ("done", [("charge", 90)])


def test_since_continues_an_agent_whose_only_record_is_a_published_value(function):
    def release(stage):
        async def work(ctx):
            ctx.publish(stage=stage(ctx))
            await ctx.read(bank.quote)

        return work

    bank = Bank(down=["quote"])
    with running(release(lambda _: "old"), function) as h:
        assert deploy(h, release(lambda _: "new"), bank, function) == "paused"
        mended = release(lambda ctx: "new" if ctx.since("stage") else "old")
        assert (deploy(h, mended, bank, function), h.state("o").data) == ("done", {"stage": "old"})


def test_a_deploy_may_change_a_value_that_was_never_stored_and_publish_other_keys(function):
    def release(first, **more):
        async def work(ctx):
            ctx.publish(stage=first, **more)
            ctx.publish(stage="waiting")
            await ctx.sleep("1h")

        return work

    with running(release("a"), function) as h:
        assert deploy(h, release("b", other=1), Bank(), function) == "done"


def test_a_retry_does_not_compare_what_a_clean_up_has_published():
    async def work(ctx):
        try:
            await ctx.sleep("1h")
        except headwater.Cancelled:
            ctx.publish(stage="cancelled")
            raise
        ctx.publish(stage="shipped")

    with running(work) as h:
        h.cancel("o")
        h.hw.fork("o", h.hw.recover("o").version, "fork")
        h.start("fork", kind="order")
        h.advance("2h")
        assert h.state("fork").data == {"stage": "shipped"}


def test_parallel_progress_is_the_same_after_any_crash():
    async def work(ctx):
        done = []

        async def look_up(name):
            done.append(await ctx.read(str.upper, name))
            ctx.publish(done=[*done])

        await asyncio.gather(*map(look_up, "abc"))
        await ctx.sleep("1s")

    def scenario(h):
        h.start("o", kind="order")
        h.send("o", "go", topic="user", key="go")
        h.advance("1m")
        assert (h.status("o"), sorted(h.state("o").data["done"])) == ("done", ["A", "B", "C"])

    crash_at_every_point(scenario, order_of(work))


@pytest.mark.parametrize(("how", "status"), [("call", "paused"), ("send", "done")])
def test_a_rerun_must_give_a_caller_the_same_reply(function, how, status):
    @function
    async def shop(ctx, task):
        ctx.reply(await ctx.receive("price"), prices[-1])
        await ctx.sleep("1h")

    prices = [90]
    with Harness(shop, retry=True) as h:
        h.start("s", kind=shop)
        getattr(h.hw, how)("s", None, topic="price")
        h.advance("1m")
        prices.append(110)
        h.advance("2h")
        assert h.status("s") == status


@dataclass
class Offer:
    cents: int
    items: list = field(default_factory=list)
    id: uuid.UUID = field(default_factory=uuid.uuid4)


class Proposal(pydantic.BaseModel):
    cents: int
    items: list = pydantic.Field(default_factory=lambda: ["tea"])
    id: str = pydantic.Field(default_factory=lambda: uuid.uuid4().hex)


def prompt(cents, items):
    return ModelRequest.user_text_prompt(f"{cents} {items}")


def message(cents, items):
    return HumanMessage(f"{cents} {items}")


@pytest.mark.parametrize("cls", [Offer, Proposal, prompt, message])
@pytest.mark.parametrize("shown_by", ["publish", "ask"])
@pytest.mark.parametrize("change", [{}, {"cents": 2}, {"items": ["rice"]}])
def test_only_generated_fields_may_differ(cls, shown_by, change):
    @headwater.function(types=[Offer, Proposal, ModelRequest, HumanMessage])
    async def order(ctx):
        if shown_by == "publish":
            ctx.publish(offer=cls(**fields))
        await ctx.ask("approval", cls(**fields) if shown_by == "ask" else None)

    fields = {"cents": 1, "items": ["tea"]}
    with Harness(order, retry=True) as h:
        h.start("o", kind=order)
        [question] = h.state("o").data["interrupts"]
        fields |= change
        h.send("o", True, topic=question["id"])
        h.advance("1m")
        assert h.status("o") == ("paused" if change else "done")
