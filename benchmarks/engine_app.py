"""The part of :mod:`benchmarks.engines` that runs in workers and clients, in any environment."""

from __future__ import annotations

import asyncio
import json
import os
import socket
from typing import Any

SETTINGS_ENV = "BENCH_ENGINE"
SETTINGS: dict[str, Any] = json.loads(os.environ.get(SETTINGS_ENV, "{}"))
"""Of this process: ``ports`` by name, a worker's ``name``, DBOS's ``database``."""

READY = "worker is ready"
"""What a peer's worker prints once it accepts work."""


async def serve(driver: object) -> None:
    """Answer each :meth:`Engine.ask` with the result of the driver's coroutine of that name."""
    requests, answers = await asyncio.open_connection(sock=socket.socket(fileno=SETTINGS["fd"]))
    while line := await requests.readline():
        method, *arguments = json.loads(line)
        answers.write(json.dumps(await getattr(driver, method)(*arguments)).encode() + b"\n")
        await answers.drain()
