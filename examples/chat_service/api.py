"""The HTTP interface. It keeps nothing, so any number can run. Add your own authentication."""

from contextlib import asynccontextmanager
from typing import Annotated
from uuid import UUID

from fastapi import Body, FastAPI, Header
from fastapi.responses import JSONResponse, StreamingResponse

import headwater


@asynccontextmanager
async def lifespan(app):
    """One connection for the process."""
    async with headwater.connect() as app.state.hw:
        yield


def respond(status):
    """A handler for one class of errors."""
    return lambda _, error: JSONResponse({"detail": str(error)}, status)


app = FastAPI(title="Chat service", lifespan=lifespan)
app.add_exception_handler(headwater.errors.AgentNotFound, respond(404))
app.add_exception_handler(headwater.errors.TooLarge, respond(413))
app.add_exception_handler(headwater.errors.ConfigError, respond(422))
app.add_exception_handler(headwater.HeadwaterError, respond(503))


@app.put("/users/{user}/chats/{chat}")
async def start(user: str, chat: UUID):
    """Begin a conversation; may be repeated."""
    return {"created": await app.state.hw.start(chat, kind="Chat", labels={"user": user})}


@app.post("/chats/{chat}/messages", status_code=202)
async def send(
    chat: UUID,
    text: Annotated[str, Body()],
    research: Annotated[bool, Body()] = False,
    idempotency_key: Annotated[str | None, Header()] = None,
):
    """Send a message, also while the last one is being answered."""
    payload = {"text": text, "research": research}
    return {"question": await app.state.hw.send(chat, payload, topic="user", key=idempotency_key)}


@app.post("/chats/{chat}/approvals", status_code=202)
async def approve(chat: UUID, question: Annotated[int, Body()], approved: Annotated[bool, Body()]):
    """Allow or refuse the research that the chat asks about."""
    await app.state.hw.send(chat, {"question": question, "approved": approved}, topic="approval")


@app.get("/chats/{chat}")
async def show(chat: UUID):
    """The conversation so far."""
    state = (await app.state.hw.get(chat, level="strong")).copy()
    return {"status": state.status, "messages": state.messages, **state.data}


@app.get("/chats/{chat}/events")
async def events(chat: UUID, last_event_id: Annotated[int, Header(ge=0)] = 0):
    """Server-sent events with each change. A browser that reconnects misses none."""
    await show(chat)
    updates = app.state.hw.watch(chat, after=last_event_id)
    lines = (f"id: {each.version}\ndata: {each.to_json()}\n\n" async for each in updates)
    return StreamingResponse(lines, media_type="text/event-stream")


@app.get("/users/{user}/chats")
async def chats(user: str):
    """The ids of a user's conversations."""
    return [chat async for chat in app.state.hw.agents(labels={"user": user})]


@app.delete("/users/{user}", status_code=204)
async def erase(user: str):
    """Erase a user's conversations, with their sub-agents."""
    for chat in await chats(user):
        await app.state.hw.delete(chat, erase=True)
