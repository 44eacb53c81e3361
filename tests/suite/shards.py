"""Divides a run into parts of equal length, by the durations in `durations.json`."""

from __future__ import annotations

import argparse
import json
import statistics
from collections import Counter
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import NamedTuple

DURATIONS = Path(__file__).with_name("durations.json")
SEARCHES = "tests/simulation/test_simulation.py"
"""Tests that share nothing, and compute for long."""


class StagedTest(NamedTuple):
    """A test in a stage. Some tests run in two stages."""

    stage: str
    nodeid: str

    @property
    def group(self) -> StagedTest:
        """The tests of a module share fixtures, and stay together. Searches share nothing."""
        module = self.nodeid.partition("::")[0]
        return self if module == SEARCHES else StagedTest(self.stage, module)


class Shard(NamedTuple):
    """One of `total` parts, counted from 1."""

    number: int
    total: int

    def __str__(self) -> str:
        return f"{self.number}/{self.total}"


def parse_shard(text: str) -> Shard:
    number, _, total = text.partition("/")
    if not (number.isdecimal() and total.isdecimal()):
        raise argparse.ArgumentTypeError(f"{text!r} is not of the form K/N, such as 3/8")
    if not 1 <= int(number) <= int(total):
        raise argparse.ArgumentTypeError(f"there is no shard {number} among 1 to {total}")
    return Shard(int(number), int(total))


def select(
    shard: Shard, tests: Collection[StagedTest], durations: Mapping[StagedTest, float]
) -> list[StagedTest]:
    """The tests of a shard. Groups go to the shortest shard, the longest group first."""
    usual_s = statistics.median(durations.values() or [1])
    seconds = {test.group: durations.get(test.group, usual_s) for test in tests}
    lengths, ours = [0.0] * shard.total, set()
    for group in sorted(seconds, key=lambda each: (-seconds[each], each)):
        shortest = lengths.index(min(lengths))
        lengths[shortest] += seconds[group]
        if shortest == shard.number - 1:
            ours.add(group)
    return [test for test in tests if test.group in ours]


def load_durations(file: Path = DURATIONS) -> dict[StagedTest, float]:
    """The seconds of each group in a run of all tests."""
    stages = json.loads(file.read_text()).items()
    return {StagedTest(stage, name): s for stage, groups in stages for name, s in groups.items()}


def save_durations(seconds: Mapping[StagedTest, float], file: Path = DURATIONS) -> None:
    """Replace the file by the durations of these tests, added up by group."""
    groups: Counter[StagedTest] = Counter()
    for test, each in seconds.items():
        groups[test.group] += each
    stages: dict[str, dict[str, float]] = {}
    for (stage, name), each in sorted(groups.items()):
        stages.setdefault(stage, {})[name] = max(0.1, round(each, 1))
    file.write_text(json.dumps(stages, indent=1) + "\n")
