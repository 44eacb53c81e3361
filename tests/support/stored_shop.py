"""The application whose unfinished turns are in ``tests/fixtures/functions-*.msgpack.xz``.

The fixtures name its module ``shop``, so a node runs a copy of this file under that name. They
also have its calls and their arguments: an edit of a function is a deploy to those agents.

It runs on Python 3.11 and Headwater 0.11.0 too, and uses only the package's top-level names.
Run as a program, it starts the agents, and ends when each has come to its place in the fixture.
"""

import asyncio
import json
import os
import threading
import time
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import headwater

BOOKS = Path(__file__).with_name("books.jsonl")
"""The outside world. Each line has an agent, what a call did for it, and a reference."""

HAS_OUTAGE = "SHOP_HAS_OUTAGE" in os.environ
"""While a fixture is written, some calls hang or fail."""

NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)
NOTE = headwater.Message(id=1, topic="user", payload="hi", key=None, sender="u1", sent_at=NOON)


def entries(who):
    lines = BOOKS.read_text().splitlines() if BOOKS.exists() else []
    return [(what, reference) for name, what, reference in map(json.loads, lines) if name == who]


def enter(who, what, reference=""):
    with BOOKS.open("a") as file:
        file.write(json.dumps([who, what, str(reference)]) + "\n")
    return what


def hang_during_outage():
    if HAS_OUTAGE:
        threading.Event().wait()


# Sagas, and calls that are interrupted.


def charge(who, reference):
    enter(who, "charge", reference)
    if who == "in-idempotent-call":
        hang_during_outage()
    return str(reference)


def refund(who, receipt):
    if HAS_OUTAGE:
        enter("bank", "down")
        raise ConnectionError("the bank is down")
    return enter(who, "refund", receipt)


def find_refund(who, receipt):
    return "refund" if ("refund", receipt) in entries(who) else None


@headwater.function
async def order(ctx):
    who = ctx.agent_id
    async with ctx.saga() as saga:
        receipt = await ctx.run(charge, who, ctx.uuid(), idempotent=True)
        saga.undo(refund, who, receipt, check=find_refund)
        if not await ctx.ask("approval", who, answer_type=bool):
            return headwater.Failed("not approved")
    return receipt


def ship(who):
    enter(who, "ship")
    hang_during_outage()
    return "shipped"


def find_shipment(who):
    return "found" if ("ship", "") in entries(who) else None


@headwater.function
async def parcel(ctx):
    return await ctx.run(ship, ctx.agent_id, check=find_shipment)


@headwater.function
async def trip(ctx):
    who = ctx.agent_id

    async def book(item):
        await ctx.run(enter, who, f"book {item}")
        saga.undo(enter, who, f"cancel {item}")

    async with ctx.saga() as saga:
        await asyncio.gather(book("flight"), book("hotel"))
        await ctx.receive("go")
    return "booked"


@headwater.function
def locker(ctx):
    values = f"{ctx.now()} {ctx.random()} {ctx.uuid()}"
    for _ in range(2):
        ctx.run(enter, ctx.agent_id, "lock", values)
    try:
        ctx.receive("go")
    finally:
        ctx.run(enter, ctx.agent_id, "unlock", values, key="unlock")
    return values


# Stored errors.


class SoldOut(Exception):
    pass


class Throttled(headwater.RetryAfter):
    pass


class Declined(headwater.TerminalError):
    pass


def refuse(who, what):
    enter(who, f"refuse {what}")
    if what == "own":
        raise SoldOut("car")
    if what == "own terminal":
        raise Declined("no funds")
    if what == "own retry":
        raise Throttled(30, "too many")
    if what == "retry":
        raise headwater.RetryAfter(60, "busy")
    if what == "cause":
        raise SoldOut("train") from headwater.RetryAfter(90, "later")
    if what == "cancelled":
        raise headwater.AgentCancelled("other", "by a person")
    raise headwater.InboxFull("too many messages")


REFUSALS = {
    "own": SoldOut,
    "own terminal": headwater.TerminalError,
    "own retry": headwater.RetryAfter,
    "retry": headwater.RetryAfter,
    "cause": SoldOut,
    "cancelled": headwater.AgentFailed,
    "full": headwater.HeadwaterError,
}
"""Each call's ``raises``. If that is a base class, only the stored lineage finds the subclass."""


def catch_refusal(ctx, what):
    """The clause that catches a refusal, and what it reads from the error."""
    try:
        ctx.run(refuse, ctx.agent_id, what, raises=REFUSALS[what])
    except SoldOut as error:
        caught = ["SoldOut", str(error), isinstance(error.__cause__, headwater.RetryAfter)]
    except Declined as error:
        caught = ["Declined", str(error)]
    except Throttled as error:
        caught = ["Throttled", error.seconds]
    except headwater.RetryAfter as error:
        caught = ["RetryAfter", error.seconds]
    except headwater.AgentCancelled as error:
        caught = ["AgentCancelled", error.agent_id, error.reason]
    except headwater.InboxFull as error:
        caught = ["InboxFull", str(error)]
    return caught


@headwater.function
def refused(ctx):
    caught = {what: catch_refusal(ctx, what) for what in REFUSALS}
    try:
        ctx.run(ctx.hw.recover, "missing", raises=headwater.HeadwaterError)
    except headwater.AgentNotFound:
        caught["missing"] = ["AgentNotFound"]
    ctx.receive("go")
    return caught


@headwater.function
def loser(ctx):
    return headwater.Failed("out of stock")


@headwater.function(max_attempts=1)
def crasher(ctx):
    raise SoldOut("boat")


# Headwater's own classes as arguments, results and values of the state.


def hand_over(who, what, value):
    """A call that only the class and the fields of ``value`` tell from one that is new."""
    return enter(who, f"hand over {what}")


@headwater.function
async def family(ctx):
    who = ctx.agent_id
    results = await ctx.gather([await ctx.spawn(loser), await ctx.spawn(crasher)])
    await ctx.run(hand_over, who, "failed children", results)
    children = [await ctx.spawn(locker) for _ in range(2)]
    await ctx.run(enter, who, "spawn", " ".join(children))
    values = await ctx.gather(children)
    return [[each.reason for each in results if isinstance(each, headwater.Failed)], values]


def own_values():
    """Instances of the top-level classes that a program can make, and whose fields are data."""
    return [
        headwater.AgentState(agent_id="other", step=3, data={"city": "Bern"}),
        headwater.Done({"total": 7}),
        headwater.Failed("no seats"),
        headwater.STRONG,
        headwater.LifeStatus.WAITING,
        NOTE,
        headwater.Schedule(
            name="nightly",
            kind="order",
            cron="0 3 * * *",
            zone="UTC",
            task=None,
            labels={},
            missed="skip",
            overlap="skip",
            paused=False,
            status=headwater.LifeStatus.WAITING,
            next_run=NOON,
            last_run=None,
            last_run_id=None,
        ),
        headwater.Source("orders"),
        headwater.SourceRecord(
            topic="orders", partition=0, offset=5, key=b"k", value=1, headers={}, timestamp=NOON
        ),
        headwater.StoredObject("billing:Plan", {"price": 9}),
        headwater.Update(agent_id="other", version=2, patch=[]),
        headwater.Wait(["user"], timedelta(hours=1)),
    ]


@headwater.function(types=[headwater.Message, headwater.LifeStatus])
def courier(ctx):
    if not ctx.data:  # its first turn only stores these, so that the second has to read them
        ctx.data.update(note=NOTE, status=headwater.LifeStatus.WAITING)
        return headwater.AGAIN
    who = ctx.agent_id
    ctx.run(hand_over, who, "received message", ctx.receive("parcel"))
    for value in own_values():
        ctx.run(hand_over, who, type(value).__name__, value)
    ctx.publish(last=ctx.data["note"])
    ctx.receive("go")
    return [ctx.data["note"] == NOTE, ctx.data["status"] is headwater.LifeStatus.WAITING]


@headwater.function
def auditor(ctx):
    """Calls methods of Headwater, and passes their recorded results on."""
    who, hw = ctx.agent_id, ctx.hw
    results = [
        ctx.run(hw.status, "failed"),
        ctx.run(hw.checkpoint, "failed", label="audit"),
        ctx.run(hw.predict, "failed"),
        ctx.run(hw.predict_fleet),
        ctx.run(partial(hw.repair, "failed", dry_run=True)),
        ctx.run(hw.diff, "failed", 1, 2),
        ctx.run(hw.snapshots, "failed")[0],
        ctx.run(hw.inbox, "trip")[0],
    ]
    for result in results:
        ctx.run(hand_over, who, type(result).__name__, result)
    ctx.run(headwater.plain, {"city": "Bern"})
    ctx.receive("go")
    return [type(result).__name__ for result in results]


@headwater.function
def configurer(ctx):
    """These classes have gained fields. A call with one needs its note to find its record, and
    release 0.11.0 wrote no notes.
    """
    who = ctx.agent_id
    config = headwater.Config(bootstrap_servers="kafka.invalid:9092", node_id="other")
    ctx.run(hand_over, who, "Config", config)
    policy = ctx.run(ctx.hw.checkpoint_policy, "failed")
    ctx.run(hand_over, who, "CheckpointPolicy", policy)
    ctx.receive("go")
    return type(policy).__name__


# Chats, reads and models.


async def answer(ctx, conversation):
    await ctx.stream("thinking")
    return enter(ctx.agent_id, f"answer {len(conversation)}")


@headwater.function
async def chat(ctx):
    message = await ctx.receive("user")
    ctx.messages.append({"role": "user", "content": message.payload})
    text = await ctx.run(answer, ctx, ctx.messages, idempotent=True)
    if message.payload == "buy":
        await ctx.ask("approval", "buy?", answer_type=bool)
    ctx.messages.append({"role": "assistant", "content": text})
    ctx.reply(message, text)
    return headwater.AGAIN


def look_up(who, value):
    return enter(who, "look up")


def time_out(who):
    enter(who, "time out")
    raise TimeoutError("no reply")


def think(who, prompt):
    return enter(who, "think")


@headwater.function
async def researcher(ctx):
    who = ctx.agent_id
    found = [
        await ctx.read(look_up, who, headwater.Done(1)),
        await ctx.model(think, who, [headwater.Failed("no seats")]),
        await ctx.read(ctx.hw.status, "failed") is headwater.LifeStatus.FAILED,
        await ctx.run(lambda: enter(who, "lambda")),
    ]
    try:
        await ctx.read(time_out, who, attempts=1)
    except headwater.AttemptsExhausted:
        found.append("AttemptsExhausted")
    await ctx.receive("go")
    return found


# Writing a fixture.


def until(condition, what):
    deadline = time.monotonic() + 25
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.1)


def until_status(hw, agent_id, status):
    until(lambda: hw.status(agent_id) == status, f"{agent_id} is {status}")


def begin(hw):
    hw.start("failed", kind="loser")
    until_status(hw, "failed", "failed")
    until(lambda: hw.snapshots("failed"), "the auditor can find a snapshot")
    hw.start("trip", kind="trip")
    hw.send("trip", "unread", topic="other")

    kinds = {
        "approved": "order",
        "rejected": "order",
        "cancelled": "order",
        "in-failing-undo": "order",
        "cancelled-trip": "trip",
        "locker": "locker",
        "cancelled-locker": "locker",
        "refused": "refused",
        "family": "family",
        "courier": "courier",
        "auditor": "auditor",
        "chat": "chat",
        "stopped-chat": "chat",
    }
    if headwater.__version__ != "0.11.0":  # which has no reads, models or notes of calls
        kinds |= {"researcher": "researcher", "configurer": "configurer"}
    for agent_id, kind in kinds.items():
        hw.start(agent_id, kind=kind)
    hw.start("in-idempotent-call", kind="order")
    hw.start("in-checked-call", kind="parcel")

    hw.send("courier", {"weight": 2}, topic="parcel")
    for agent_id in ("chat", "stopped-chat"):
        assert hw.call(agent_id, "hello", topic="user", timeout=60) == "answer 1"
        assert "__interrupt__" in hw.call(agent_id, "buy", topic="user", timeout=60)
    until(lambda: len(entries("family")) == 2, "the second children are spawned")
    children = dict(entries("family"))["spawn"].split()
    until(lambda: "courier" in hw.agents(waiting_for="go"), "the courier has made its calls")
    for agent_id in ("trip", *kinds, *children):
        until_status(hw, agent_id, "waiting")

    hw.cancel("in-failing-undo")
    until(lambda: len(entries("bank")) > 1, "the refund has failed, and is repeated")
    until(lambda: entries("in-idempotent-call"), "the charge hangs")
    until(lambda: entries("in-checked-call"), "the shipment hangs")


if __name__ == "__main__":
    with headwater.connect() as connection:
        begin(connection)
