"""Which tests each level runs, and in which stages."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pytest


class Level(StrEnum):
    """Each of the first three includes those before it."""

    QUICK = "quick"
    CI = "ci"
    ALL = "all"
    SOAK = "soak"


@dataclass(frozen=True, slots=True, kw_only=True)
class Stage:
    """One session of pytest."""

    name: str
    is_parallel: bool = False
    environment: Mapping[str, str] = field(default_factory=dict)


MAIN = Stage(name="main", is_parallel=True)
ALONE = Stage(name="alone")
"""Without workers, whose brokers and fleets would keep running while they wait for their turn."""
KAFKA_3 = Stage(name="Kafka 3.9", environment={"HEADWATER_LOCAL_KAFKA_VERSION": "3.9"})
STAGES = (MAIN, ALONE, KAFKA_3)

SLOW_FOLDERS = ("tests/programs/", "tests/simulation/")
"""The generated programs and the simulator. Their tests need no marker `slow`."""


def includes(level: Level, test: pytest.Item) -> bool:
    """Whether a level runs a test."""
    marks = {mark.name for mark in test.iter_markers()}
    if level is Level.SOAK or "soak" in marks:
        return level is Level.SOAK and "soak" in marks
    if "long" in marks:
        return level is Level.ALL
    if "slow" in marks or test.nodeid.startswith(SLOW_FOLDERS):
        return level is not Level.QUICK
    needs_kafka = not marks.isdisjoint({"kafka", "simulated_fleet"})
    return level is not Level.QUICK or not needs_kafka or "quick" in marks


def lacks_quick_tests(path: str, source: str) -> bool:
    """Whether a module's path or text shows that the first level need not import it."""
    is_slow = re.search(r"^pytestmark = .*\bpytest\.mark\.slow\b", source, re.MULTILINE)
    if is_slow or path.startswith(SLOW_FOLDERS):
        return True
    needs_kafka = re.search(r"^pytestmark = .*\bpytest\.mark\.kafka\b", source, re.MULTILINE)
    return bool(needs_kafka) and "mark.quick" not in source


def stages_of(level: Level, test: pytest.Item) -> list[Stage]:
    """The stages in which a whole run of a level has a test."""
    if test.get_closest_marker("alone") or level is Level.SOAK:
        return [ALONE]
    if level is Level.ALL and test.nodeid.startswith("tests/fault/"):
        return [ALONE, KAFKA_3]  # three brokers and a fleet need two cores
    return [MAIN]
