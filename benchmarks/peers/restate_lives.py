"""Restate in the benchmark `lives`: ``app`` is the worker, for an ASGI server; and the client."""

import asyncio
from typing import Any

import restate

from benchmarks.engine_app import SETTINGS
from benchmarks.lives_load import call_model, digest, drive, is_lean

_life = restate.Workflow("Life")


@_life.main(name="run")
async def _run(ctx: restate.WorkflowContext, task: dict) -> str:
    ctx.set("user", task["label"])  # Restate has no labels; state can be searched with SQL
    replies = []
    for turn in range(task["turns"]):
        replies.append(await ctx.run_typed("model", call_model, agent_id=ctx.key(), turn=turn))
        if not is_lean(ctx.key()):
            ctx.set(f"turn-{turn}", replies[-1])
    return digest(task["text"], replies, await ctx.promise("user").value())


@_life.handler(name="tell")
async def _tell(ctx: restate.WorkflowSharedContext, message: str) -> None:
    await ctx.promise("user").resolve(message)


app = restate.app([_life])


class _RestateLives:
    def __init__(self) -> None:
        from benchmarks.peers.http_client import JsonHttp  # not in the worker's memory

        self._http = JsonHttp(SETTINGS["ports"]["server"])

    async def start(self, agent_id: str, task: dict[str, Any], label: str) -> None:
        await self._http.request("POST", f"/Life/{agent_id}/run/send", task | {"label": label})

    async def send(self, agent_id: str, message: str) -> None:
        await self._http.request("POST", f"/Life/{agent_id}/tell/send", message)

    async def result(self, agent_id: str) -> Any:
        return await self._http.request("GET", f"/restate/workflow/Life/{agent_id}/attach")


async def _client() -> None:
    await drive(_RestateLives())


if __name__ == "__main__":
    asyncio.run(_client())
