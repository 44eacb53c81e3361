import asyncio
import sys

import pytest

from benchmarks import loop, loop_agents
from headwater import AsyncClient
from headwater.testing import Harness


def test_a_turn_is_rerun_once_for_each_wait():
    with Harness(loop_agents.tool_loop) as harness:
        driver = loop_agents.LoopDriver(AsyncClient(harness.hw))
        assert [asyncio.run(driver.turns(1, 20, waits)) for waits in (True, False)] == [2, 0]


@pytest.mark.skipif(sys.platform != "linux", reason="the benchmark needs Linux")
def test_the_workers_are_compared(monkeypatch):
    def run_side(_, engine, **sizes):
        cpu_ms = {"headwater": 500, "dbos": 100}[engine]
        return {"cpu_ms": 1000, "cpu_ms_worker": cpu_ms} | dict.fromkeys(loop._REPORTED, 1)

    monkeypatch.setattr(loop, "run_side", run_side)
    for engine in loop.ENGINES.values():
        monkeypatch.setattr(engine, "install", lambda app: ("python", {}))
    found = loop.run(quick=False).to_json()
    assert found["spread"]["cpu_vs_dbos"]["rounds"] == [5, 5, 5]
    assert [each["met"] for each in found["targets"].values()] == [False, True, True, True]
