"""Refuses the clock and chance in a function's own code, in a Harness and under ``headwater up``.

A profile function sees the calls of built-in functions on its thread, so no module is patched. It
slows that thread down, and so other nodes do without it.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
import time
from collections.abc import Iterator
from datetime import date
from functools import partial
from itertools import pairwise
from types import CodeType, FrameType
from typing import Any

import msgspec

from headwater.functions.checks.own_code import OwnCode, package_of, stack_of
from headwater.functions.checks.profiling import CallWatch

_CLOCK = "reads the clock, which differs in each rerun. Write ctx.now()"
_CHANCE = (
    "draws a random value, which differs in each rerun. Write ctx.uuid(), ctx.random() or "
    "random.Random(ctx.random())"
)
_ADVICE = (
    "or move the line into a function that you pass to ctx.read(). If turns are already past this "
    "line, add either only under ctx.since()"
)
_CLOCKS = ("time", "monotonic", "perf_counter", "clock_gettime")
_OF_TIME = frozenset({*_CLOCKS, *(f"{each}_ns" for each in _CLOCKS)})
_OF_DATE = frozenset({"now", "utcnow", "today"})
_OF_OS = frozenset({"urandom", "getrandom"})
_OF_GENERATOR = frozenset({"random", "getrandbits"})
_NAMES = _OF_TIME | _OF_DATE | _OF_OS | _OF_GENERATOR | {"seed", "generate_time_safe"}

_SHARED_GENERATOR = random.getstate.__self__  # type: ignore[attr-defined]
_OS = sys.modules[os.name]
_DRAWING_PACKAGES = frozenset({"random", "secrets", "uuid"})
"""These draw values for their callers."""
_LOOP_TIME = asyncio.BaseEventLoop.time.__code__


def clock_watch(code: OwnCode) -> CallWatch:
    """For one run."""
    return CallWatch(_NAMES, partial(_check, code))


def _check(code: OwnCode, frame: FrameType, called: Any) -> None:
    reader, problem = frame, _problem_of(called, frame)
    while reader.f_back and (
        package_of(reader) in _DRAWING_PACKAGES or reader.f_code is _LOOP_TIME
    ):
        problem = problem and (_CHANCE if package_of(reader) == "uuid" else problem)
        reader = reader.f_back
    if not (problem and code.has_frame(reader) and OwnCode.running() is code):
        return
    if (line := code.line_of(reader)) and not _fills_struct(frame):
        code.refuse(f"{line}: the function {problem}, {_ADVICE}")


def _problem_of(called: Any, frame: FrameType) -> str | None:
    """For a built-in function that ``frame`` calls. A generator with a seed does not vary."""
    name, owner = called.__name__, getattr(called, "__self__", None)
    if owner is time or (name in _OF_DATE and isinstance(owner, type) and issubclass(owner, date)):
        return _CLOCK
    lacks_seed = frame.f_code is random.Random.seed.__code__ and frame.f_locals["a"] is None
    is_drawn = owner is _OS or (owner is _SHARED_GENERATOR and name in _OF_GENERATOR)
    return _CHANCE if lacks_seed or is_drawn or package_of(frame) == "uuid" else None


def _fills_struct(frame: FrameType) -> bool:
    """Msgspec calls a ``default_factory`` from C, so that its caller seems to call it directly."""
    factories = set(_factories_of(msgspec.Struct))
    return any(
        (name, callee.f_code) in factories
        for callee, caller in pairwise(stack_of(frame))
        for name in (*caller.f_code.co_names, *caller.f_code.co_freevars)
    )


def _factories_of(base: Any) -> Iterator[tuple[str, CodeType]]:
    for struct in base.__subclasses__():
        for default in getattr(struct, "__struct_defaults__", ()):
            if code := getattr(getattr(default, "factory", None), "__code__", None):
                yield struct.__name__, code
        yield from _factories_of(struct)
