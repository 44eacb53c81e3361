"""The two model calls, with the `openai` SDK."""

import json
import os
from dataclasses import asdict
from itertools import zip_longest
from uuid import UUID

from openai import AsyncOpenAI
from openai.types.chat import ChatCompletionMessageFunctionToolCallParam, ChatCompletionMessageParam
from pydantic import BaseModel

from examples.travel.suppliers import Offer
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


def tool_calls(trip: dict[UUID, Offer]) -> ChatCompletionMessageParam:
    """The message that shows a trip's bookings to the model and to the page."""
    calls: list[ChatCompletionMessageFunctionToolCallParam] = [
        {
            "id": str(reference),
            "type": "function",
            "function": {"name": "book", "arguments": json.dumps(asdict(offer))},
        }
        for reference, offer in trip.items()
    ]
    return {"role": "assistant", "content": None, "tool_calls": calls}


def tool_results(trip: dict[UUID, Offer], states: list[str]) -> Messages:
    """How the first bookings have ended. Any others were not made."""
    return [
        {"role": "tool", "tool_call_id": str(reference), "content": state}
        for reference, state in zip_longest(trip, states, fillvalue="not booked")
    ]
