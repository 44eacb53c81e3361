"""Rule 2: nothing new happens behind the records."""

import asyncio
from contextlib import nullcontext

import pytest

import headwater
from tests.unit.functions.books import Bank, deploy, directly, in_task, order_of, running

pytestmark = pytest.mark.slow


def steps_of(bank, *names):
    """Work that takes the named steps in order."""

    def framework(is_idempotent):
        with headwater.current_agent().effect("tool", idempotent=is_idempotent) as effect:
            effect.run(bank.charge)

    steps = {
        "pay": lambda ctx: ctx.run(bank.charge),
        "charge": lambda ctx: ctx.run(bank.charge, idempotent=True),
        "charge 2": lambda ctx: ctx.run(bank.charge, 2, idempotent=True),
        "mail": lambda ctx: ctx.run(bank.mail, idempotent=True),
        "ship": lambda ctx: ctx.run(bank.ship, idempotent=True),
        "read": lambda ctx: ctx.read(bank.quote),
        "read 2": lambda ctx: ctx.read(bank.quote, 2),
        "model": lambda ctx: ctx.model(bank.quote),
        "uuid": lambda ctx: ctx.run(str, ctx.uuid(), idempotent=True),
        "wait": lambda ctx: ctx.sleep("1h"),
        "tasks": lambda ctx: asyncio.gather(*(ctx.run(str, n, idempotent=True) for n in (1, 2))),
        "paying framework": lambda ctx: ctx.run(framework, False, idempotent=True),
        "idempotent framework": lambda ctx: ctx.run(framework, True, idempotent=True),
    }

    async def work(ctx):
        for name in names:
            await steps[name](ctx)

    return work


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("pay, mail, ship", "mail, pay, ship"),
        ("charge, mail, wait", "mail, charge, wait, ship"),
        ("read, ship", "ship"),
        ("read, ship", "ship, read 2"),
        ("read, pay, wait", "pay, wait, ship"),
    ],
)
def test_a_rerun_may_reorder_its_records_and_leave_out_reads(old, new):
    bank = Bank(down=["ship"])
    with running(steps_of(bank, *old.split(", "))) as h:
        assert deploy(h, steps_of(bank, *new.split(", ")), bank) == "done"
    assert bank.requests.count("charge") <= 1


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("pay, wait", "wait, ship"),
        ("pay, wait", "read, pay, wait"),
        ("pay, wait", "model, pay, wait"),
        ("pay, mail, ship", "mail, ship"),
        ("charge, ship", "ship"),
        ("charge, ship", "charge 2, ship"),
        ("charge, ship", "mail, charge, ship"),
        ("charge, ship", "wait, charge, ship"),
        ("charge, read, ship", "read, ship"),
        ("charge, mail, ship", "charge 2, mail, ship"),
        ("tasks, charge, mail, ship", "tasks, mail, ship"),
        ("paying framework, wait", "wait, ship"),
        ("charge, wait", "wait, ship"),
        ("tasks, charge, wait", "tasks, wait, ship"),
        ("idempotent framework, wait", "wait, ship"),
        ("charge, mail, ship", "mail, ship"),
        ("charge, ship", "charge, mail"),
        ("uuid, ship", "uuid, mail"),
    ],
)
def test_an_unused_record_pauses_the_agent_before_anything_new(old, new):
    bank = Bank(down=["ship"])
    with running(work := steps_of(bank, *old.split(", ")), effects_wait="50ms") as h:
        before = [*bank.requests]
        assert deploy(h, steps_of(bank, *new.split(", ")), bank) == "paused"
        assert bank.requests == before
        assert (deploy(h, work, bank), bank.requests.count("charge")) == ("done", "uuid" not in old)


@pytest.mark.parametrize("idempotent", [False, True])
def test_the_error_names_the_line_and_says_that_only_the_arguments_differ(idempotent):
    async def work(ctx):
        await ctx.run(bank.charge, amounts[-1], idempotent=idempotent)
        await ctx.run(bank.ship, idempotent=True)

    bank, amounts = Bank(down=["ship"]), [30]
    with running(work) as h:
        amounts.append(40)
        assert deploy(h, work, bank) == "paused"
        assert f"test_rule_records.py:{work.__code__.co_firstlineno + 1}" in str(h.errors[-1])
        assert "arguments" in str(h.errors[-1])


@pytest.mark.parametrize("place", [directly, in_task])
@pytest.mark.parametrize("idempotent", [False, True])
def test_a_mended_bug_does_not_ship_a_refunded_order(place, idempotent):
    def release(field):
        async def work(ctx):
            await ctx.run(bank.charge, idempotent=True)
            try:
                await ctx.run(bank.ship, {"address": "Main Street"}[field], idempotent=True)
            except Exception:
                await place(lambda: ctx.run(bank.refund, idempotent=idempotent))
                raise

        return work

    bank = Bank()
    with running(release("street"), effects_wait="50ms") as h:
        assert (deploy(h, release("address"), bank), bank.books) == ("paused", ["charge", "refund"])


@pytest.mark.parametrize("key", [None, "mail"])
@pytest.mark.parametrize("in_saga", [False, True])
def test_an_effect_without_a_result_gets_only_its_first_arguments(function, in_saga, key):
    async def work(ctx):
        async with ctx.saga() if in_saga else nullcontext():
            await ctx.run(bank.mail, references[-1], idempotent=True, key=key)

    bank, references = Bank(silent=["mail"]), ["old"]
    with running(work, function) as h:
        references.append("new")
        assert deploy(h, work, bank, function) == "paused"
        assert "headwater effects withdraw o" in h.hw.locate("o").reason
        references.pop()
        assert deploy(h, work, bank, function) == "done"
    assert bank.entries == [("mail", "old")]


@pytest.mark.parametrize("outage", [{}, {"silent": ["mail"]}])
def test_since_removes_an_effect_and_continues_a_paused_agent(function, outage):
    def release(keeps_mail):
        async def work(ctx):
            if keeps_mail(ctx):
                await ctx.run(bank.mail, idempotent=True)
            await ctx.sleep("1h")

        return work

    bank = Bank(**outage)
    with running(release(lambda _: True), function) as h:
        assert deploy(h, release(lambda _: False), bank, function) == "paused"
        assert deploy(h, release(lambda ctx: not ctx.since("no mail")), bank, function) == "done"
        h.start("new", kind="order")
        h.send("new", "go", topic="user")
    assert bank.requests.count("mail") == 1 + bool(outage)


@pytest.mark.parametrize("keys", [(None, None), ("pay", "pay"), ("pay", "renamed"), (None, "pay")])
@pytest.mark.parametrize("spelling", ["argument", "hash", "lambda"])
def test_after_a_uuid_an_effect_without_a_result_gets_no_other_arguments(spelling, keys):
    def release(index):
        async def work(ctx):
            reference = [ctx.uuid(), ctx.uuid()][index]
            call = {
                "argument": (bank.charge, reference),
                "hash": (bank.charge, hash(reference)),
                "lambda": (lambda: bank.charge(reference),),
            }[spelling]
            await ctx.run(*call, idempotent=True, key=keys[index])

        return work

    bank = Bank(silent=["charge"])
    with running(release(0)) as h:
        assert (deploy(h, release(1), bank), bank.books) == ("paused", ["charge"])
        assert (deploy(h, release(0), bank), bank.books) == ("done", ["charge"])


@pytest.mark.parametrize(
    ("outage", "provider"),
    [({"down": ["mail"]}, "new"), ({"silent": ["charge"]}, "old"), ({"down": ["ship"]}, "old")],
    ids=["before the payment", "without its reply", "after the payment"],
)
def test_since_is_false_in_a_turn_that_has_begun_a_payment_below_it(function, outage, provider):
    def release(has_moved):
        async def work(ctx):
            await ctx.run(bank.mail, idempotent=True)
            name = "new" if has_moved and ctx.since("new provider") else "old"
            await ctx.run(bank.charge, name, idempotent=True)
            await ctx.run(bank.ship, idempotent=True)

        return work

    bank = Bank(**outage)
    with running(release(False), function) as h:
        assert deploy(h, release(True), bank, function) == "done"
    assert bank.entries == [("mail", 1), ("charge", provider), ("ship", 1)]


def test_a_mended_bug_does_not_ship_an_order_whose_refund_has_lost_its_reply():
    def release(field):
        async def work(ctx):
            await ctx.run(bank.charge, idempotent=True)
            try:
                await ctx.run(bank.ship, {"address": 1}[field], idempotent=True)
            except KeyError:
                await ctx.run(bank.refund, idempotent=True)
                raise

        return work

    bank = Bank(silent=["refund"])
    with running(release("adress")) as h:
        assert (deploy(h, release("address"), bank), bank.books) == ("paused", ["charge", "refund"])


def test_a_handler_does_not_get_the_reply_of_a_model_that_cancelled_has_skipped():
    bank, replies = Bank(down=["ship"]), []

    async def work(ctx, question=1):
        try:
            await ctx.read(str, question)
            await ctx.model(bank.quote, "plan")
            await ctx.read(bank.ship)
        finally:
            if question == 2:
                replies.append(await ctx.model(bank.quote, "apology"))

    with running(work) as h:
        h.cancel("o", run=False)
        assert deploy(h, lambda ctx: work(ctx, 2), bank) == "paused"
        assert not replies


@pytest.mark.parametrize("clean_up", ["saga", "except"])
def test_a_turn_does_not_end_while_the_refund_of_a_task_waits_for_a_record(clean_up):
    bank = Bank(silent=["refund"])

    async def work(ctx, is_new=False):
        async def first():
            reference = ctx.uuid()
            if not is_new:
                await ctx.run(bank.refund, reference, idempotent=True)
            await ctx.run(bank.mail)

        async def in_saga():
            async with ctx.saga() as saga:
                saga.undo(bank.refund, await ctx.run(bank.charge))

        async def in_handler():
            receipt = await ctx.run(bank.charge)
            try:
                await ctx.run(bank.ship)
            except headwater.Cancelled:
                await ctx.run(bank.refund, receipt)

        await asyncio.gather(first(), in_saga() if clean_up == "saga" else in_handler())

    with running(work, effects_wait="50ms") as h:
        h.cancel("o", run=False)
        assert deploy(h, lambda ctx: work(ctx, is_new=True), bank) == "paused"
        assert deploy(h, work, bank) == "cancelled"
        assert ("refund", "charge 1") in bank.entries


def test_the_error_for_other_arguments_names_no_record_of_a_later_task():
    bank = Bank(down=["charge"])

    async def work(ctx, amount=1):
        async def mail():
            await ctx.run(bank.mail, ctx.uuid())

        await asyncio.gather(ctx.run(bank.charge, amount, key="a", check=lambda _: None), mail())

    with running(work) as h:
        assert deploy(h, lambda ctx: work(ctx, 2), bank) == "paused"
        assert "charge#a has begun with other arguments" in h.hw.locate("o").reason


@pytest.mark.parametrize("how", [{"idempotent": True}, {"check": lambda: "charge first"}])
def test_a_local_function_is_repeated_only_with_its_first_variables(how):
    bank = Bank(silent=["charge"])

    async def work(ctx, reference="first"):
        def pay():
            return bank.charge(reference)

        return await ctx.run(pay, **how)

    with running(work) as h:
        assert deploy(h, lambda ctx: work(ctx, "second"), bank) == "paused"
        assert "has begun with other arguments" in h.hw.locate("o").reason
        h.deploy(order_of(work))
        h.resume("o")
        assert h.result("o") == "charge first"
    assert bank.books == ["charge"]
