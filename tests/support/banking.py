"""Functions as they were written for 0.11.0, and a bank with a file for each in $BANK.

An agent's id is ``KIND-TROUBLE-N-COHORT``. After N answers, each node gets one request further: it
finishes the interrupted one, and meets the trouble at the next. The bank is then ``down``, or it
makes the entry and its reply is ``lost``. $NODE names the node; empty means no trouble.
"""

import asyncio
import os
from contextlib import suppress
from pathlib import Path

import headwater

NODE = os.environ.get("NODE", "")


def events(folder, who, *kinds):
    path = Path(folder, who)
    lines = path.read_text().splitlines() if path.exists() else []
    return [text for kind, _, text in (each.partition(":") for each in lines) if kind in kinds]


def noted(who, kind):
    return events(os.environ["BANK"], who, kind)


def note(who, kind, text):
    with Path(os.environ["BANK"], who).open("a") as file:
        file.write(f"{kind}:{text}\n")
    return text


def is_repeated(who, entry):
    """Only a request without an answer may come again, so that a needless repetition shows. Among
    parallel tasks, a node can also end between an answer and its record.
    """
    answers = 0 if who.startswith("trip") else noted(who, "answered").count(entry)
    return noted(who, "made").count(entry) > answers


async def bank(who, *words):
    entry, (_, trouble, after, _) = " ".join(map(str, words)), who.split("-")
    is_new = noted(who, "asked").count(entry) <= noted(who, "answered").count(entry)
    if is_new:
        note(who, "asked", entry)
        if NODE and len(noted(who, "answered")) >= int(after):
            note(who, "held", NODE)
    if trouble == "down":
        await await_bank(who)
    if not is_repeated(who, entry):
        note(who, "made", entry)
    await await_bank(who)
    return note(who, "answered", entry)


async def await_bank(who):
    if NODE in noted(who, "held"):
        if "-down-" in who:
            raise ConnectionError("the bank is down")
        await asyncio.sleep(600)


async def find(who, *words):
    await await_bank(who)
    entry = " ".join(map(str, words))
    return note(who, "answered", entry) if is_repeated(who, entry) else None


class SoldOut(Exception):
    pass


def refuse():
    raise SoldOut


@headwater.function
async def order(ctx):
    who = ctx.agent_id
    async with ctx.saga() as saga:
        receipt = await ctx.run(bank, who, "charge", ctx.uuid(), idempotent=True)
        saga.undo(bank, who, "undo", receipt, idempotent=True)
        await ctx.sleep("10ms")
        receipt = await ctx.run(bank, who, "charge", ctx.uuid(), idempotent=True)
        saga.undo(bank, who, "undo", receipt, check=find)
        return headwater.Failed("not approved")


@headwater.function
async def loop(ctx):
    who = ctx.agent_id
    for is_sold_out in (False, True, True):  # the first saga's undo calls are never made
        with suppress(SoldOut):
            async with ctx.saga() as saga:
                await ctx.run(bank, who, "hold", check=find)
                saga.undo(bank, who, "release", check=find)
                await ctx.run(bank, who, "lock", idempotent=True)
                saga.undo(bank, who, "unlock", idempotent=True)
                if is_sold_out:
                    await ctx.run(refuse, raises=SoldOut)


@headwater.function
def plain(ctx):
    who, reference = ctx.agent_id, ctx.uuid()

    def pay(*words):
        return asyncio.run(bank(who, *words))

    for part in ("a", "a", "b"):
        ctx.run(lambda: pay(part, reference), idempotent=True)  # noqa: B023
    for _ in range(2):
        ctx.run(pay, "keyed", key="once", idempotent=True)
    ctx.run(lambda: pay("checked"), check=lambda: asyncio.run(find(who, "checked")), key=7)
    ctx.run(lambda: note(who, "made", "unchecked"))
    ctx.run(lambda: pay("last", reference), idempotent=True)


@headwater.function
async def trip(ctx):
    who, reference = ctx.agent_id, ctx.uuid()

    async def leg(part, **options):
        await ctx.run(bank, who, "book", part, reference, **options)
        saga.undo(bank, who, "cancel", part, reference, **options)
        await ctx.run(lambda: bank(who, "mail", part), idempotent=True)

    async with ctx.saga() as saga:
        await asyncio.gather(leg("car", idempotent=True), leg("hotel", check=find))
        await ctx.run(refuse, raises=SoldOut)


async def buy(ctx):
    who = ctx.agent_id
    try:
        async with ctx.saga() as saga:
            receipt = await ctx.run(bank, who, "charge", ctx.uuid(), idempotent=True)
            saga.undo(bank, who, "undo", receipt, idempotent=True)
            await ctx.receive("never")
    except headwater.Cancelled:
        await ctx.run(bank, who, "fee", ctx.uuid(), idempotent=True)
        await ctx.run(bank, who, "notify", ctx.uuid(), check=find)
        raise
    finally:
        await ctx.run(bank, who, "unlock", ctx.uuid(), idempotent=True)
        await ctx.run(bank, who, "close", ctx.uuid(), check=find)


@headwater.function
async def cancelled(ctx):
    await buy(ctx)


@headwater.function
async def stopped(ctx):
    if (await ctx.receive("user")).payload == "buy":
        await buy(ctx)


async def model(ctx, conversation):
    await ctx.stream(f"thinking about {conversation[-1]['content']}")
    return await bank(ctx.agent_id, "model", len(conversation))


@headwater.function
async def chat(ctx):
    message = await ctx.receive("user")
    ctx.messages.append({"role": "user", "content": message.payload})
    for _ in range(2):
        answer = await ctx.run(model, ctx, ctx.messages, idempotent=True)
        ctx.messages.append({"role": "assistant", "content": answer})
        if len(ctx.messages) == 2:
            await ctx.run(bank, ctx.agent_id, "charge", ctx.uuid(), idempotent=True)
    return headwater.AGAIN if message.payload == "buy" else [e["content"] for e in ctx.messages]
