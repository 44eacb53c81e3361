"""The HTTP interface. Any number of workers can run it. Add your own authentication."""

from contextlib import asynccontextmanager
from uuid import UUID

from fastapi import Body, FastAPI, Header
from fastapi.responses import JSONResponse
from sse_starlette import EventSourceResponse

from examples.chat_service.agents import Chat, Researcher
from headwater import AgentNotFound, ConfigError, HeadwaterError, TooLarge, host


@asynccontextmanager
async def lifespan(app):
    """Each worker also runs agents."""
    async with host(Chat, Researcher) as app.state.hw:
        yield


app = FastAPI(title="Chat service", lifespan=lifespan)
for kind, code in (AgentNotFound, 404), (TooLarge, 413), (ConfigError, 422), (HeadwaterError, 503):
    app.add_exception_handler(kind, lambda _, e, code=code: JSONResponse({"detail": str(e)}, code))


@app.put("/users/{user}/chats/{chat}")
async def start(user: str, chat: UUID):
    """Begin a conversation; may be repeated."""
    return {"created": await app.state.hw.start(chat, kind=Chat, labels={"user": user})}


@app.post("/chats/{chat}/messages", status_code=202)
async def send(
    chat: UUID,
    text: str = Body(),
    research: bool = Body(False),
    wait: bool = Body(False),
    key: str | None = Header(None, alias="Idempotency-Key"),
):
    """Send a message, also while the last one is being answered. `wait` returns its answer."""
    hw, payload = app.state.hw, {"text": text, "research": research}
    if wait:
        return JSONResponse(await hw.call(chat, payload, topic="user", key=key, timeout=60))
    return {"question": await hw.send(chat, payload, topic="user", key=key)}


@app.post("/chats/{chat}/approvals", status_code=202)
async def approve(chat: UUID, question: int = Body(), approved: bool = Body()):
    """Allow or refuse the research that the chat asks about."""
    await app.state.hw.send(chat, {"question": question, "approved": approved}, topic="approval")


@app.get("/chats/{chat}")
async def show(chat: UUID):
    """The conversation so far."""
    state = (await app.state.hw.get(chat, level="strong")).copy()
    return {"status": state.status, "messages": state.messages, **state.data}


@app.get("/chats/{chat}/events")
async def events(chat: UUID, last_event_id: int = Header(0, ge=0)):
    """Server-sent events with each change. A browser that reconnects misses none."""
    await show(chat)
    updates = app.state.hw.watch(chat, after=last_event_id, until_finished=True)
    return EventSourceResponse({"id": str(u.version), "data": u.to_json()} async for u in updates)


@app.get("/users/{user}/chats")
async def chats(user: str, waiting_for: str | None = None):
    """The ids of a user's conversations, or only of the ones that wait for an `approval`."""
    return [c async for c in app.state.hw.agents(labels={"user": user}, waiting_for=waiting_for)]


@app.delete("/users/{user}", status_code=204)
async def erase(user: str):
    """Erase a user's conversations, with their sub-agents."""
    for chat in await chats(user):
        await app.state.hw.delete(chat, erase=True)
