"""DBOS in the benchmark ``messages``.

A reaction is ``recv`` and one step, which stores what the workflow made of the message.
``recv_p50_ms`` leaves the step out.
"""

from __future__ import annotations

import asyncio
import threading
import time
from typing import Any

from dbos import DBOS, DBOSClient

from benchmarks.messages_load import (
    PATIENCE_S,
    PAYLOAD,
    WARM_UP,
    reactions,
    step_ms,
    step_times,
    time_wakes,
)

_gates: dict[str, Any] = {}


@DBOS.step()
def _store(value: Any) -> Any:
    return value


@DBOS.step()
async def _store_async(value: Any) -> Any:
    return value


@DBOS.workflow()
def _listen(count: int, reacts: bool) -> None:
    for _ in range(count):
        message = DBOS.recv("user", PATIENCE_S)
        if reacts:
            _store(message)
        reactions.put(time.perf_counter())


@DBOS.workflow()
async def _listen_async(count: int) -> None:
    for _ in range(count):
        await _store_async(await DBOS.recv_async("user", PATIENCE_S))
        reactions.put(time.perf_counter())


@DBOS.workflow()
def _count(steps: int) -> None:
    _gates["plain"].wait(PATIENCE_S)
    step_times.append(time.perf_counter())
    for _ in range(steps):
        _store(PAYLOAD)
    step_times.append(time.perf_counter())


@DBOS.workflow()
async def _count_async(steps: int) -> None:
    await _gates["async"].wait()
    step_times.append(time.perf_counter())
    for _ in range(steps):
        await _store_async(PAYLOAD)
    step_times.append(time.perf_counter())


def work(params: dict[str, Any]) -> dict[str, Any]:
    """The better of plain and async workflows, for each figure."""
    wakes, agents, steps = params["wakes"], params["agents"], params["steps"]
    url = params["url"]
    DBOS(config={"name": "bench", "system_database_url": url, "enable_otlp": False})
    DBOS.launch()
    client = DBOSClient(system_database_url=url)

    def woken(handle: Any) -> dict[str, float]:
        return time_wakes(lambda: client.send(handle.workflow_id, PAYLOAD, "user"), wakes)

    async def asynchronous() -> dict[str, float]:
        handle = await DBOS.start_workflow_async(_listen_async, WARM_UP + wakes)
        found = await asyncio.to_thread(woken, handle)
        _gates["async"] = asyncio.Barrier(agents)
        for each in [await DBOS.start_workflow_async(_count_async, steps) for _ in range(agents)]:
            await each.get_result()
        return found | {"step_ms": step_ms(agents * steps)}

    try:
        received = woken(DBOS.start_workflow(_listen, WARM_UP + wakes, False))
        plain = woken(DBOS.start_workflow(_listen, WARM_UP + wakes, True))
        _gates["plain"] = threading.Barrier(agents)
        for each in [DBOS.start_workflow(_count, steps) for _ in range(agents)]:
            each.get_result()
        plain["step_ms"] = step_ms(agents * steps)
        best = {name: min(plain[name], x) for name, x in asyncio.run(asynchronous()).items()}
        return best | {"recv_p50_ms": received["wake_p50_ms"]}
    finally:
        client.destroy()
        DBOS.destroy()
