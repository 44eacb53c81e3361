"""The loops of the benchmark `capacity`, which run until their node ends.

They note each entry of their body and each call in a file. Unlike a counter, that outlasts the
node's process, and unlike a datagram, it is not lost under load.
"""

from __future__ import annotations

import asyncio
import os
import time
from functools import cache
from pathlib import Path
from typing import NamedTuple

import headwater
from benchmarks.engine_app import SETTINGS
from benchmarks.lives_load import SLOW_MODEL_S, reply_of

ENTRIES, CALLS = "entries", "calls"


class LoopNote(NamedTuple):
    """A loop has entered its body, or has begun a call."""

    agent_id: str
    step: int
    node: str
    at_s: float


@headwater.loop
def plain_loop(agent: headwater.Session) -> None:
    """Stores 1 KB after each call. The call is no effect, so an interruption would repeat it."""
    _note(ENTRIES, agent)
    while True:
        _note(CALLS, agent)
        time.sleep(SLOW_MODEL_S)
        with agent.change() as state:
            state.messages.append(reply_of(agent.agent_id, state.step))
            state.step += 1


@headwater.loop
async def async_loop(agent: headwater.AsyncSession) -> None:
    """The same on the node's event loop."""
    _note(ENTRIES, agent)
    while True:
        _note(CALLS, agent)
        await asyncio.sleep(SLOW_MODEL_S)
        async with agent.change() as state:
            state.messages.append(reply_of(agent.agent_id, state.step))
            state.step += 1


def _note(name: str, agent: headwater.Session | headwater.AsyncSession) -> None:
    line = f"{agent.agent_id} {agent.state.step} {SETTINGS['name']} {time.monotonic()}\n"
    os.write(_file(SETTINGS["notes"], name), line.encode())


@cache
def _file(folder: str, name: str) -> int:
    return os.open(Path(folder, name), os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def read_notes(path: Path) -> list[LoopNote]:
    """In the order of their writes, without a line that is still being written."""
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [
        LoopNote(agent_id, int(step), node, float(at_s))
        for agent_id, step, node, at_s in map(str.split, lines)
    ]
