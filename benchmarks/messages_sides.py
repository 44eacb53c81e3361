"""Headwater's side of the benchmark ``messages``."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import headwater
from benchmarks.cluster import config_of
from benchmarks.measure import Meter
from benchmarks.messages_load import PATIENCE_S, PAYLOAD, reactions, step_ms, step_times, time_wakes
from headwater.node.hosted import load_kinds
from headwater.node.node import Node, NodeSettings

_SETTLE_S = 3.0


class Listener(headwater.HostedAgent):
    """Stores each message."""

    async def step(self, agent: headwater.AsyncSession) -> headwater.Wait:
        """React, and wait again."""
        async with agent.change() as state:
            messages = state.inbox.take("user")
            state.messages.extend(each.payload for each in messages)
        if messages:
            reactions.put(time.perf_counter())
        return headwater.Wait(topics=["user"], until="1d")


class Stepper(headwater.HostedAgent):
    """Takes as many steps as its task says, once all agents have started."""

    gate: asyncio.Barrier

    async def step(self, agent: headwater.AsyncSession) -> headwater.Done | None:
        """One acknowledged change."""
        if not agent.state.step:
            await self.gate.wait()
            step_times.append(time.perf_counter())
        async with agent.change() as state:
            state.step += 1
            state.messages.append(PAYLOAD)
        if agent.state.step < agent.state.task:
            return None
        step_times.append(time.perf_counter())
        return headwater.Done(len(agent.state.messages))


@contextmanager
def _node(params: dict[str, Any]) -> Iterator[Node]:
    with closing(Node(config_of(params), load_kinds([__name__]), NodeSettings())) as node:
        node.start()
        yield node


def _connect(params: dict[str, Any]) -> Any:
    return headwater.connect(config_of(params).with_(node_id="sender"), follow_index=True)


def work(params: dict[str, Any]) -> dict[str, Any]:
    """Wakes of one agent, then steps of many."""
    agents, steps, name = params["agents"], params["steps"], f"round-{params['round']}"
    Stepper.gate = asyncio.Barrier(agents)
    with _node(params), _connect(params) as hw:
        hw.start(name, kind=Listener)
        found = time_wakes(lambda: hw.send(name, PAYLOAD, topic="user"), params["wakes"])
        hw.stop(name)
        names = [f"{name}-{number}" for number in range(agents)]
        for each in names:
            hw.start(each, kind=Stepper, task=steps)
        assert all(hw.result(each, timeout=PATIENCE_S) == steps for each in names)
    return found | {"step_ms": step_ms(agents * steps)}


def _fill(node: Node, agents: int) -> None:
    """Start agents in batches, as nodes do for pending starts, and return when all wait."""
    host, deadline_s = node.host, time.monotonic() + 5 * PATIENCE_S
    while (count := len(host.slots)) < agents:
        names = [
            f"w-{number}" for number in range(count, min(agents, count + (500 if count else 1)))
        ]
        batch = dict.fromkeys(names, host.kinds["Listener"])
        claimed = host.claim(batch, PATIENCE_S, explicit=True, routed_first=True)
        assert not (errors := [each.error for each in claimed if each.error]), errors[:3]
        while not all(host.slots[name].waiting for name in names):
            assert time.monotonic() < deadline_s, "the agents did not start"
            time.sleep(0.02)


def wait(params: dict[str, Any]) -> dict[str, Any]:
    """The CPU time of a node without agents, and with agents that wait for a message or a day."""
    with _node(params) as node:
        empty = _cpu_share(params["seconds"])
        began_s = time.monotonic()
        _fill(node, params["agents"])
        start_s = time.monotonic() - began_s
        full = _cpu_share(params["seconds"])
        with _connect(params) as hw:
            woken = time_wakes(lambda: hw.send("w-0", PAYLOAD, topic="user"), 20)
    return {"empty_cpu_share": empty, "full_cpu_share": full, "start_s": start_s, **woken}


def _cpu_share(seconds: float) -> float:
    time.sleep(_SETTLE_S)
    meter = Meter()
    meter.start()
    time.sleep(seconds)
    used = meter.stop()
    return used["cpu_s"] / used["wall_s"]
