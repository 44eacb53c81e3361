"""The workload of `slow`: an agent of three changes, and two ways to offer its lives."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections import Counter

import headwater

USERS = 5
_CHANGES = 3
_THINK_S = 0.5


class ThreeChanges(headwater.HostedAgent):
    """Makes one change a step."""

    async def step(self, agent: headwater.AsyncSession) -> headwater.Done | None:
        """One change; the last one ends the life."""
        async with agent.change() as state:
            state.step += 1
        return headwater.Done("done") if agent.state.step >= _CHANGES else None


class LifeLoad:
    """Runs lives. ``finished`` has the end and the duration of each, in seconds."""

    def __init__(self, hw: headwater.AsyncClient) -> None:
        self.finished: list[tuple[float, float]] = []
        self.errors: Counter[str] = Counter()
        self._hw = hw
        self._tasks: list[asyncio.Task[None]] = []

    async def users(self, seconds: float) -> None:
        """Each user waits for a result, and pauses before the next start."""

        async def user() -> None:
            while True:
                await self._life()
                await asyncio.sleep(_THINK_S)

        users = [asyncio.create_task(user()) for _ in range(USERS)]
        self._tasks += users
        await asyncio.sleep(seconds)
        for task in users:
            task.cancel()  # not awaited: a call that is stuck must not prolong the phase

    async def offer(self, per_s: float, seconds: float) -> None:
        """Start lives at a fixed rate, however many are under way. They outlast this call."""
        began_s = time.monotonic()
        for number in range(1, round(per_s * seconds) + 1):
            self._tasks.append(asyncio.create_task(self._life()))
            if (early_s := began_s + number / per_s - time.monotonic()) > 0:
                await asyncio.sleep(early_s)

    async def abandon(self) -> None:
        """Stop waiting for the lives that are under way. Raises what was no error of Headwater."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        for outcome in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(outcome, Exception):
                raise outcome

    async def _life(self) -> None:
        began_s, agent_id = time.monotonic(), uuid.uuid4().hex
        try:
            await self._hw.start(agent_id, kind=ThreeChanges)
            await self._hw.result(agent_id)
        except headwater.HeadwaterError as error:
            self.errors[type(error).__name__] += 1
        else:
            self.finished.append((now_s := time.monotonic(), now_s - began_s))
