"""A chat with a tool loop in the style of OpenAI's API. It takes "Pay NAME" and "Say NAME".

While the file `$BANK/NAME.POINT` exists, a turn waits there: in its `payment`, or before a word.
"""

import asyncio
import json
import os
from pathlib import Path

import headwater
from headwater import web

BANK = Path(os.environ.get("BANK", ""))
PROMPT = "A secret prompt"


async def reach(name, point):
    while f"{name}.{point}" in os.listdir(BANK):  # noqa: ASYNC110, PTH208
        await asyncio.sleep(0.02)


async def transfer(invoice):
    with (BANK / f"{invoice}.payments").open("a") as payments:
        print("begun", file=payments, flush=True)
        await reach(invoice, "payment")
        print("ended", file=payments)
    return "paid"


async def generate(messages):
    """The model's tokens, and then any tool call. Like OpenAI, it refuses calls without results."""
    calls = [call["id"] for each in messages for call in each.get("tool_calls", [])]
    assert calls == [each["tool_call_id"] for each in messages if each["role"] == "tool"], messages
    verb, _, name = [each for each in messages if each["role"] == "user"][-1]["content"].partition(
        " "
    )
    result = messages[-1]["content"] if messages[-1]["role"] == "tool" else None
    if verb == "Pay" and not result:
        yield "Checking"
        function = {"name": "pay", "arguments": json.dumps({"invoice": name})}
        yield {"id": f"call_{len(calls)}", "type": "function", "function": function}
        return
    for word in ("It", " is", f" {result or 'said'}"):
        await reach(name, word.strip())
        yield word


async def ask_model(ctx, messages):
    reply = {"role": "assistant", "content": ""}
    async for part in generate(messages):
        if isinstance(part, str):
            await ctx.stream(part)
            reply["content"] += part
        else:
            reply["tool_calls"] = [part]
    return reply


@headwater.function
async def cashier(ctx):
    message = await ctx.receive("user")
    if not ctx.messages:
        ctx.messages.append({"role": "system", "content": PROMPT})
    ctx.messages.append({"role": "user", "content": message.payload})
    while True:
        ctx.messages.append(reply := await ctx.run(ask_model, ctx, ctx.messages, idempotent=True))
        if "tool_calls" not in reply:
            ctx.reply(message, reply["content"])
            return headwater.AGAIN
        for call in reply["tool_calls"]:
            invoice = json.loads(call["function"]["arguments"])["invoice"]
            is_approved = await ctx.ask("approval", f"Pay {invoice}?", answer_type=bool)
            result = await ctx.run(transfer, invoice) if is_approved else "declined"
            ctx.messages.append({"role": "tool", "tool_call_id": call["id"], "content": result})


FUNCTION = web.Exposed(
    cashier, name="function", chat="user", answers={"approval": bool}, show_tools=True
)
