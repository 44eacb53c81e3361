"""Headwater in the benchmark `lives`: the agent for ``headwater node run``, and the client."""

from __future__ import annotations

import asyncio
from typing import Any

import headwater
from benchmarks.lives_load import SLOW_MODEL, call_model, digest, drive


class FiveTurns(headwater.HostedAgent):
    """Calls the model in each turn, and then waits for a message."""

    async def step(self, agent: headwater.AsyncSession) -> None:
        """One turn, or the end."""
        task, turn = agent.state.task, agent.state.step
        if turn < task["turns"]:
            # Idempotent is what the peers promise, too: the call is made at least once.
            async with agent.effect("model", idempotent=True) as effect:
                reply = await effect.run(call_model, agent.agent_id, turn)
            async with agent.change() as state:
                state.messages.append(reply)
                state.step += 1
                if state.step == task["turns"]:
                    state.then(headwater.Wait(topics=["user"]))
            return
        async with agent.change() as state:
            (message,) = state.inbox.take("user", limit=1)
            state.then(headwater.Done(digest(task["text"], state.messages, message.payload)))


class FiveSlowTurns(FiveTurns):
    """For slow calls. If steps of one kind became so much slower, a detector would report it."""


class HeadwaterLives:
    """The three calls of a life."""

    def __init__(
        self,
        hw: headwater.AsyncClient,
        kind: type[headwater.HostedAgent] = FiveTurns,
        slow_kind: type[headwater.HostedAgent] = FiveSlowTurns,
    ) -> None:
        self._hw, self._kind, self._slow_kind = hw, kind, slow_kind

    async def start(self, agent_id: str, task: dict[str, Any], label: str) -> None:
        """With a label."""
        kind = self._slow_kind if SLOW_MODEL in agent_id else self._kind
        await self._hw.start(agent_id, kind=kind, task=task, labels={"user": label})

    async def send(self, agent_id: str, message: str) -> None:
        """On the topic that the agent waits for."""
        await self._hw.send(agent_id, message, topic="user")

    async def result(self, agent_id: str) -> Any:
        """Without a timeout of its own."""
        return await self._hw.result(agent_id)


async def run_client(*kinds: type[headwater.HostedAgent]) -> None:
    """The client process."""
    async with headwater.connect() as hw:
        await drive(HeadwaterLives(hw, *kinds))


if __name__ == "__main__":
    asyncio.run(run_client())
