"""The results that a stop gives to open tool calls."""

import asyncio
import json
from contextlib import suppress

import pytest
from langchain_core.messages import AIMessage, ToolMessage, convert_to_messages
from langchain_core.tools import tool

import headwater
from headwater.testing import Harness
from tests.unit.functions.books import running

PAID, UNKNOWN = "had returned: paid", "may have taken effect"
ROOM = {"item": "room"}


def pay(item):
    return f"paid {item}"


def run_tool(*_):
    return "paid"


def audit(*_):
    return "secret"


def model(*arguments):
    functions = [{"name": "pay", "arguments": json.dumps(each)} for each in arguments]
    calls = [{"id": f"call-{n}", "function": each} for n, each in enumerate(functions)]
    return {"role": "assistant", "tool_calls": calls}


def stopped(*turns):
    """The messages after a stop at an approval, which follows the last turn's work."""

    @headwater.function(types=[AIMessage, ToolMessage])
    async def chat(ctx):
        number = (await ctx.receive("user")).payload
        await turns[number](ctx)
        if number == len(turns) - 1:
            await ctx.ask("approval")
        return headwater.AGAIN

    with Harness(chat) as h:
        h.start("c", kind=chat)
        for number in range(len(turns)):
            h.send("c", number, topic="user")
        assert h.stop_turn("c")
        messages = h.state("c").messages
    assert "secret" not in str(messages)
    return messages


def results(work, *arguments):
    async def turn(ctx):
        ctx.messages.append(reply := await ctx.model(model, *arguments))
        await work(ctx, *reply["tool_calls"])

    return [each["content"] for each in stopped(turn) if each["role"] == "tool"]


@pytest.mark.parametrize(
    ("keyed", "expected"),
    [([], UNKNOWN), ([run_tool], PAID), ([audit, run_tool], UNKNOWN)],
)
def test_only_the_one_call_with_the_tool_calls_id_as_its_key_gives_its_result(keyed, expected):
    async def work(ctx, call):
        for step in (audit, run_tool):
            await ctx.run(step, call, key=call["id"] if step in keyed else None)

    [text] = results(work, ROOM)
    assert expected in text
    assert "audit, run_tool" in text


def test_gathered_tool_calls_with_equal_arguments_keep_their_results():
    def run_tool(call):
        return f"paid {call['id']}"

    async def work(ctx, *calls):
        await asyncio.gather(*(ctx.run(run_tool, each, key=each["id"]) for each in calls[1:]))

    texts = results(work, ROOM, ROOM, ROOM)
    assert all(
        map(str.__contains__, texts, [UNKNOWN, f"{PAID} call-1", f"{PAID} call-2"], strict=False)
    )


def test_a_tool_that_raised_may_have_run():
    def run_tool(_):
        raise TimeoutError("secret")

    async def work(ctx, call):
        with suppress(TimeoutError):
            await ctx.run(run_tool, call, key=call["id"], raises=TimeoutError)

    assert UNKNOWN in results(work, ROOM)[0]


@pytest.mark.parametrize("is_invoked", [False, True])
def test_each_tool_call_of_langchain_gets_one_result(is_invoked):
    @tool("pay", description="Pays.", response_format="content_and_artifact")
    def pay_tool(item: str):
        return pay(item), "secret"

    async def turn(ctx):
        calls = [{"id": each, "name": "pay", "args": {"item": each}} for each in "abc"]
        invalid = [{"id": "d", "name": "pay", "args": "{"}]
        reply = AIMessage("", tool_calls=calls, invalid_tool_calls=invalid)
        ctx.messages += [reply, ToolMessage("declined", tool_call_id="a")]
        await ctx.run(
            *((pay_tool.invoke, reply.tool_calls[1]) if is_invoked else (pay, "b")), key="b"
        )

    answers = convert_to_messages(stopped(turn)[1:])
    assert [each.tool_call_id for each in answers] == list("abcd")
    assert f"{PAID} b." in answers[1].content
    assert UNKNOWN in answers[2].content


@pytest.mark.parametrize(("key", "has_result"), [("call-1", True), ("other", False), (None, False)])
def test_a_stop_gives_a_tool_call_the_result_of_the_call_with_its_id(key, has_result):
    def pay(item):
        return "receipt-9"

    async def work(ctx):
        request = {"name": "pay", "arguments": json.dumps({"item": "room"})}
        calls = [{"id": each, "function": request} for each in ("call-0", "call-1")]
        ctx.messages.append({"role": "assistant", "tool_calls": calls})
        await ctx.run(pay, item="room", key=key)
        await ctx.ask("approval")

    with running(work) as h:
        h.stop_turn("o")
        messages = h.state("o").messages
    first, second = (each["content"] for each in messages if each["role"] == "tool")
    assert "may have taken effect" in first
    assert ("receipt-9" if has_result else "may have taken effect") in second
    assert has_result or "pay" in messages[-1]["content"]
