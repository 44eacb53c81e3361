"""The two model calls, with the `openai` SDK."""

import json
import os
from collections.abc import Iterator

from openai import AsyncOpenAI
from openai.types.chat import ChatCompletionMessageParam
from pydantic import BaseModel

from examples.travel.suppliers import Receipt
from headwater import AsyncFunctionContext

MODEL = os.getenv("OPENAI_MODEL") or "gpt-4o-mini"
Messages = list[ChatCompletionMessageParam]
llm = AsyncOpenAI()


class Wish(BaseModel):
    """The destination of the trip that the last message asks for, if it asks for one."""

    city: str | None


async def read_wish(messages: Messages) -> Wish:
    """What the user wants, as structured output."""
    reply = await llm.chat.completions.parse(model=MODEL, messages=messages, response_format=Wish)
    return reply.choices[0].message.parsed or Wish(city=None)


async def answer(ctx: AsyncFunctionContext, messages: Messages, outcome: str) -> str:
    """Put an outcome into words, and stream the draft."""
    prompt: Messages = [*messages, {"role": "system", "content": f"Tell the user: {outcome}"}]
    text = ""
    async with await llm.chat.completions.create(model=MODEL, messages=prompt, stream=True) as it:
        async for chunk in it:
            token = "".join(choice.delta.content or "" for choice in chunk.choices)
            await ctx.stream(token)
            text += token
    return text


def as_tool_calls(bookings: list[Receipt]) -> Iterator[ChatCompletionMessageParam]:
    """The messages that show bookings to the model and to the page."""
    for each in bookings:
        function = {"name": "book", "arguments": json.dumps({"item": each.item, "city": each.city})}
        call = {"id": each.reference, "type": "function", "function": function}
        yield {"role": "assistant", "content": None, "tool_calls": [call]}
        yield {"role": "tool", "tool_call_id": each.reference, "content": f"paid {each.euros} EUR"}
