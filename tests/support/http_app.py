"""A user's FastAPI app, with its agents under /agents. Files in `$BANK` record what happens."""

import asyncio
import json
import os
from contextlib import asynccontextmanager

from fastapi import FastAPI
from pydantic import BaseModel, Field

import headwater
from headwater import web
from tests.support.http_chat import BANK, FUNCTION

TOKEN = "only-for-these-tests-0123456789ab"
OTHER_TOKEN = "only-for-a-second-user-0123456789"
ADA = web.bearer(TOKEN, web.Caller("ada", labels={"user": "ada"}))


class Visitor(BaseModel):
    name: str = Field(max_length=20)
    visits: list[int] = []


def pay(amount):
    with (BANK / "payments").open("a") as payments:
        print(amount, file=payments)


async def write_answer(ctx):
    """Each word waits for a file of its name."""
    for word in ("It", " is", " paid"):
        while not (BANK / word.strip()).exists():  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        await ctx.stream(word)
    return "It is paid"


@headwater.function
async def desk(ctx, visitor):
    message = await ctx.receive("note", "pay", "ask", "close")
    answer = message.payload
    match message.topic:
        case "pay":
            await ctx.run(pay, message.payload)
            answer = await ctx.run(write_answer, ctx, idempotent=True)
        case "ask":
            answer = await ctx.ask("approval", message.payload)
    ctx.messages.append(answer)
    ctx.reply(message, answer)
    return answer if message.topic == "close" else headwater.AGAIN


DESK = web.Exposed(
    desk,
    task=Visitor,
    topics={"note": str, "pay": int, "ask": str, "close": str},
    answers={"approval": bool},
    show=["messages", "data.stream", "data.text"],
)


@asynccontextmanager
async def lifespan(api):
    async with headwater.connect() as api.state.hw:
        yield


def build_api(authorize, *more):
    api, kinds = FastAPI(lifespan=lifespan), [DESK, FUNCTION, *more]
    api.get("/pid")(lambda: os.getpid())  # noqa: PLW0108
    limits = web.WebLimits(**json.loads(os.environ.get("LIMITS", "{}")))
    api.mount("/agents", web.app(lambda: api.state.hw, kinds, authorize=authorize, limits=limits))
    return api


api = build_api(ADA)
