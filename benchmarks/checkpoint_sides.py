"""Headwater's sides of `checkpoint`, each in a process of its own."""

from __future__ import annotations

import gc
import random
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any

import headwater
from benchmarks.checkpoint_load import Load, named
from benchmarks.cluster import config_of
from benchmarks.compaction import Positions
from benchmarks.measure import Meter, latencies_ms

AGENT = "checkpointed"
# As much as one change may hold, with room for what it is wrapped in.
_PIECE = 800
_MESSAGE_BYTES = 500


def begin(params: dict[str, Any]) -> dict[str, Any]:
    """Make the agent with the state to begin with."""
    with headwater.connect(config_of(params)) as hw, hw.agent(AGENT) as agent:
        values = list(Load(params).first().items())
        for start in range(0, len(values), _PIECE):
            with agent.change() as state:
                state.status = "busy"
                state.data.update(dict(values[start : start + _PIECE]))
    return {}


def save(params: dict[str, Any]) -> dict[str, Any]:
    """Change one value and make a checkpoint, again and again; each is waited for."""
    load = Load(params)
    meter, taken, ids = Meter(), [], []
    with headwater.connect(config_of(params)) as hw, hw.agent(AGENT) as agent:
        meter.start()
        for number in load.times:
            key, value = load.change(number)
            started = time.perf_counter()
            with agent.change(level=headwater.WEAK) as state:
                state.data[key] = value
            kept = agent.checkpoint("milestone")
            taken.append(time.perf_counter() - started)
            ids.append(kept.checkpoint_id)
        used = meter.stop()
    return {**named("save", latencies_ms(taken), used), "ids": ids}


def restore(params: dict[str, Any]) -> dict[str, Any]:
    """The states at some of the checkpoints, by a client that follows the index, with or without
    a cache of snapshots.
    """
    load, ids = Load(params), params["ids"]
    meter, taken = Meter(), []
    config = config_of(params).with_(snapshot_cache_bytes=params["cache_bytes"])
    with headwater.connect(config, follow_index=True) as hw:
        assert len(hw.checkpoints(AGENT)) >= len(ids)
        meter.start()
        for number in load.sample(params["restores"]):
            started = time.perf_counter()
            state = hw.at(AGENT, ids[number]).state
            taken.append(time.perf_counter() - started)
            key, value = load.change(number)
            if state.data[key] != value or len(state.data) != len(load.keys):
                raise RuntimeError(f"checkpoint {number} came back as another one")
        used = meter.stop()
    return named("restore", latencies_ms(taken), used)


def large(params: dict[str, Any]) -> dict[str, Any]:
    """The CPU time of each call that handles a whole state, once the compactor has caught up: the
    lowest of several tries.
    """
    config = config_of(params)
    result: dict[str, Any] = {}
    with headwater.connect(config) as hw, closing(Positions(config)) as positions:

        def measure[T](name: str, call: Callable[..., T], *args: Any, **options: Any) -> T:
            positions.wait()
            gc.collect()
            meter = Meter()
            meter.start()
            returned = call(*args, **options)
            cpu_ms, field = meter.stop()["cpu_s"] * 1000, f"{name}_cpu_ms"
            result[field] = min(cpu_ms, result.get(field, cpu_ms))
            return returned

        kept = _write_messages(hw, positions, params["state_bytes"])
        for version in (2, 3):
            for _ in range(3):  # noise in the divisor would flatter every ratio
                measure("get", hw.get, AGENT)
            measure("diff", hw.diff, AGENT, 2, 3)
            measure("export_snappy", hw.export_checkpoint, AGENT, kept, codec="snappy")
            file = measure("export", hw.export_checkpoint, AGENT, kept)
            measure("fork", hw.fork, AGENT, 2, f"forked-{version}")
            measure("import", hw.import_checkpoint, file, f"imported-{version}")
            # As in another cluster, which has no original to read.
            alone = f"alone-{version}"
            measure("import_alone", hw.import_checkpoint, file, alone, later_effects=False)
            result["restore_bytes"] = measure("restore", hw.restore, AGENT, version).size_bytes
    return result


def _write_messages(hw: headwater.Client, positions: Positions, state_bytes: int) -> str:
    """Write three versions: a long list of messages, and two appends. Returns the id of a
    checkpoint of the second.
    """
    dice = random.Random(1)
    words = ["".join(dice.choices("etaoinshrdlucmfw", k=dice.randint(2, 9))) for _ in range(5000)]

    def message() -> dict[str, str]:
        return {"role": "user", "content": " ".join(dice.choices(words, k=73))}

    with hw.agent(AGENT) as agent:
        with agent.change() as state:
            state.messages = [message() for _ in range(state_bytes // _MESSAGE_BYTES)]
        positions.wait()
        with agent.change() as state:
            state.messages.append(message())
        kept = agent.checkpoint("manual")
        with agent.change() as state:
            state.messages.append(message())
    return kept.checkpoint_id
