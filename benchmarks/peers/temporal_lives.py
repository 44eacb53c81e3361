"""Temporal in the benchmark `lives`: the worker with the argument ``worker``, else the client."""

import asyncio
import sys
from typing import Any

from temporalio import activity
from temporalio.client import Client
from temporalio.common import SearchAttributeKey, SearchAttributePair, TypedSearchAttributes
from temporalio.worker import Worker

from benchmarks.engine_app import READY, SETTINGS
from benchmarks.lives_load import call_model, drive
from benchmarks.peers.temporal_workflow import LifeWorkflow

_USER = SearchAttributeKey.for_keyword("user")


@activity.defn(name="model")
async def _model(agent_id: str, turn: int) -> str:
    return await call_model(agent_id, turn)


class _TemporalLives:
    def __init__(self, temporal: Client) -> None:
        self._temporal = temporal

    async def start(self, agent_id: str, task: dict[str, Any], label: str) -> None:
        labels = TypedSearchAttributes([SearchAttributePair(_USER, label)])
        await self._temporal.start_workflow(
            LifeWorkflow.run, task, id=agent_id, task_queue="lives", search_attributes=labels
        )

    async def send(self, agent_id: str, message: str) -> None:
        await self._temporal.get_workflow_handle(agent_id).signal(LifeWorkflow.tell, message)

    async def result(self, agent_id: str) -> Any:
        return await self._temporal.get_workflow_handle(agent_id).result()


async def _main() -> None:
    temporal = await Client.connect(f"127.0.0.1:{SETTINGS['ports']['server']}")
    if sys.argv[1:] == ["worker"]:
        worker = Worker(temporal, task_queue="lives", workflows=[LifeWorkflow], activities=[_model])
        print(READY, flush=True)
        await worker.run()
    else:
        await drive(_TemporalLives(temporal))


if __name__ == "__main__":
    asyncio.run(_main())
