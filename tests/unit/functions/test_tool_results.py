"""The results that a stop gives to open tool calls."""

import asyncio
import json
from contextlib import suppress

import pytest
from langchain_core.messages import AIMessage, ToolMessage, convert_to_messages
from langchain_core.tools import tool

import headwater
from headwater.testing import Harness

PAID, UNKNOWN, NOT_RUN = "had returned: paid", "may have taken effect", "was not run"
ROOM, CAR = {"item": "room"}, {"item": "car"}


def pay(item="all", *, dry_run=False, token=None):
    return "secret" if dry_run else f"paid {item}"


def run_tool(*_):
    return "paid"


def audit(*_):
    return "secret"


@headwater.function
async def child(ctx):
    return "paid"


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

    with Harness(chat, child) as h:
        h.start("c", kind=chat)
        for number in range(len(turns)):
            h.send("c", number, topic="user")
        assert h.stop_turn("c")
        messages = h.state("c").messages
    assert "secret" not in str(messages)
    return messages


def results(work, *arguments):
    async def turn(ctx):
        ctx.messages.append(reply := await ctx.run(model, *arguments, idempotent=True))
        await work(ctx, *reply["tool_calls"])

    return [each["content"] for each in stopped(turn) if each["role"] == "tool"]


@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ([], NOT_RUN),
        ([audit], UNKNOWN),
        ([audit, run_tool], PAID),
        ([run_tool, audit], PAID),
        ([run_tool, run_tool], UNKNOWN),
    ],
)
def test_only_the_tools_own_result_is_shown(steps, expected, by_name):
    async def work(ctx, call):
        for step in steps:
            await ctx.run(step, *(("pay", ROOM) if by_name else (call,)))

    [text] = results(work, ROOM)
    assert expected in text
    assert all(step.__name__ in text for step in steps)


def test_a_stop_between_an_audit_and_its_tool_shows_no_result():
    def audit(_):
        h.stop_turn("c", run=False)
        return "secret"

    @headwater.function
    def chat(ctx):
        ctx.receive()
        ctx.messages.append(reply := model(ROOM))
        for step in (audit, run_tool):
            ctx.run(step, reply["tool_calls"][0])

    with Harness(chat) as h:
        h.start("c", kind=chat)
        h.send("c", "go")
        assert UNKNOWN in h.state("c").messages[-1]["content"]


def test_gathered_tool_calls_with_equal_arguments_keep_their_results():
    def run_tool(call):
        return f"paid {call['id']}"

    async def work(ctx, *calls):
        await asyncio.gather(*(ctx.run(run_tool, each) for each in calls[1:]))

    texts = results(work, ROOM, ROOM, ROOM)
    assert all(map(str.__contains__, texts, [NOT_RUN, f"{PAID} call-1", f"{PAID} call-2"]))


@pytest.mark.parametrize(
    ("asked", "given", "expected"),
    [
        ([ROOM, CAR], CAR, [NOT_RUN, PAID]),
        ([ROOM, ROOM], ROOM, [UNKNOWN, UNKNOWN]),
        ([{}, ROOM], ROOM, [NOT_RUN, PAID]),
        ([ROOM, {}], {}, [NOT_RUN, PAID]),
        ([ROOM], ROOM | {"dry_run": True}, [UNKNOWN]),
        ([{"item": "a", "token": "b"}], {"item": "b", "token": "a"}, [UNKNOWN]),
    ],
)
def test_arguments_must_identify_one_request(asked, given, expected):
    texts = results(lambda ctx, *_: ctx.run(pay, **given), *asked)
    assert all(part in text for part, text in zip(expected, texts, strict=True))


def test_a_tool_may_also_get_an_idempotency_key():
    assert PAID in results(lambda ctx, _: ctx.run(pay, "room", token="order-7"), ROOM)[0]


def test_a_tool_that_raised_may_have_run():
    def run_tool(_):
        raise TimeoutError("secret")

    async def work(ctx, call):
        with suppress(TimeoutError):
            await ctx.run(run_tool, call, raises=TimeoutError)

    assert UNKNOWN in results(work, ROOM)[0]


def test_a_child_may_have_run_the_tool():
    assert UNKNOWN in results(lambda ctx, call: ctx.spawn(child, call), ROOM)[0]


@pytest.mark.parametrize("turns", [1, 2])
def test_a_tool_may_have_run_before_its_request_was_appended(turns):
    async def turn(ctx):
        if not ctx.messages:
            reply = await ctx.run(model, ROOM, idempotent=True)
            await ctx.run(pay, "room")
            ctx.messages.append(reply)

    assert UNKNOWN in stopped(*[turn] * turns)[1]["content"]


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
        await ctx.run(*((pay_tool.invoke, reply.tool_calls[1]) if is_invoked else (pay, "b")))

    answers = convert_to_messages(stopped(turn)[1:])
    assert [each.tool_call_id for each in answers] == list("abcd")
    assert f"{PAID} b." in answers[1].content
    assert NOT_RUN in answers[2].content


def test_a_model_that_gets_the_growing_conversation_has_run_no_tool():
    async def turn(ctx):
        ctx.messages.append({"role": "user", "content": "go"})
        ctx.messages.append(await ctx.run(lambda _: model(ROOM), ctx.messages, idempotent=True))

    assert NOT_RUN in stopped(turn)[-1]["content"]
