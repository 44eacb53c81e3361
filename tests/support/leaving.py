"""A program with a block of ``connect()`` or ``host()``. It works from SIGUSR1, leaves the block at
SIGTERM, and ends once it has no more threads and descriptors than before. Its arguments are one of
the :data:`WAYS`.
"""

import asyncio
import gc
import logging
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from itertools import product

import anyio
import psutil

import headwater
from tests.support.processes import eventually

WAYS = tuple(product(("connect", "host"), ("blocking", "async", "cancelled")))
GRACE_S = 1

name = os.environ.get("HEADWATER_NODE_ID", "")
begin, stop = threading.Event(), threading.Event()


class Busy(headwater.HostedAgent):
    def step(self, agent):
        with agent.change() as state:
            state.step += 1
        time.sleep(0.2)


def patiently(call):
    """Fifteen processes that start at once can keep the broker busy for longer than a timeout."""
    for _ in range(5):
        with suppress(headwater.Unavailable):
            return call()
    return call()


def work(hw):
    """At the end, the connection has used its readers and writers, and has a change in flight."""
    print("entered the block", flush=True)
    begin.wait()
    patiently(lambda: hw.start(f"{name}-busy", kind=Busy))
    eventually(lambda: patiently(lambda: hw.recover(f"{name}-busy").state.step), 120, "a step")
    with hw.transaction() as tx:
        tx.change(f"{name}-other").step = 1
    agent = patiently(lambda: hw.open(name))
    with agent.change() as state:
        state.step = 1
    print("in the block, until SIGTERM", flush=True)
    stop.wait()
    with agent.change(level=headwater.WEAK) as state:
        state.step = 2
    return agent


async def leave(block, *, is_cancelled):
    with anyio.CancelScope() as scope:
        async with block as hw:
            _agent = await asyncio.to_thread(work, hw._client)
            if is_cancelled:
                scope.cancel()
                await anyio.sleep_forever()


def main(what, how):
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    signal.signal(signal.SIGUSR1, lambda *_: begin.set())
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    process = psutil.Process()
    threads, descriptors = process.num_threads(), process.num_fds()
    gc.disable()  # a large program seldom makes a full collection
    block = headwater.connect() if what == "connect" else headwater.host(Busy, grace=GRACE_S)
    if how == "blocking":
        with block as hw:
            _agent = work(hw)
    else:
        anyio.run(lambda: leave(block, is_cancelled=how == "cancelled"))
    print("left the block", flush=True)
    eventually(
        lambda: process.num_threads() <= threads and process.num_fds() <= descriptors,
        240,
        lambda: (
            f"{process.num_threads() - threads} threads and {process.num_fds() - descriptors} "
            f"descriptors are left: {threading.enumerate()}"
        ),
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
