"""DBOS in the benchmark `loop`: the worker with the argument ``worker``, else the client."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

from aiohttp import web
from dbos import DBOS

from benchmarks.engine_app import READY, SETTINGS, serve
from benchmarks.loop_load import CALLS_PER_WAIT, WAIT_S, ask_model, check_size
from benchmarks.peers.http_client import JsonHttp

_model = DBOS.step()(ask_model)


@DBOS.workflow(name="tool_loop")
async def _tool_loop(calls: int, waits: bool) -> int:
    messages: list[dict[str, Any]] = []
    for number in range(1, calls + 1):
        messages.append(await _model(messages))
        if waits and number % CALLS_PER_WAIT == 0:
            await DBOS.sleep_async(WAIT_S)
    return sum(len(each["content"]) for each in messages)


async def _turn(request: web.Request) -> web.Response:
    return web.json_response(await _tool_loop(*await request.json()))


async def _worker() -> None:
    config = {"name": "loop", "system_database_url": SETTINGS["database"], "enable_otlp": False}
    DBOS(config=config | {"executor_id": SETTINGS["name"], "log_level": "WARNING"})
    DBOS.launch()
    app = web.Application()
    app.router.add_post("/turn", _turn)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", SETTINGS["ports"]["worker"]).start()
    print(READY, flush=True)
    await asyncio.Event().wait()


class _DbosLoop:
    def __init__(self) -> None:
        self._http = JsonHttp(SETTINGS["ports"]["worker"])

    async def turns(self, count: int, calls: int, waits: bool) -> int:
        requests = (self._http.request("POST", "/turn", [calls, waits]) for _ in range(count))
        for size in await asyncio.gather(*requests):
            check_size(size, calls)
        return 0


async def _client() -> None:
    await serve(_DbosLoop())


if __name__ == "__main__":
    asyncio.run(_worker() if sys.argv[1:] == ["worker"] else _client())
