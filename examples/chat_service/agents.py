"""A chat that asks for approval before it has two sub-agents research a subject."""

import os

from openai import AsyncOpenAI

import headwater
from headwater import AsyncFunctionContext

MODEL = os.getenv("OPENAI_MODEL") or "gpt-4o-mini"
APPROVAL_S = float(os.getenv("APPROVAL_SECONDS") or 86_400)
llm = AsyncOpenAI()


@headwater.function
async def chat(ctx: AsyncFunctionContext) -> headwater.Again:
    """One turn for each message. Later messages wait in the inbox."""
    message = await ctx.receive("user")
    ctx.messages.append({"role": "user", "content": message.payload})
    verb, _, subject = message.payload.partition(" ")
    notes = await research(ctx, subject) if verb == "Research" else []
    prompt = [*ctx.messages, *({"role": "system", "content": note} for note in notes)]
    answer = await ctx.model(ask_model, ctx, prompt)
    ctx.messages.append({"role": "assistant", "content": answer})
    ctx.reply(message, answer)
    return headwater.AGAIN


async def research(ctx: AsyncFunctionContext, subject: str) -> list[str]:
    """Notes on both sides, if the user approves in time."""
    question = f"Research {subject}?"
    if not await ctx.ask("approval", question, timeout=APPROVAL_S, default=False, answer_type=bool):
        return ["The research was not approved."]
    sides = [await ctx.spawn(researcher, f"Argue {side}: {subject}") for side in ("for", "against")]
    notes = await ctx.gather(sides)
    return [note if isinstance(note, str) else "A researcher has failed." for note in notes]


@headwater.function(max_attempts=5)
async def researcher(ctx: AsyncFunctionContext, task: str) -> str:
    """A sub-agent, which any worker can run."""
    return await ctx.model(ask_model, ctx, [{"role": "user", "content": task}])


async def ask_model(ctx: AsyncFunctionContext, prompt: list) -> str:
    """Stream the draft, and return the whole answer."""
    text = ""
    async with await llm.chat.completions.create(model=MODEL, messages=prompt, stream=True) as it:
        async for chunk in it:
            token = "".join(choice.delta.content or "" for choice in chunk.choices)
            await ctx.stream(token)
            text += token
    return text
