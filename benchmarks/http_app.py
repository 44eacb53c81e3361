"""The worker of `http`, and its kind of agent."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from fastapi import FastAPI, Request

import headwater
from headwater import web

USER, LABELS = "ada", {"user": "ada"}


class Notepad(headwater.HostedAgent):
    """Each message is a number of bytes."""

    async def step(self, agent: headwater.AsyncSession) -> headwater.Wait:
        """Replace the text by one of that size, and reply."""
        async with agent.change() as state:
            for message in state.inbox.take("write"):
                state.data["text"] = os.urandom(message.payload // 2).hex()
                state.inbox.reply(message, "written")
        return headwater.Wait("write")


NOTEPAD = web.Exposed(Notepad, topics={"write": int}, show=["data.text"])


@asynccontextmanager
async def _lifespan(api: FastAPI) -> AsyncIterator[None]:
    async with headwater.connect() as api.state.hw:
        yield


api = FastAPI(lifespan=_lifespan)


@api.post("/direct/Notepad/{name}/calls/write")
async def _call(name: str, request: Request) -> Any:
    agent_id, key = NOTEPAD.agent_id(USER, name), request.headers["Idempotency-Key"]
    return await api.state.hw.call(agent_id, await request.json(), topic="write", key=key)


def _mount(prefix: str, caller: web.Caller) -> None:
    async def authorize(request: Request, action: web.WebAction) -> web.Caller:
        return caller

    limits = web.WebLimits(per_caller=2000, client_timeout="10m")
    api.mount(prefix, web.app(lambda: api.state.hw, [NOTEPAD], authorize=authorize, limits=limits))


_mount("/plain", web.Caller(USER))
_mount("/labelled", web.Caller(USER, labels=LABELS))
