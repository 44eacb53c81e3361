"""The workload of `lives` on every engine: the recorded call, the result, and the client's loop.

Each call reports its start to the client in a datagram on loopback. That is how the client times
the first step and knows when to send its message, without asking the engine.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import socket
import statistics
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Protocol

from benchmarks.engine_app import SETTINGS, serve

TURNS = 5
PATIENCE_S = 120
_LABELS = 20

_reports = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)


def kilobyte(seed: str) -> str:
    """1,024 characters that hardly compress, the same for the same seed."""
    return base64.b64encode(hashlib.shake_128(seed.encode()).digest(768)).decode()


def reply_of(agent_id: str, turn: int) -> str:
    """What the model answers."""
    return kilobyte(f"{agent_id}/{turn}")


async def call_model(agent_id: str, turn: int) -> str:
    """The recorded call: a model that answers at once."""
    report = f"{agent_id} {turn} {time.monotonic()}"
    _reports.sendto(report.encode(), ("127.0.0.1", SETTINGS["ports"]["client"]))
    return reply_of(agent_id, turn)


def digest(text: str, replies: Sequence[str], message: str) -> str:
    """The result of a life, from which the client sees that nothing was lost or doubled."""
    return hashlib.sha256("|".join([text, *replies, message]).encode()).hexdigest()


class LivesClient(Protocol):
    """The three calls of a life."""

    async def start(self, agent_id: str, task: dict[str, Any], label: str) -> None:
        """Start an agent durably."""

    async def send(self, agent_id: str, message: str) -> None:
        """Send it a message durably."""

    async def result(self, agent_id: str) -> Any:
        """Wait for its result."""


class LivesDriver(asyncio.DatagramProtocol):
    """Runs and times lives."""

    def __init__(self, client: LivesClient) -> None:
        self._client = client
        self._calls_s: defaultdict[str, list[float]] = defaultdict(list)
        self._last_turns: defaultdict[str, asyncio.Event] = defaultdict(asyncio.Event)

    def datagram_received(self, data: bytes, addr: object) -> None:
        """Note a report of :func:`call_model`."""
        agent_id, turn, at_s = data.decode().split(" ")
        self._calls_s[agent_id].append(float(at_s))
        if int(turn) == TURNS - 1:
            self._last_turns[agent_id].set()

    async def lives(self, name: str, count: int, at_once: int, limit_s: float) -> dict[str, float]:
        """Run ``count`` lives, of which none starts after ``limit_s``. Durations are medians."""
        numbers, done = iter(range(count)), []

        async def lane() -> None:
            for number in numbers:
                done.append(await self._life(f"{name}-{number}", f"user-{number % _LABELS}"))
                if time.monotonic() > began_s + limit_s:
                    break

        began_s = time.monotonic()
        await asyncio.gather(*(lane() for _ in range(at_once)))
        seconds = time.monotonic() - began_s
        first, last, whole, calls = zip(*done, strict=True)
        return {
            "lives": len(done),
            "seconds": seconds,
            "first_step_ms": 1000 * statistics.median(first),
            "send_to_result_ms": 1000 * statistics.median(last),
            "life_ms": 1000 * statistics.median(whole),
            "repeated_calls": sum(calls) - TURNS * len(done),
        }

    async def _life(self, agent_id: str, label: str) -> tuple[float, float, float, int]:
        text, message = kilobyte(agent_id), f"approved {agent_id}"
        async with asyncio.timeout(PATIENCE_S):
            began_s = time.monotonic()
            await self._client.start(agent_id, {"text": text, "turns": TURNS}, label)
            await self._last_turns[agent_id].wait()
            sent_s = time.monotonic()
            await self._client.send(agent_id, message)
            result = await self._client.result(agent_id)
            ended_s = time.monotonic()
        if result != digest(text, [reply_of(agent_id, turn) for turn in range(TURNS)], message):
            raise RuntimeError(f"{agent_id} returned a wrong result: {result!r}")
        calls_s = self._calls_s[agent_id]
        return calls_s[0] - began_s, ended_s - sent_s, ended_s - began_s, len(calls_s)


async def drive(client: LivesClient) -> None:
    """The client process: runs lives on request."""
    transport, driver = await asyncio.get_running_loop().create_datagram_endpoint(
        lambda: LivesDriver(client), local_addr=("127.0.0.1", SETTINGS["ports"]["client"])
    )
    # The default buffer barely holds the reports of 50 lives, and a lost one would stall its life.
    transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
    await serve(driver)
