"""Loops that hang, or only look as if they did. Each notes every entry of its body."""

import asyncio
import threading
import time

import headwater
from tests.support.loop_journal import note

CALL_S, QUICK_CHANGES = 90, 100
QUICK_S = 0.35
"""The detector learns a loop's pace from twenty heartbeats, so the quick changes span more."""


def advance(agent):
    with agent.change() as state:
        state.step += 1


async def advance_async(agent):
    async with agent.change() as state:
        state.step += 1


@headwater.loop(deadline="5s")
def hung(agent, hangs):
    """Makes one change and then hangs, in each of its first entries."""
    note(agent, "entered")
    with agent.change() as state:
        state.data["entries"] = state.data.get("entries", 0) + 1
    if agent.state.data["entries"] <= hangs:
        threading.Event().wait()
    advance(agent)
    return "finished"


@headwater.loop(deadline="5s")
async def hung_async(agent, hangs):
    note(agent, "entered")
    async with agent.change() as state:
        state.data["entries"] = state.data.get("entries", 0) + 1
    if agent.state.data["entries"] <= hangs:
        await asyncio.Event().wait()
    await advance_async(agent)
    return "finished"


@headwater.loop
def slow(agent):
    note(agent, "entered")
    while agent.state.step < QUICK_CHANGES:
        time.sleep(QUICK_S)
        advance(agent)
    time.sleep(CALL_S)
    return "finished"


@headwater.loop
async def slow_async(agent):
    note(agent, "entered")
    while agent.state.step < QUICK_CHANGES:
        await asyncio.sleep(QUICK_S)
        await advance_async(agent)
    await asyncio.sleep(CALL_S)
    return "finished"


@headwater.loop(deadline="20s")
def waiting(agent):
    note(agent, "entered")
    while agent.state.step < QUICK_CHANGES:
        time.sleep(QUICK_S)
        advance(agent)
    agent.wait_for_message("end")
    return "finished"


@headwater.loop(deadline="20s")
async def waiting_async(agent):
    note(agent, "entered")
    while agent.state.step < QUICK_CHANGES:
        await asyncio.sleep(QUICK_S)
        await advance_async(agent)
    await agent.wait_for_message("end")
    return "finished"


@headwater.loop
def steady(agent):
    """Has a stop point twice a second, so any request to end its step would succeed."""
    note(agent, "entered")
    while not agent.wait_for_message("end", timeout=0):
        time.sleep(0.5)
        advance(agent)
    return "finished"


@headwater.loop
async def steady_async(agent):
    note(agent, "entered")
    while not await agent.wait_for_message("end", timeout=0):
        await asyncio.sleep(0.5)
        await advance_async(agent)
    return "finished"
