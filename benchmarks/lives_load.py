"""The workload of `lives` on every engine: the recorded call, the result, and the client's loop.

Each call reports its answer to the client in a datagram on loopback. That is how the client times
the first step and knows when to send its message, without asking the engine.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import random
import socket
import statistics
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any, Protocol

from benchmarks.engine_app import SETTINGS, serve

TURNS = 5
PATIENCE_S = 120
SLOW_MODEL_S = 2
LEAN, SLOW_MODEL = "lean", "slow_model"
"""In an agent's id, these select a variant of its life."""
_LABELS = 20

_reports = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)


def kilobyte(seed: str) -> str:
    """1,024 characters that hardly compress, the same for the same seed."""
    return base64.b64encode(hashlib.shake_128(seed.encode()).digest(768)).decode()


def reply_of(agent_id: str, turn: int) -> str:
    """What the model answers."""
    return kilobyte(f"{agent_id}/{turn}")


def is_lean(agent_id: str) -> bool:
    """Whether a peer only records each reply, and does not store it again as readable state."""
    return LEAN in agent_id


async def call_model(agent_id: str, turn: int) -> str:
    """The recorded call: a model that answers at once, or after ``SLOW_MODEL_S``."""
    if SLOW_MODEL in agent_id:
        await asyncio.sleep(SLOW_MODEL_S)
    report = f"{agent_id} {turn} {time.monotonic()} {SETTINGS['name']}"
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
        self._workers: dict[str, str] = {}
        self._waiting: list[str] = []

    def datagram_received(self, data: bytes, addr: object) -> None:
        """Note a report of :func:`call_model`."""
        agent_id, turn, at_s, worker = data.decode().split(" ")
        self._workers[agent_id] = worker
        self._calls_s[agent_id].append(float(at_s))
        if int(turn) == TURNS - 1:
            self._last_turns[agent_id].set()

    async def lives(
        self, name: str, count: int, at_once: int, limit_s: float, ramp_s: float = 0
    ) -> dict[str, float]:
        """Run ``count`` lives, of which none starts after ``limit_s``. The first ``at_once`` start
        at random times within ``ramp_s``. Durations are medians.
        """
        numbers, done, delays = iter(range(count)), [], random.Random(0)

        async def lane() -> None:
            await asyncio.sleep(delays.uniform(0, ramp_s))
            for number in numbers:
                done.append(await self._life(f"{name}-{number}", f"user-{number % _LABELS}"))
                if time.monotonic() > began_s + limit_s:
                    break

        began_s = time.monotonic()
        await asyncio.gather(*(lane() for _ in range(at_once)))
        seconds = time.monotonic() - began_s
        first, last, whole, calls = zip(*done, strict=True)
        workers = Counter(self._workers[f"{name}-{number}"] for number in range(len(done)))
        return {
            "lives": len(done),
            "seconds": seconds,
            "first_step_ms": 1000 * statistics.median(first),
            "send_to_result_ms": 1000 * statistics.median(last),
            "life_ms": 1000 * statistics.median(whole),
            "repeated_calls": sum(calls) - TURNS * len(done),
            "most_lives_of_a_worker": max(workers.values()),
        }

    async def leave_waiting(self, name: str, count: int) -> None:
        """Run lives up to their wait for the message."""
        self._waiting = [f"{name}-{number}" for number in range(count)]
        await asyncio.gather(*(self._begin(each, name) for each in self._waiting))

    async def finish_waiting(self) -> None:
        """Run the rest of these lives."""
        waiting, self._waiting = self._waiting, []
        await asyncio.gather(*map(self._finish, waiting))

    async def _life(self, agent_id: str, label: str) -> tuple[float, float, float, int]:
        began_s = await self._begin(agent_id, label)
        sent_s = time.monotonic()
        ended_s = await self._finish(agent_id)
        calls_s = self._calls_s[agent_id]
        return calls_s[0] - began_s, ended_s - sent_s, ended_s - began_s, len(calls_s)

    async def _begin(self, agent_id: str, label: str) -> float:
        task = {"text": kilobyte(agent_id), "turns": TURNS}
        async with asyncio.timeout(PATIENCE_S):
            began_s = time.monotonic()
            await self._client.start(agent_id, task, label)
            await self._last_turns[agent_id].wait()
        return began_s

    async def _finish(self, agent_id: str) -> float:
        message = f"approved {agent_id}"
        async with asyncio.timeout(PATIENCE_S):
            await self._client.send(agent_id, message)
            result = await self._client.result(agent_id)
            ended_s = time.monotonic()
        replies = [reply_of(agent_id, turn) for turn in range(TURNS)]
        if result != digest(kilobyte(agent_id), replies, message):
            raise RuntimeError(f"{agent_id} returned a wrong result: {result!r}")
        return ended_s


async def drive(client: LivesClient) -> None:
    """The client process: runs lives on request."""
    transport, driver = await asyncio.get_running_loop().create_datagram_endpoint(
        lambda: LivesDriver(client), local_addr=("127.0.0.1", SETTINGS["ports"]["client"])
    )
    # The default buffer barely holds the reports of 50 lives, and a lost one would stall its life.
    transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
    await serve(driver)
