"""A person withdraws an effect that a changed function no longer reaches."""

import pytest

import headwater
from headwater.state.runtime.started_calls import starts_of
from tests.unit.functions.books import Bank, deploy, running


def keys(h, function):
    document = h.hw.recover("o").agent.document
    found = [each.key for each in starts_of(document["tool_contexts"], document["step"])]
    found += document["tool_contexts"].get("headwater.effects", ())
    return [each for each in found if each.startswith(function)]


def withdraw(h, key):
    h.call("o", lambda agent: agent.effect.withdraw(key))
    assert h.status("o") == "paused"
    h.resume("o")


@pytest.mark.parametrize("is_answered", [False, True], ids=["start", "finished"])
@pytest.mark.parametrize("key", [None, "payment"])
def test_the_rerun_does_not_need_a_withdrawn_effect(is_answered, key):
    bank = Bank(down=["ship"] if is_answered else ["charge"])

    async def old(ctx):
        async with ctx.saga() as saga:
            await ctx.run(bank.charge, 1, idempotent=True, key=key)
            saga.undo(bank.refund, 1)
            await ctx.read(bank.ship)

    async def new(ctx):
        return await ctx.run(bank.mail, 2, idempotent=True)

    with running(old) as h:
        assert deploy(h, new, bank) == "paused"
        withdraw(h, *keys(h, "charge"))
        assert h.result("o") == "mail 2"
        assert bank.books == ["charge"] * is_answered + ["mail"]


@pytest.mark.parametrize("idempotent", [False, True])
def test_the_rerun_does_not_replay_a_withdrawn_effect(idempotent):
    bank = Bank(down=["quote"])

    async def work(ctx):
        await ctx.run(bank.charge, idempotent=idempotent)
        await ctx.read(bank.quote)

    with running(work) as h:
        h.pause("o")
        bank.mend()
        withdraw(h, *keys(h, "charge"))
        h.advance("1h")
        assert (h.status("o"), bank.requests.count("charge")) == ("done", 2)


def test_a_confirmed_start_is_not_repeated():
    bank = Bank(silent=["charge"])
    with running(lambda ctx: ctx.run(bank.charge, idempotent=True)) as h:
        h.pause("o")
        (key,), before = keys(h, "charge"), len(bank.requests)
        h.call("o", lambda agent: agent.effect.confirm(key, "by hand"))
        h.resume("o")
        h.advance("1h")
        assert (h.result("o"), len(bank.requests)) == ("by hand", before)


def test_each_payment_within_a_call_needs_its_own_withdrawal():
    bank = Bank(down=["quote"])

    def framework():
        with headwater.current_agent().effect("pay") as effect:
            effect.run(bank.charge)
        bank.quote()

    with running(lambda ctx: ctx.run(framework, idempotent=True)) as h:
        assert deploy(h, lambda ctx: ctx.run(bank.mail), bank) == "paused"
        outer, inner = keys(h, "framework")
        with pytest.raises(headwater.ChangeRejected, match=f"{inner}.*withdraw these first"):
            h.call("o", lambda agent: agent.effect.withdraw(outer))
        h.call("o", lambda agent: agent.effect.withdraw(inner))
        withdraw(h, outer)
        assert (h.status("o"), bank.books) == ("done", ["charge", "mail"])
