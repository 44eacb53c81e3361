"""The text that ends a run."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence

from tests.suite.journal import RecordedResult
from tests.suite.levels import MAIN
from tests.suite.shards import StagedTest

SLOWEST = 10
MOST_LISTED = 20
"""Of the tests that have not run, and of those with one reason for their skip."""


def summary(plan: Sequence[StagedTest], results: Mapping[StagedTest, RecordedResult]) -> str:
    """The slowest tests, what was skipped and why, what has not run, what failed, and the sums."""
    return "\n".join(_lines(plan, results))


def _lines(
    plan: Sequence[StagedTest], results: Mapping[StagedTest, RecordedResult]
) -> Iterator[str]:
    ended = [results[test] for test in plan if test in results]
    if ended:
        yield "slowest:"
    for each in sorted(ended, key=lambda each: -each.seconds)[:SLOWEST]:
        yield f"  {each.seconds:6.1f} s  {_name(each.test)}"
    skips = defaultdict(list)
    for each in ended:
        if each.outcome == "skipped":
            skips[each.reason].append(each.test)
    for reason, tests in skips.items():
        yield f"skipped ({reason}):"
        yield from _listed(tests)
    if missing := [test for test in plan if test not in results]:
        yield "not run:"
        yield from _listed(missing)
    if failed := [each for each in ended if each.outcome == "failed"]:
        yield "failed:"
        yield from (f"  {_name(each.test)}\n      {each.reason}" for each in failed)
    count = Counter(each.outcome for each in ended)
    sums = f"{count['passed']} passed, {count['failed']} failed, {count['skipped']} skipped"
    yield f"{sums}, {len(missing)} not run" if missing else sums


def _listed(tests: Sequence[StagedTest]) -> Iterator[str]:
    """The tests; if they are many, their modules."""
    if len(tests) <= MOST_LISTED:
        return (f"  {_name(test)}" for test in tests)
    modules = Counter(StagedTest(stage, nodeid.partition("::")[0]) for stage, nodeid in tests)
    lines = [f"  {count} in {_name(module)}" for module, count in modules.items()]
    more = len(lines) - MOST_LISTED
    return iter([*lines[:MOST_LISTED], f"  and {more} more modules"] if more > 1 else lines)


def _name(test: StagedTest) -> str:
    return test.nodeid if test.stage == MAIN.name else f"{test.nodeid} ({test.stage})"
