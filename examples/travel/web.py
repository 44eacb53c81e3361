"""The page and its AG-UI routes. Any number of workers can run them."""

import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from hashlib import sha256
from pathlib import Path

from fastapi import FastAPI, Request
from fastapi.middleware.trustedhost import TrustedHostMiddleware
from fastapi.responses import HTMLResponse

import headwater
from examples.travel.agents import chat
from headwater import web

PAGE = Path(__file__).with_name("page.html").read_bytes()
CHAT = web.Exposed(chat, chat="user", answers={"approval": bool}, show_tools=True)


async def browser(request: Request, action: web.WebAction) -> web.Caller | None:
    """Each browser is a caller. Agent ids contain the caller's id, so that is not the secret."""
    secret = request.cookies.get("traveller")
    return web.Caller(sha256(secret.encode()).hexdigest()[:32]) if secret else None


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    """One connection for the worker."""
    async with headwater.connect() as app.state.hw:
        yield


app = FastAPI(lifespan=lifespan, openapi_url=None)
app.add_middleware(TrustedHostMiddleware, allowed_hosts=["localhost", "127.0.0.1"])
app.mount("/agents", web.app(lambda: app.state.hw, [CHAT], authorize=browser))


@app.get("/")
async def page(request: Request) -> HTMLResponse:
    """The first visit sets the cookie, which stands in for a login."""
    response = HTMLResponse(PAGE, headers={"Cache-Control": "no-store", "X-Frame-Options": "DENY"})
    if not request.cookies.get("traveller"):
        response.set_cookie("traveller", secrets.token_urlsafe(), httponly=True)
    return response
