import asyncio
import sys

import pytest

from benchmarks import turns, turns_agents
from headwater import AsyncClient
from headwater.testing import Harness


@pytest.mark.parametrize("shape", turns.SHAPES)
def test_each_shape_returns_what_the_driver_expects(shape):
    with Harness(getattr(turns_agents, shape), turns_agents.child) as harness:
        asyncio.run(turns_agents.TurnsDriver(AsyncClient(harness.hw)).turns(shape, 3, 2))
        assert len(list(harness.agents(kind=shape))) == 2


@pytest.mark.skipif(sys.platform != "linux", reason="the benchmark needs Linux")
def test_a_quadratic_cost_misses_its_target_whichever_size_goes_first(monkeypatch):
    def run_side(_, sizes):
        return {
            f"{shape}_{size}": {"cpu_ms": 2000, "cpu_ms_worker": size}
            for shape in turns.SHAPES
            for size in sizes
        }

    monkeypatch.setattr(turns, "run_side", run_side)
    monkeypatch.setattr(turns.HeadwaterEngine, "install", lambda app: None)
    found = turns.run(quick=False).to_json()
    assert found["spread"]["children_node_growth"]["rounds"] == [4, 4, 4]
    assert [each["met"] for each in found["targets"].values()] == [True, False] * 3
