"""An application's classes, and one value of each kind that format 3 added."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, date, time, timedelta
from enum import Enum, Flag, StrEnum
from pathlib import PurePosixPath
from typing import NamedTuple
from uuid import UUID

import msgspec
import pydantic

from headwater.state.values.tags import INT_KEY, TIMEDELTA


class Phase(StrEnum):
    PLAN = "plan"
    ACT = "act"


class Priority(Enum):
    LOW = 1
    HIGH = 2


class Access(Flag):
    READ = 1
    WRITE = 2


@dataclass(frozen=True, slots=True, order=True)
class Point:
    x: int
    y: int = 0


@dataclass
class Plan:
    goal: str
    steps: list[Point] = field(default_factory=list)
    priority: Priority = Priority.LOW


class Budget(msgspec.Struct):
    tokens: int
    wait: timedelta | msgspec.UnsetType = msgspec.UNSET


class Span(NamedTuple):
    start: int
    end: int


class Ticket(pydantic.BaseModel, extra="allow"):
    title: str
    plan: Plan | None = None
    file: PurePosixPath | None = None


TYPES = [Ticket, Budget, Span, Phase, Access]
VALUES = {
    "model": Ticket(title="t", plan=Plan("ship", [Point(1, 2)]), votes=3),
    "model with a field as JSON": Ticket(title="t", file=PurePosixPath("a/b")),
    "dataclass": Plan("ship", priority=Priority.HIGH),
    "structs": [Budget(5), Budget(5, timedelta(seconds=1))],
    "named tuple": Span(1, 2),
    "enums": (Phase.PLAN, Priority.HIGH, Access.READ | Access.WRITE),
    "sets": [{Point(1)}, frozenset({Phase.ACT})],
    "timedeltas": [timedelta.min, timedelta(microseconds=-1)],
    "times": [time(9, 30, fold=1), time(9, 30, 1, 5, UTC)],
    "keys": {2: 0, "2": 1, -(2**70): 2, UUID(int=1): 3, date(2026, 1, 2): 4, Priority.LOW: 5},
    "surrogates": {"cut \ud83d": "well done \ud83d", "pair": "\ud83d\ude00"},
    "like tags": {INT_KEY + "1": (TIMEDELTA, 1, 2, 3)},
}
