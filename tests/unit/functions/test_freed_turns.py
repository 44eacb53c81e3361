"""A restore into a turn whose records were freed makes no payment with a new ``ctx.uuid()``."""

import asyncio

import pytest

import headwater
from headwater.testing import Harness, crash_at_every_point
from tests.unit.functions.chat.test_turn_stop import chat_of
from tests.unit.functions.test_uuids import Bank


def say(h, *texts, to="c"):
    for text in texts:
        h.send(to, text, topic="user")


def restore(h, chat, version):
    h.stop("c")
    h.hw.restore("c", version)
    h.start("c", kind=chat)


def run_and_restore(h, chat, *texts):
    h.start("c", kind=chat)
    version = h.hw.get("c").version
    say(h, *texts, "hi")
    restore(h, chat, version)
    return version


def decide(h, chat, result=None):
    assert h.status("c") == "stopped"
    with h.hw.agent("c") as agent:
        for each in agent.effect.pending():
            agent.effect.confirm(each.key, result) if result else agent.effect.withdraw(each.key)
    h.start("c", kind=chat)


def paying(function, bank, **options):
    async def work(ctx):
        await ctx.run(bank.charge, str(ctx.uuid()), 5, **{"idempotent": True} | options)

    return chat_of(function, work)


@pytest.mark.parametrize(("result", "charges"), [("paid", 1), (None, 2)])
def test_a_person_decides_the_payment(function, result, charges):
    with Harness(chat := paying(function, bank := Bank()), retry=True) as h:
        run_and_restore(h, chat, "go")
        say(h, "go")
        assert bank.amounts == [5]
        assert "another ctx.uuid()" in str(h.errors[-1])
        decide(h, chat, result)
        assert (h.state("c").step, len(bank.charges)) == (1, charges)
        say(h, "hi", "hi", "go")  # past the turns that it had reached
        assert len(bank.charges) == charges + 1


@pytest.mark.parametrize("idempotent", [False, True])
@pytest.mark.parametrize("found", [None, "paid"])
def test_a_check_with_the_new_key_can_only_confirm(function, idempotent, found):
    chat = paying(function, bank := Bank(), idempotent=idempotent, check=lambda *_: found)
    with Harness(chat, retry=True) as h:
        run_and_restore(h, chat, "go")
        say(h, "go")
        h.advance("10m")
        assert (h.status("c"), bank.amounts) == ("waiting" if found else "stopped", [5])


def test_a_check_decides_again_once_the_payment_is_withdrawn(function):
    bank = Bank()
    chat = paying(function, bank, idempotent=False, check=lambda *_: bank.silent.clear())
    with Harness(chat, retry=True) as h:
        run_and_restore(h, chat, "go")
        say(h, "go")
        bank.silent.add(5)
        decide(h, chat)
        h.advance("1m")
        assert (h.state("c").step, bank.amounts) == (1, [5, 5])


@pytest.mark.slow
def test_neither_a_crash_nor_a_second_restore_skips_the_decision():
    chat = paying(headwater.function, bank := Bank(), check=lambda *_: None)

    def scenario(h):
        bank.charges.clear()
        version = run_and_restore(h, chat, "go")
        say(h, "go")
        restore(h, chat, version)
        say(h, "go")
        assert (h.status("c"), bank.amounts) == ("stopped", [5])

    crash_at_every_point(scenario, chat, retry=True)


def test_parallel_payments_are_all_decided():
    bank = Bank()

    async def work(ctx):
        await asyncio.gather(
            *(ctx.run(bank.charge, ctx.uuid(), n, idempotent=True) for n in (1, 2))
        )

    with Harness(chat := chat_of(headwater.function, work), retry=True) as h:
        run_and_restore(h, chat, "go")
        say(h, "go")
        for _ in range(2):
            if not h.state("c").step:
                decide(h, chat, "paid")
        assert (h.state("c").step, bank.amounts) == (1, [1, 2])


def test_a_key_from_an_earlier_turn_counts_until_the_restored_turns_are_over(function):
    bank = Bank()

    async def work(ctx):
        if "key" in ctx.data:
            await ctx.run(bank.charge, ctx.data["key"], len(ctx.messages), idempotent=True)
        else:
            ctx.data["key"] = ctx.uuid()

    with Harness(chat := chat_of(function, work), retry=True) as h:
        run_and_restore(h, chat, "go", "go")
        say(h, "go", "go")
        decide(h, chat, "paid")
        say(h, "hi", "hi", "go")
        assert bank.amounts == [3, 9]


@pytest.mark.parametrize("confirms", [False, True])
def test_a_child_that_gets_the_key_is_decided_too(function, confirms):
    bank, children = Bank(), []

    @headwater.function
    async def payer(ctx, key):
        children.append(ctx.agent_id)
        await ctx.run(bank.charge, key, 5, idempotent=True)
        return "paid"

    async def work(ctx):
        ctx.data["results"] = await ctx.gather([await ctx.spawn(payer, ctx.uuid())])

    with Harness(chat := chat_of(function, work), payer, retry=True) as h:
        run_and_restore(h, chat, "go")
        say(h, "go")
        decide(h, chat, confirms and children[0])
        assert (h.state("c").data, len(bank.charges)) == ({"results": ["paid"]}, 2 - confirms)


def test_a_chat_whose_messages_have_uuids_needs_no_decision(function):
    async def work(ctx):
        await ctx.model(len, [{"id": str(ctx.uuid()), "role": "user"}])

    with Harness(chat := chat_of(function, work)) as h:
        run_and_restore(h, chat, "go")
        say(h, "go")
        assert h.state("c").messages == ["go", "GO"]


@pytest.mark.parametrize(("later_effects", "amounts"), [(False, [5, 5]), (True, [5])])
def test_only_a_fork_with_later_effects_stops(function, later_effects, amounts):
    with Harness(chat := paying(function, bank := Bank()), retry=True) as h:
        h.start("c", kind=chat)
        version = h.hw.get("c").version
        say(h, "go", "hi")
        h.hw.fork("c", version, "f", later_effects=later_effects)
        h.start("f", kind=chat)
        say(h, "go", to="f")
        assert bank.amounts == amounts


def restore_into_saga(h, chat, end):
    h.start("c", kind=chat)
    say(h, "go")
    version = h.hw.get("c").version
    end()
    say(h, "hi")
    restore(h, chat, version)


def booking(function, shop):
    async def work(ctx):
        async with ctx.saga() as saga:
            await shop.reserve(ctx, saga, "room")
            await ctx.receive("more")
            await shop.reserve(ctx, saga, "car")

    return chat_of(function, work)


@pytest.mark.parametrize("end", ["stop_turn", "cancel"])
def test_a_clean_up_warns_that_it_cannot_undo_freed_calls(function, shop, caplog, end):
    with Harness(chat := booking(function, shop), retry=True) as h:
        restore_into_saga(h, chat, lambda: h.send("c", None, topic="more"))
        getattr(h, end)("c")
        if h.status("c") == "stopped":
            decide(h, chat)
        h.advance("1m")
    assert shop.log == ["book room", "book car", "refund room"]
    assert "cannot undo any call that followed the restored version" in caplog.text


def test_a_turn_that_was_undone_pauses_and_names_the_way_out(function, shop):
    with Harness(chat := booking(function, shop), retry=True) as h:
        restore_into_saga(h, chat, lambda: h.stop_turn("c"))
        h.send("c", None, topic="more")
        assert "restore a version from between two turns" in str(h.errors[-1])
    assert shop.log == ["book room", "refund room"]
