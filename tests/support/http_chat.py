"""A chat with a tool loop in the style of OpenAI's API. It takes "VERB NAME"; see `PLANS`.

While the file `$BANK/NAME.POINT` exists, a turn waits there: in its `payment`, before a tool
`call`, or before a word.
"""

import asyncio
import json
import os
from pathlib import Path

import headwater
from headwater import web

BANK = Path(os.environ.get("BANK", ""))
PROMPT = "A secret prompt"
PLANS = {
    "Pay": ["pay"],
    "Buy": ["buy"],
    "Rush": ["rush"],
    "Read": ["read"],
    "Audit": ["look", "pay"],
}
"""The tools that the model calls for each verb; "Say" has none. The graph has only `pay`."""
REPORT = "read " + "x" * 250_000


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
    start = max(number for number, each in enumerate(messages) if each["role"] == "user")
    verb, _, name = messages[start]["content"].partition(" ")
    results = [each["content"].split()[0] for each in messages[start:] if each["role"] == "tool"]
    if tools := PLANS.get(verb, [])[len(results) :]:
        if verb != "Audit":
            yield "Checking"
        await reach(name, "call")
        function = {"name": tools[0], "arguments": json.dumps({"invoice": name})}
        yield {"id": f"call_{len(calls)}", "type": "function", "function": function}
        return
    for word in ("It", " is", f" {results[-1] if results else 'said'}"):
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


async def use_tool(ctx, tool, invoice):
    """`buy` needs no approval, and the question of `rush` times out."""
    if tool in ("read", "look"):
        return REPORT if tool == "read" else "found"
    options = {"timeout": "3s", "default": False} if tool == "rush" else {}
    if tool == "buy" or await ctx.ask("approval", f"Pay {invoice}?", answer_type=bool, **options):
        return await ctx.run(transfer, invoice)
    return "declined"


@headwater.function
async def cashier(ctx):
    message = await ctx.receive("user")
    if not ctx.messages:
        ctx.messages.append({"role": "system", "content": PROMPT})
    ctx.messages.append({"role": "user", "content": message.payload})
    while True:
        ctx.messages.append(reply := await ctx.model(ask_model, ctx, ctx.messages))
        if "tool_calls" not in reply:
            ctx.reply(message, reply["content"])
            return headwater.AGAIN
        for call in reply["tool_calls"]:
            invoice = json.loads(call["function"]["arguments"])["invoice"]
            result = await use_tool(ctx, call["function"]["name"], invoice)
            ctx.messages.append({"role": "tool", "tool_call_id": call["id"], "content": result})


FUNCTION = web.Exposed(
    cashier, name="function", chat="user", answers={"approval": bool}, show_tools=True
)
