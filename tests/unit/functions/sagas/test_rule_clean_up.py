"""Rule 5: a cancellation or stop raises `Cancelled` at each new operation, except in clean-up."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

import headwater
from headwater import Cancelled
from headwater.testing import Harness
from tests.support.suppliers import SoldOut
from tests.unit.functions.books import (
    ENDED,
    Bank,
    cancelled_or_stopped,
    directly,
    in_group,
    in_nested_task,
    in_task,
    interrupt,
    running,
)

OPERATIONS = {
    "run": lambda ctx, bank: ctx.run(bank.charge),
    "idempotent": lambda ctx, bank: ctx.run(bank.charge, idempotent=True),
    "read": lambda ctx, bank: ctx.read(bank.quote),
    "model": lambda ctx, bank: ctx.model(bank.quote),
    "task": lambda ctx, bank: in_task(lambda: ctx.run(bank.charge)),
    "sleep": lambda ctx, _: ctx.sleep("1d"),
    "ask": lambda ctx, _: ctx.ask("approval"),
}


@cancelled_or_stopped
@pytest.mark.parametrize("operation", OPERATIONS.values(), ids=OPERATIONS)
def test_each_new_operation_below_a_handler_is_cancelled_again(operation, end):
    async def work(ctx):
        with suppress(Cancelled):
            await ctx.sleep("30d")
        try:
            await operation(ctx, bank)
        except Cancelled:
            await ctx.run(bank.mail)

    bank = Bank()
    with running(work) as h:
        assert (interrupt(h, end, bank), bank.requests) == (ENDED[end], ["mail"])


async def in_except(body, clean_up):
    try:
        await body()
    except SoldOut:
        await clean_up()


async def in_except_cancelled(body, clean_up):
    try:
        await body()
    except SoldOut, Cancelled:
        await clean_up()


async def in_except_everything(body, clean_up):
    try:
        await body()
    except BaseException:
        await clean_up()
        raise


async def in_finally(body, clean_up):
    try:
        await body()
    finally:
        await clean_up()


async def in_aexit(body, clean_up):
    class Guard:
        async def __aenter__(self):
            pass

        async def __aexit__(self, *_):
            await clean_up()

    async with Guard():
        await body()


async def in_generator(body, clean_up):
    @asynccontextmanager
    async def guard():
        try:
            yield
        finally:
            await clean_up()

    async with guard():
        await body()


async def in_exit_stack(body, clean_up):
    async with AsyncExitStack() as stack:
        stack.push_async_callback(clean_up)
        await body()


def refunding(ctx, bank, place):
    """Two refunds, each after a call that looks up its fee."""

    async def give_back(item):
        await ctx.run(bank.quote, item, idempotent=True)
        await ctx.run(bank.refund, item, idempotent=True)

    async def clean_up():
        if place is asyncio.gather:
            await asyncio.gather(give_back("flight"), give_back("hotel"))
        else:
            await place(lambda: give_back("flight"))
            await place(lambda: give_back("hotel"))

    return clean_up


@pytest.mark.parametrize(
    ("place", "end"),
    [
        (directly, "cancel"),
        (asyncio.gather, "cancel"),
        (in_group, "stop_turn"),
        (in_nested_task, "cancel"),
    ],
)
@pytest.mark.parametrize("block", [in_except, in_finally, in_aexit, in_generator, in_exit_stack])
def test_clean_up_code_that_has_begun_makes_all_its_calls(block, place, end):
    async def work(ctx):
        await block(
            lambda: ctx.run(bank.ship, "sold out", raises=SoldOut), refunding(ctx, bank, place)
        )
        await ctx.sleep("1d")

    bank = Bank(down=["quote"])
    with running(work) as h:
        assert (interrupt(h, end, bank), bank.books) == (ENDED[end], ["refund", "refund"])


@cancelled_or_stopped
@pytest.mark.parametrize("block", [in_except_cancelled, in_finally, in_aexit, in_exit_stack])
def test_clean_up_code_that_a_cancellation_begins_makes_its_calls_in_tasks(block, end):
    async def work(ctx):
        await block(lambda: ctx.sleep("30d"), refunding(ctx, bank, asyncio.gather))

    bank = Bank()
    with running(work) as h:
        assert (interrupt(h, end, bank), bank.books) == (ENDED[end], ["refund", "refund"])


@pytest.mark.parametrize("has_begun", [False, True])
def test_the_exit_of_a_plain_context_manager_makes_its_calls(has_begun):
    @headwater.function
    def order(ctx):
        class Guard:
            def __enter__(self):
                pass

            def __exit__(self, *_):
                ctx.run(bank.quote, idempotent=True)
                ctx.run(bank.refund)

        with Guard():
            if not has_begun:
                ctx.sleep("30d")
        ctx.run(bank.ship)

    bank = Bank(down=["quote"])
    with Harness(order, retry=True) as h:
        h.start("o", kind=order)
        assert (interrupt(h, "cancel", bank), bank.books) == ("cancelled", ["refund"])


def test_a_task_that_a_handler_only_awaits_is_cancelled():
    async def work(ctx):
        async def purchase():
            await ctx.run(bank.quote, idempotent=True)
            await ctx.run(bank.charge)

        task = asyncio.create_task(purchase())
        await in_except(lambda: ctx.run(bank.ship, "sold out", raises=SoldOut), lambda: task)

    bank = Bank(down=["quote"])
    with running(work) as h:
        assert (interrupt(h, "cancel", bank), bank.books) == ("cancelled", [])


def test_a_task_that_a_handler_has_started_continues_after_the_handler():
    async def work(ctx):
        try:
            await ctx.run(bank.ship, "sold out", raises=SoldOut)
        except SoldOut:
            task = asyncio.create_task(refunding(ctx, bank, directly)())
        await task
        await ctx.run(bank.charge)

    bank = Bank(down=["quote"])
    with running(work) as h:
        assert (interrupt(h, "cancel", bank), bank.books) == ("cancelled", ["refund", "refund"])


@pytest.mark.parametrize(
    ("block", "cause", "is_spared"),
    [
        (in_except, "refusal", False),
        (in_except_everything, "refusal", False),
        (in_except_cancelled, "refusal", True),
        (in_except_everything, "cancellation", True),
        (in_finally, "refusal", True),
        (in_aexit, "refusal", True),
        (in_aexit, "cancellation", True),
    ],
)
def test_a_wait_in_a_handler_is_spared_only_if_it_handles_cancelled(block, cause, is_spared):
    async def work(ctx):
        async def body():
            if cause == "refusal":
                await ctx.run(bank.ship, "sold out", raises=SoldOut)
            await ctx.sleep("30d")

        async def clean_up():
            await ctx.sleep("1h")
            await ctx.run(bank.refund)

        await block(body, clean_up)

    bank = Bank()
    with running(work) as h:
        assert interrupt(h, "cancel", bank) == "cancelled" or is_spared
        assert not bank.books
        h.advance("1h")
        assert (h.status("o"), bank.books) == ("cancelled", ["refund"] if is_spared else [])


def test_a_task_factory_of_the_application_still_makes_the_tasks():
    def factory(loop, work, **options):
        made.append(work.__name__)
        return asyncio.Task(work, loop=loop, **options)

    async def work(ctx):
        if not made:
            asyncio.get_running_loop().set_task_factory(factory)
        try:
            await ctx.sleep("1d")
        finally:
            await in_task(lambda: ctx.run(bank.refund))

    bank, made = Bank(), []
    with running(work) as h:
        assert (interrupt(h, "cancel", bank), bank.books) == ("cancelled", ["refund"])
    assert "directly" in made


@pytest.mark.parametrize("start", [directly, in_task, in_group, in_nested_task])
@pytest.mark.parametrize("block", ["finally", "except", "context manager"])
def test_a_task_group_that_cancels_a_call_spares_the_tasks_of_its_clean_up(block, start):
    bank = Bank()

    async def work(ctx):
        async def slowly(reference):
            while "ship" not in bank.requests:  # noqa: ASYNC110
                await asyncio.sleep(0)
            await asyncio.sleep(0.02)  # so that the refusal comes first
            return bank.charge(reference)

        async def clean_up():
            for reference in 1, 2:
                await start(lambda: ctx.run(bank.refund, reference))  # noqa: B023

        @asynccontextmanager
        async def cleaning_up():
            try:
                yield
            finally:
                await clean_up()

        async def pay():
            if block == "context manager":
                async with cleaning_up():
                    await ctx.run(slowly, 1)
            else:
                try:
                    await ctx.run(slowly, "sold out" if block == "except" else 1, raises=SoldOut)
                except SoldOut:
                    await clean_up()
                finally:
                    if block == "finally":
                        await clean_up()
            await start(lambda: ctx.run(bank.mail))

        async with asyncio.TaskGroup() as group:
            group.create_task(pay())
            group.create_task(ctx.run(bank.ship, "sold out", raises=SoldOut))

    with running(work) as h:
        assert h.status("o") == "failed"
        assert bank.requests == ["ship", "charge", "refund", "refund"]


def test_a_task_group_still_cancels_a_task_that_does_not_await_its_clean_up():
    bank = Bank()

    async def work(ctx):
        refunds = []

        async def slowly():
            await asyncio.sleep(0.02)  # so that the refusal comes first

        async def worker():
            try:
                await ctx.run(slowly)
            finally:
                refunds.append(asyncio.create_task(ctx.run(bank.refund, 1)))
            await asyncio.Queue().get()

        async def ship():
            raise SoldOut

        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(worker())
                group.create_task(ctx.run(ship, raises=SoldOut))
        except* SoldOut:
            await asyncio.gather(*refunds)

    with Harness(kind := headwater.function(work, deadline="10s")) as h:
        h.start("o", kind=kind)
        assert (h.status("o"), bank.requests) == ("done", ["refund"])
