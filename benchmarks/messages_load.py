"""How both sides of the benchmark ``messages`` are timed."""

from __future__ import annotations

import queue
import time
from collections.abc import Callable

from benchmarks.measure import latencies_ms

PAYLOAD = {"text": "What is the status of my order? " * 4}
WARM_UP = 20
PATIENCE_S = 120
_IDLE_S = 0.015

reactions: queue.SimpleQueue[float] = queue.SimpleQueue()
"""When each reaction was acknowledged."""
step_times: list[float] = []
"""When each agent began its first step, and ended its last one."""


def time_wakes(send: Callable[[], object], count: int) -> dict[str, float]:
    """From the call of ``send`` to the reaction of a receiver that was waiting."""
    seconds = []
    for _ in range(WARM_UP + count):
        time.sleep(_IDLE_S)
        sent_s = time.perf_counter()
        send()
        seconds.append(reactions.get(timeout=PATIENCE_S) - sent_s)
    found = latencies_ms(seconds[WARM_UP:])
    return {"wake_p50_ms": found["p50_ms"], "wake_p99_ms": found["p99_ms"]}


def step_ms(steps: int) -> float:
    """The time from the first of these steps to the last, for each one."""
    took_s = max(step_times) - min(step_times)
    step_times.clear()
    return took_s / steps * 1000
