"""The HTTP interface. Any number of workers can run it."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException, Request

from examples.chat_service.agents import chat, researcher
from headwater import HeadwaterError, host, web

CHAT = web.Exposed(
    chat,
    chat="user",  # AG-UI, for browsers
    answers={"approval": bool},
    task=None,  # from here on: plain JSON, for other programs
    topics={"user": str},
    show=["messages", "data.interrupts", "data.stream"],
)


async def sign_in(request: Request, action: web.WebAction | None = None) -> web.Caller:
    """Trusts a header that any client can set. Replace it with your own authentication."""
    user = request.headers.get("X-User", "")
    if not re.fullmatch(r"[a-z0-9-]{1,40}", user):
        raise HTTPException(401, "name a user, as in X-User: u1")
    return web.Caller(user, labels={"user": user})


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    """Each worker also runs agents."""
    async with host(chat, researcher) as app.state.hw:
        yield


app = FastAPI(title="Chat service", lifespan=lifespan)
app.mount("/agents", web.app(lambda: app.state.hw, [CHAT], authorize=sign_in))


@app.delete("/me", status_code=204)
async def erase(request: Request) -> None:
    """Erase the user's conversations, with their sub-agents."""
    user = await sign_in(request)
    try:
        async for chat_id in app.state.hw.agents(labels=user.labels):
            await app.state.hw.delete(chat_id, erase=True)
    except HeadwaterError as error:
        raise HTTPException(503, "not everything is erased yet; repeat the request") from error
