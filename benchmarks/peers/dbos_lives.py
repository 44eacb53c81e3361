"""DBOS in the benchmark `lives`: the worker with the argument ``worker``, else the client.

DBOS's queues and ``DBOSClient``'s results poll. The worker is therefore a web application that
starts workflows in its own process, which involves no polling.
"""

from __future__ import annotations

import asyncio
import sys
from typing import Any

from aiohttp import web
from dbos import DBOS, SetWorkflowAttributes, SetWorkflowID

from benchmarks.engine_app import READY, SETTINGS
from benchmarks.lives_load import PATIENCE_S, call_model, digest, drive, is_lean
from benchmarks.peers.http_client import JsonHttp

_handles: dict[str, Any] = {}


@DBOS.step()
async def _model(agent_id: str, turn: int) -> str:
    return await call_model(agent_id, turn)


@DBOS.workflow(name="life")
async def _life(task: dict[str, Any]) -> str:
    replies = []
    for turn in range(task["turns"]):
        replies.append(await _model(DBOS.workflow_id, turn))
        if not is_lean(DBOS.workflow_id):
            await DBOS.set_event_async(f"turn-{turn}", replies[-1])
    return digest(task["text"], replies, await DBOS.recv_async("user", PATIENCE_S))


async def _start(request: web.Request) -> web.Response:
    agent_id, (task, label) = request.match_info["id"], await request.json()
    with SetWorkflowID(agent_id), SetWorkflowAttributes({"user": label}):
        _handles[agent_id] = await DBOS.start_workflow_async(_life, task)
    return web.json_response(None)


async def _send(request: web.Request) -> web.Response:
    await DBOS.send_async(request.match_info["id"], await request.json(), "user")
    return web.json_response(None)


async def _result(request: web.Request) -> web.Response:
    return web.json_response(await _handles.pop(request.match_info["id"]).get_result())


async def _worker() -> None:
    config = {"name": "lives", "system_database_url": SETTINGS["database"], "enable_otlp": False}
    DBOS(config=config | {"executor_id": SETTINGS["name"], "log_level": "WARNING"})
    DBOS.launch()
    app = web.Application()
    app.router.add_post("/start/{id}", _start)
    app.router.add_post("/send/{id}", _send)
    app.router.add_get("/result/{id}", _result)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", SETTINGS["ports"]["worker"]).start()
    print(READY, flush=True)
    await asyncio.Event().wait()


class _DbosLives:
    def __init__(self) -> None:
        self._http = JsonHttp(SETTINGS["ports"]["worker"])

    async def start(self, agent_id: str, task: dict[str, Any], label: str) -> None:
        await self._http.request("POST", f"/start/{agent_id}", [task, label])

    async def send(self, agent_id: str, message: str) -> None:
        await self._http.request("POST", f"/send/{agent_id}", message)

    async def result(self, agent_id: str) -> Any:
        return await self._http.request("GET", f"/result/{agent_id}")


async def _client() -> None:
    await drive(_DbosLives())


if __name__ == "__main__":
    asyncio.run(_worker() if sys.argv[1:] == ["worker"] else _client())
