"""The benchmark `edits`: appends to a conversation, timed in the same way for each store.

A store is a module with two functions, which both take the store's settings first:

- ``conversations(settings, names, messages)`` creates conversations that have these messages. It is
  a context manager that gives a function for each, which durably appends one message.
- ``loaded(settings, name)`` connects, and gives a conversation's messages as a context manager.
"""

from __future__ import annotations

import importlib
import json
import os
import subprocess
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from benchmarks.child import ROOT, SideFailed
from benchmarks.load import Texts
from benchmarks.measure import Meter, percentile

MESSAGE_BYTES = 500
MESSAGES = 5000
WARM_UP = 50
THREADS = 16
THREAD_MESSAGES = 200

# It imports nothing of the benchmark's, so that each store pays for all modules that it needs.
_LOAD = """
import importlib, json, sys, time
store, settings, name = sys.argv[1:]
with importlib.import_module(store).loaded(json.loads(settings), name) as messages:
    print(len(messages), len(messages[-1]["content"]), time.process_time(), flush=True)
"""


def _messages(texts: Texts, count: int) -> list[dict[str, str]]:
    return [{"role": "user", "content": texts.take(MESSAGE_BYTES)} for _ in range(count)]


def _timed(append: Callable[[object], object], messages: list[dict[str, str]]) -> list[float]:
    taken_s = []
    for message in messages:
        began_s = time.perf_counter()
        append(dict(message))  # a new object, which only the store keeps
        taken_s.append(time.perf_counter() - began_s)
    return taken_s


def side(params: dict[str, Any]) -> dict[str, Any]:
    """Side: one thread appends to the long conversation ``name``, and then many to short ones."""
    conversations = importlib.import_module(params["store"]).conversations
    settings, texts, meter = params["settings"], Texts(0), Meter()

    with conversations(settings, [params["name"]], _messages(texts, MESSAGES)) as (append,):
        _timed(append, _messages(texts, WARM_UP))
        messages = _messages(texts, params["changes"])
        meter.start()
        taken_s = _timed(append, messages)
        alone = meter.stop()

    names = [uuid.uuid4().hex for _ in range(THREADS)]
    warm_up, messages = _messages(texts, 5), _messages(texts, params["thread_changes"])
    first = _messages(texts, THREAD_MESSAGES - len(warm_up) - len(messages) // 2)
    with conversations(settings, names, first) as appends, ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(_timed, appends, [warm_up] * THREADS))
        meter.start()
        count = sum(map(len, pool.map(_timed, appends, [messages] * THREADS)))
        together = meter.stop()

    return {
        "change_ms": 1000 * alone["wall_s"] / len(taken_s),
        "change_p50_ms": 1000 * percentile(taken_s, 0.5),
        "change_cpu_ms": 1000 * alone["cpu_s"] / len(taken_s),
        "threads_per_s": count / together["wall_s"],
        "threads_cpu_ms": 1000 * together["cpu_s"] / count,
    }


def time_load(python: str, store: str, settings: object, name: str, count: int) -> dict[str, float]:
    """From the start of a new process until it has the ``count`` messages of a conversation."""
    command = [python, "-c", _LOAD, store, json.dumps(settings), name]
    environment = os.environ | {"PYTHONPATH": f"{ROOT}:{ROOT / 'src'}"}
    began_s = time.perf_counter()
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
        assert process.stdout is not None
        fields = process.stdout.readline().split()
        taken_s = time.perf_counter() - began_s
    if fields[:2] != [str(count), str(MESSAGE_BYTES)]:
        raise SideFailed(f"{store} did not load {count} messages; it printed {fields}")
    return {"load_ms": 1000 * taken_s, "load_cpu_ms": 1000 * float(fields[2])}
