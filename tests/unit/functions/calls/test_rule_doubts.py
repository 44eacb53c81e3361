"""Rule 6: after a restore or a fork, an effect that could be made twice is unknown."""

import pytest

import headwater
from headwater.testing import Harness
from tests.unit.functions.books import Bank, decide, running


def restore(h, version):
    h.stop("o")
    h.hw.restore("o", version)
    h.start("o", kind="order")


def answer_twice(h, first, second):
    """Answer the open question, restore the version that asked it, and answer again."""
    asking = h.hw.get("o").version
    h.send("o", first, topic="choice")
    restore(h, asking)
    h.send("o", second, topic="choice")


def choosing(act):
    async def work(ctx):
        result = await act(ctx, await ctx.ask("choice"))
        await ctx.sleep("1h")
        return result

    return work


@pytest.mark.parametrize(
    ("second", "idempotent", "requests"),
    [
        ([("charge", "tea")], False, ["charge"]),
        ([("mail", "tea")], False, ["charge", "mail"]),
        ([("charge", "tea"), ("charge", "rice")], False, ["charge", "charge"]),
        ([("charge", "rice")], True, ["charge", "charge"]),
    ],
    ids=["equal", "another function", "after the record", "idempotent without a uuid"],
)
def test_a_restored_turn_continues_if_nothing_could_be_made_twice(second, idempotent, requests):
    async def act(ctx, calls):
        for verb, item in calls:
            await ctx.run(getattr(bank, verb), item, idempotent=idempotent)

    bank = Bank()
    with running(choosing(act)) as h:
        answer_twice(h, [("charge", "tea")], second)
        h.advance("2h")
        assert (h.status("o"), bank.requests) == ("done", requests)


def test_a_restored_turn_leaves_out_no_record_before_it_has_passed_a_wait():
    async def work(ctx):
        await ctx.run(bank.quote, idempotent=True)
        await ctx.run(getattr(bank, verbs[-1]))
        await ctx.sleep("1h")

    bank, verbs = Bank(down=["quote"]), ["charge"]
    with running(work) as h:
        version = h.hw.get("o").version
        bank.mend()
        h.advance("1m")
        verbs.append("mail")
        restore(h, version)
        h.advance("1m")
        assert (h.status("o"), bank.books) == ("paused", ["charge"])


@pytest.mark.parametrize("second", ["tea", "rice"])
def test_a_restored_turn_uses_no_later_reply_of_a_model(function, second):
    async def work(ctx):
        earlier = await ctx.model(bank.quote, "greeting")
        return [earlier, await choosing(lambda ctx, text: ctx.model(bank.quote, text))(ctx)]

    bank = Bank()
    with running(work, function) as h:
        answer_twice(h, "tea", second)
        h.advance("2h")
        assert h.result("o") == ["greeting 1", f"{second} 3"]


@pytest.mark.parametrize(("result", "charges"), [("paid", 1), (None, 2)])
@pytest.mark.parametrize(("idempotent", "has_uuid"), [(False, False), (True, True)])
def test_a_new_effect_beside_an_unused_record_is_unknown(idempotent, has_uuid, result, charges):
    def act(ctx, choice):
        if has_uuid:
            ctx.uuid()
        return ctx.run(bank.charge, choice, idempotent=idempotent)

    bank = Bank()
    with running(choosing(act)) as h:
        answer_twice(h, "tea", "rice")
        assert bank.requests == ["charge"]
        decide(h, result)
        h.advance("2h")
        assert (h.result("o"), len(bank.requests)) == (result or "charge rice", charges)


def test_a_check_decides_a_new_effect_beside_an_unused_record():
    bank = Bank()
    with running(choosing(lambda ctx, item: ctx.run(bank.charge, item, check=str.upper))) as h:
        answer_twice(h, "tea", "rice")
        h.advance("2h")
        assert (h.result("o"), bank.requests) == ("RICE", ["charge"])


@pytest.mark.parametrize(("verb", "status"), [("mail", "cancelled"), ("charge", "stopped")])
def test_a_restored_clean_up_leaves_out_later_records_and_doubts_their_function(verb, status):
    async def work(ctx):
        try:
            await choosing(lambda ctx, item: ctx.run(bank.charge, item))(ctx)
        except headwater.Cancelled:
            await ctx.run(getattr(bank, verb), "fee")

    bank = Bank()
    with running(work) as h:
        asking = h.hw.get("o").version
        h.send("o", "tea", topic="choice")
        restore(h, asking)
        h.cancel("o")
        assert (h.status("o"), bank.requests.count("charge")) == (status, 1)


def chat_of(act):
    """Each message "pay" has a turn that acts. Any other turn makes a call of its own."""

    @headwater.function(kind="order")
    async def chat(ctx):
        if (await ctx.receive("user")).payload == "pay":
            await act(ctx)
        else:
            await ctx.read(len, "later work")
        return headwater.AGAIN

    return chat


def pay_again_in_a_freed_turn(h):
    h.start("o", kind="order")
    version = h.hw.get("o").version
    for text in ("pay", "hi"):
        h.send("o", text, topic="user")
    restore(h, version)
    h.send("o", "pay", topic="user")


SPELLINGS = {
    "argument": lambda charge, key: (charge, key),
    "captured": lambda charge, key: (lambda: charge(key),),
    "last digits": lambda charge, key: (charge, key.hex[-12:]),
    "hash": lambda charge, key: (charge, hash(key)),
    "line item": lambda charge, key: (charge, [{"reference": str(key), "content": "tea"}]),
    "not passed": lambda charge, _: (charge,),
}


@pytest.mark.parametrize("spell", SPELLINGS.values(), ids=SPELLINGS)
def test_after_a_new_uuid_a_freed_turns_idempotent_effect_is_unknown(spell):
    bank = Bank()
    chat = chat_of(lambda ctx: ctx.run(*spell(bank.charge, ctx.uuid()), idempotent=True))
    with Harness(chat, retry=True) as h:
        pay_again_in_a_freed_turn(h)
        decide(h, "paid")
        assert (h.status("o"), bank.requests) == ("waiting", ["charge"])
        for text in ("hi", "hi", "pay"):  # past the turns that it had ended
            h.send("o", text, topic="user")
        assert (h.status("o"), bank.requests) == ("waiting", ["charge", "charge"])


@pytest.mark.parametrize(
    ("call", "status", "requests"),
    [
        ("payment", "stopped", 1),
        ("idempotent", "waiting", 2),
        ("read", "waiting", 2),
        ("model", "waiting", 2),
    ],
)
def test_a_freed_turn_repeats_reads_and_idempotent_effects_before_a_uuid(call, status, requests):
    async def act(ctx):
        if call in ("read", "model"):
            await getattr(ctx, call)(bank.quote, ctx.uuid())
        else:
            await ctx.run(bank.charge, idempotent=call == "idempotent")
            ctx.uuid()

    bank = Bank()
    with Harness(chat_of(act), retry=True) as h:
        pay_again_in_a_freed_turn(h)
        assert (h.status("o"), len(bank.requests)) == (status, requests)


def test_after_a_new_uuid_a_freed_turns_child_is_unknown():
    @headwater.function
    async def payer(ctx, key):
        await ctx.run(bank.charge, key, idempotent=True)

    async def act(ctx):
        await ctx.gather([await ctx.spawn(payer, hash(ctx.uuid()))])

    bank = Bank()
    with Harness(chat_of(act), payer, retry=True) as h:
        pay_again_in_a_freed_turn(h)
        assert bank.books == ["charge"]
        decide(h)
        assert bank.books == ["charge", "charge"]


@pytest.mark.parametrize(("how", "refunds"), [("confirm", []), ("withdraw", ["refund"])])
@pytest.mark.parametrize("is_before_charge", [False, True])
def test_a_forks_handler_asks_before_it_refunds_the_original(is_before_charge, how, refunds):
    async def work(ctx):
        await ctx.run(bank.charge, idempotent=True)
        try:
            await ctx.sleep("1d")
        except headwater.Cancelled:
            await ctx.run(bank.refund, idempotent=True)
            raise

    bank = Bank()
    with running(work) as h:
        h.hw.fork("o", 1 if is_before_charge else h.hw.get("o").version, "copy")
        h.start("copy", kind="order")
        if is_before_charge:
            h.send("copy", "go", topic="user")
        h.cancel("copy")
        assert (h.status("copy"), bank.books) == ("stopped", ["charge"])
        h.call("copy", lambda agent: getattr(agent.effect, how)(agent.effect.pending()[0].key))
        h.start("copy", kind="order")
        assert (h.status("copy"), bank.books) == ("cancelled", ["charge", *refunds])


@pytest.mark.parametrize("idempotent", [False, True])
@pytest.mark.parametrize("draws", ["never", "before the fork", "in the fork"])
def test_a_fork_doubts_an_inherited_undo(idempotent, draws):
    async def work(ctx):
        async with ctx.saga() as saga:
            key = hash(ctx.uuid()) if draws == "before the fork" else 1
            await ctx.run(bank.charge)
            await ctx.receive("more")
            key = hash(ctx.uuid()) if draws == "in the fork" else key
            saga.undo(bank.refund, key, idempotent=idempotent)
            await ctx.sleep("1d")

    bank = Bank()
    with running(work) as h:
        h.hw.fork("o", h.hw.get("o").version, "copy")
        h.start("copy", kind="order")
        for name in ("o", "copy"):
            h.send(name, None, topic="more")
            h.cancel(name)
        assert (h.status("copy"), bank.books) == ("stopped", ["charge", "refund"])


def test_a_check_cannot_withdraw_a_refund_that_may_have_had_a_skipped_uuid():
    def find(reference):
        return "refunded" if ("refund", reference) in bank.entries else None

    async def work(ctx):
        try:
            await ctx.receive("go")
        except headwater.Cancelled:
            await ctx.run(bank.refund, ctx.uuid(), check=find)
            raise
        await ctx.run(bank.refund, ctx.uuid(), check=find)
        await ctx.sleep("1d")

    bank = Bank()
    with running(work) as h:
        version = h.hw.get("o").version
        h.send("o", None, topic="go")
        restore(h, version)
        h.cancel("o")
        h.advance("10m")
        assert (h.status("o"), bank.books) == ("stopped", ["refund"])


@pytest.mark.parametrize(("answer", "status"), [(False, "failed"), (True, "paused")])
def test_a_restored_question_of_a_refunded_order_changes_no_books(answer, status):
    async def work(ctx):
        async with ctx.saga() as saga:
            receipt = await ctx.run(bank.charge, ctx.uuid(), idempotent=True)
            saga.undo(bank.refund, receipt)
            if not await ctx.ask("approval"):
                return headwater.Failed("not approved")
        return receipt

    bank = Bank()
    with running(work) as h:
        version = h.hw.get("o").version
        h.send("o", False, topic="approval")
        restore(h, version)
        h.send("o", answer, topic="approval")
        h.advance("10m")
        assert (h.status("o"), bank.requests) == (status, ["charge", "refund"])
