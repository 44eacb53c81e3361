"""The kinds and the client of `scale`: the life of `lives`, begun by ``start`` or by a source."""

from __future__ import annotations

import asyncio
import hashlib
import json
from typing import Any

from confluent_kafka import Producer

import headwater
from benchmarks.engine_app import SETTINGS
from benchmarks.lives_agents import FiveTurns, HeadwaterLives
from benchmarks.lives_load import drive


class Research(FiveTurns):
    """One of three kinds that differ only in their names."""


class Review(FiveTurns):
    """The second."""


class Support(FiveTurns):
    """The third."""


def _source(topic: str) -> headwater.Source:
    return headwater.Source(
        topic,
        agent_id=lambda record: record.value["id"],
        payload=lambda record: record.value["payload"],
        message_topic="user",
    )


class FedResearch(FiveTurns):
    """Gets its task, and later its message, from the topic that has its name."""

    sources = (_source("FedResearch"),)

    async def step(self, agent: headwater.AsyncSession) -> None:
        """Takes the task before the first turn."""
        if agent.state.task:
            await super().step(agent)
            return
        async with agent.change() as state:
            if taken := state.inbox.take("user", limit=1):
                state.task = taken[0].payload
            else:
                state.then(headwater.Wait(topics=["user"]))


class FedReview(FedResearch):
    """The second."""

    sources = (_source("FedReview"),)


class FedSupport(FedResearch):
    """The third."""

    sources = (_source("FedSupport"),)


STARTED = [kind.__name__ for kind in (Research, Review, Support)]
FED = [kind.__name__ for kind in (FedResearch, FedReview, FedSupport)]


def _kind_of(agent_id: str, kinds: list[str]) -> str:
    return kinds[int(agent_id.rpartition("-")[2]) % len(kinds)]


class _StartedLives(HeadwaterLives):
    async def start(self, agent_id: str, task: dict[str, Any], label: str) -> None:
        kind = _kind_of(agent_id, STARTED)
        await self._hw.start(agent_id, kind=kind, task=task, labels={"user": label})


class _FedLives(HeadwaterLives):
    def __init__(self, hw: headwater.AsyncClient) -> None:
        super().__init__(hw)
        self._producer = Producer({"bootstrap.servers": SETTINGS["kafka"]})

    async def start(self, agent_id: str, task: dict[str, Any], label: str) -> None:
        await self.send(agent_id, task)

    async def send(self, agent_id: str, message: object) -> None:
        # With the id as its key, the topic could happen to be partitioned like `events`.
        key = hashlib.sha256(agent_id.encode()).digest()
        value = json.dumps({"id": agent_id, "payload": message})
        self._producer.produce(_kind_of(agent_id, FED), value, key)
        self._producer.poll(0)


async def _client() -> None:
    async with headwater.connect(node_id="client") as hw:
        await drive(_FedLives(hw) if SETTINGS["is_fed"] else _StartedLives(hw))


if __name__ == "__main__":
    asyncio.run(_client())
