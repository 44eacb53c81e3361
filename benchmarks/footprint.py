"""Threads and connections of a busy client, and of idle services, with three brokers."""

from __future__ import annotations

import asyncio
import gc
import time
from typing import Any

import psutil

import headwater
from benchmarks import footprint_services
from benchmarks.child import run_side
from benchmarks.cluster import Cluster, config_of, delete_topics, fresh_config, settings_of
from benchmarks.compaction import compacting
from benchmarks.report import Report, Target, say
from headwater.kafka.topics.setup import DEFAULT_PARTITIONS, connect_topics
from headwater.local import LocalKafka

SESSIONS, SHARED = 1000, 100
TARGETS = {
    "client_threads": Target(at_most=64),
    "client_connections": Target(at_most=30),
    "left_after_close": Target(at_most=0),
    **footprint_services.TARGETS,
}
_SETTLE_S, _IDLE_S = 3.0, 1.0
_COMPACTED = [f"board-{number}" for number in range(10)]


def run(*, quick: bool) -> Report:
    """One round, because these are counts."""
    report = Report(
        name="footprint",
        question="how many threads and connections do a client and the services take?",
        quick=quick,
        targets=TARGETS,
        setup={"brokers": 3, "sessions": SESSIONS, "watches": SESSIONS, "shared_states": SHARED},
    )
    with LocalKafka(3) as kafka:
        report.add(**measure_client(kafka))
        report.add(**footprint_services.measure(kafka, quick=quick))
    return report


def measure_client(kafka: LocalKafka) -> dict[str, float]:
    """The client's figures, from a process of its own."""
    say("client: opening sessions, watches and shared states")
    cluster = Cluster(bootstrap_servers=kafka.bootstrap_servers, data_dir=None)
    config = fresh_config(cluster, DEFAULT_PARTITIONS, "footprint")
    connect_topics(config)
    # Agents with snapshots, for which the client needs further readers.
    with compacting(config), headwater.connect(config) as hw:
        for name in _COMPACTED:
            hw.shared(name).write(n=0)
        footprint_services._await("snapshots", lambda: all(map(hw.snapshots, _COMPACTED)))
    figures = run_side("benchmarks.footprint:client_side", **settings_of(config))
    delete_topics(config, config.prefix)
    return figures


def client_side(params: dict[str, Any]) -> dict[str, Any]:
    """Side: all are opened at once, and used. Half of the sessions have a claim."""
    gc.disable()  # closing must not depend on a collection
    return asyncio.run(_client(config_of(params)))


async def _client(config: headwater.Config) -> dict[str, float]:
    me, samples = psutil.Process(), list[tuple[int, int]]()
    before = me.num_threads() + me.num_fds()
    async with headwater.connect(config) as hw:
        began_s = time.monotonic()
        opening = asyncio.gather(*(_watched_session(hw, n) for n in range(SESSIONS)))
        boards = [hw.shared(f"board-{n}") for n in range(SHARED)]
        work = asyncio.gather(opening, *(board.write(n=1) for board in boards))
        while not work.done():
            samples.append(_used(me))
            await asyncio.wait([work], timeout=0.25)
        await work
        open_s = time.monotonic() - began_s
        await asyncio.sleep(_SETTLE_S)
        cpu_s = time.process_time()
        await asyncio.sleep(_IDLE_S)
        idle_cpu = (time.process_time() - cpu_s) / _IDLE_S
        threads, connections = _used(me)
        sessions, waiting = zip(*opening.result(), strict=True)
        await asyncio.gather(*map(_step, sessions))
        if {update.version for update in await asyncio.gather(*waiting)} != {2}:
            raise RuntimeError("a watch has missed its change")
        await asyncio.gather(*(session.release() for session in sessions))
    await asyncio.sleep(0.05)  # the kernel lists a thread for a moment after it was joined
    return {
        "client_threads": threads,
        "client_connections": connections,
        "left_after_close": me.num_threads() + me.num_fds() - before,
        "client_threads_peak": max(each for each, _ in samples),
        "client_connections_peak": max(each for _, each in samples),
        "client_open_s": open_s,
        "idle_cpu_client": idle_cpu,
    }


async def _watched_session(
    hw: headwater.AsyncClient, number: int
) -> tuple[headwater.AsyncSession, asyncio.Future[headwater.Recovered]]:
    """A session that has made a change, and a task that waits for its next one."""
    session = await hw.open(f"agent-{number}", claim="wait" if number % 2 else None)
    await _step(session)
    watch = hw.watch(session.agent_id)
    await anext(watch)
    return session, asyncio.ensure_future(anext(watch))


async def _step(session: headwater.AsyncSession) -> None:
    async with session.change() as state:
        state.step += 1


def _used(process: psutil.Process) -> tuple[int, int]:
    return process.num_threads(), len(process.net_connections("tcp"))
