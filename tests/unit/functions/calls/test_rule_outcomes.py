"""Rule 1: an effect that has begun gets its outcome before its caller continues or is cancelled."""

import asyncio
from contextlib import nullcontext
from functools import partial

import pytest

import headwater
from tests.support.suppliers import SoldOut
from tests.unit.functions.books import (
    ENDED,
    Bank,
    cancelled_or_stopped,
    decide,
    directly,
    in_group,
    in_task,
    interrupt,
    running,
)


def shipping(bank, ship):
    """Work that refunds its charge only if the goods were not shipped."""

    async def work(ctx):
        await ctx.run(bank.charge, idempotent=True)
        try:
            await ship(ctx)
        except SoldOut, headwater.Cancelled:
            await ctx.run(bank.refund, idempotent=True)
            raise
        await ctx.sleep("30d")

    return work


SHIPMENTS = {
    "uuid": lambda ctx, bank: ctx.run(bank.ship, ctx.uuid(), idempotent=True),
    "no arguments": lambda ctx, bank: ctx.run(bank.ship, idempotent=True),
    "lambda": lambda ctx, bank: ctx.run(lambda: bank.ship("order-1"), idempotent=True),
    "items": lambda ctx, bank: ctx.run(bank.ship, [{"content": "tea"}], idempotent=True),
    "task": lambda ctx, bank: in_task(lambda: ctx.run(bank.ship, idempotent=True)),
    "check": lambda ctx, bank: ctx.run(bank.ship, check=lambda: "shipped"),
}


@cancelled_or_stopped
@pytest.mark.parametrize("ship", SHIPMENTS.values(), ids=SHIPMENTS)
def test_a_shipment_whose_reply_was_lost_is_not_refunded(ship, end):
    bank = Bank(silent=["ship"])
    with running(shipping(bank, partial(ship, bank=bank))) as h:
        assert (interrupt(h, end, bank), bank.books) == (ENDED[end], ["charge", "ship"])


def test_a_shipment_that_is_refused_in_its_repetition_is_refunded(function):
    def ship(ctx):
        return ctx.run(bank.ship, "sold out", idempotent=True, raises=SoldOut)

    with running(shipping(bank := Bank(down=["ship"]), ship), function) as h:
        assert (interrupt(h, "cancel", bank), bank.books) == ("cancelled", ["charge", "refund"])
    assert bank.requests == ["charge", "ship", "ship", "refund"]


@pytest.mark.parametrize(("result", "last"), [("shipped", "ship"), (None, "refund")])
def test_a_person_gives_the_outcome_before_the_handler_runs(result, last):
    bank = Bank(silent=["ship"]) if result else Bank(down=["ship"])
    with running(shipping(bank, lambda ctx: ctx.run(bank.ship))) as h:
        assert interrupt(h, "cancel", bank) == "stopped"
        assert "refund" not in bank.books
        decide(h, result)
        assert (h.status("o"), bank.books) == ("cancelled", ["charge", last])


def test_outside_a_saga_a_clean_up_names_an_effect_after_five_attempts(function):
    bank = Bank(down=["ship"])
    with running(shipping(bank, lambda ctx: ctx.run(bank.ship, idempotent=True)), function) as h:
        h.cancel("o")
        h.advance("1h")
        with pytest.raises(headwater.AgentCancelled, match="ship"):
            h.result("o")
    assert bank.requests.count("ship") in (5, 6)  # the attempt before the clean-up may count


@pytest.mark.parametrize("place", [directly, in_task])
@pytest.mark.parametrize("by_helper", [False, True])
def test_a_sagas_charge_is_refunded_after_an_outage_wherever_its_undo_is(by_helper, place):
    def refund_on_failure(saga, *given):
        saga.undo(*given)

    async def work(ctx):
        async with ctx.saga() as saga:
            register = partial(refund_on_failure, saga) if by_helper else saga.undo
            receipt = await place(lambda: ctx.run(bank.charge, ctx.uuid(), idempotent=True))
            register(bank.refund, receipt)
            await ctx.sleep("30d")

    bank = Bank(silent=["charge"])
    with running(work) as h:
        h.cancel("o")
        h.advance("5m")
        bank.mend()
        h.advance("2m")
        assert (h.status("o"), bank.books) == ("cancelled", ["charge", "refund"])


@pytest.mark.parametrize("outage", ["5m", pytest.param("25h", marks=pytest.mark.long)])
def test_a_saga_repeats_an_effect_without_an_undo_for_a_day_while_its_undos_go_ahead(outage):
    async def work(ctx):
        async with ctx.saga() as saga:
            saga.undo(bank.refund, await ctx.run(bank.charge))
            await ctx.run(bank.mail, idempotent=True)

    bank = Bank(down=["mail"])
    with running(work) as h:
        h.cancel("o")
        h.advance(outage)
        assert bank.requests[: bank.requests.index("refund")].count("mail") in (5, 6)
        bank.mend()
        h.advance("2m")
        with pytest.raises(headwater.AgentCancelled) as ended:
            h.result("o")
    has_given_up = outage == "25h"
    assert ("not known whether mail" if has_given_up else "no undo for mail") in str(ended.value)
    assert ("mail" in bank.books) is not has_given_up


def test_a_task_that_its_group_cancels_gets_the_outcome_of_its_effect():
    began = asyncio.Event()

    async def ship():
        began.set()
        await asyncio.sleep(0.02)
        return bank.ship()

    async def refuse():
        await began.wait()
        raise SoldOut

    async def work(ctx):
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(directly(lambda: ctx.run(ship, idempotent=True)))
                group.create_task(directly(lambda: ctx.run(refuse, raises=SoldOut)))
        except* SoldOut:
            await ctx.run(bank.mail)

    bank = Bank(silent=["ship"])
    with running(work) as h:
        bank.mend()
        h.advance("1m")
        assert (h.status("o"), bank.requests) == ("done", ["ship", "ship", "mail"])


@cancelled_or_stopped
@pytest.mark.parametrize("place", [directly, in_group])
def test_no_clean_up_repeats_a_call_with_recorded_effects_inside(end, place):
    def framework(request):
        runs.append(request)
        for tool in (bank.mail, bank.quote, bank.charge):
            with headwater.current_agent().effect(tool.__name__, idempotent=True) as effect:
                effect.run(tool)

    async def work(ctx):
        await place(lambda: ctx.run(framework, "order-1", idempotent=True))

    bank, runs = Bank(down=["quote"]), []
    with running(work) as h:
        assert (interrupt(h, end, bank), bank.books, len(runs)) == (ENDED[end], ["mail"], 1)


@pytest.mark.parametrize("in_saga", [False, True])
def test_a_cancellation_begins_no_tool_of_a_framework_whose_first_call_had_failed(in_saga):
    def framework():
        for tool in (bank.quote, bank.charge):
            with headwater.current_agent().effect(tool.__name__, idempotent=True) as effect:
                effect.run(tool)

    async def work(ctx):
        async with ctx.saga() if in_saga else nullcontext():
            await ctx.run(framework, idempotent=True)

    bank = Bank(down=["quote"])
    with running(work) as h:
        assert (interrupt(h, "cancel", bank), bank.books) == ("cancelled", [])
        with pytest.raises(headwater.AgentCancelled) as caught:
            h.result("o")
    assert ("framework~" in str(caught.value)) == in_saga
