"""A pytest plugin for the scheduled jobs: shards of a run, and failures in place of skips."""

import argparse
from collections.abc import Generator

import pytest

from tests.support.scheduling import SEARCHES

EXPECTED_SKIPS = (
    "MCP needs `fastmcp`",  # an optional part of Pydantic AI's conformance tests
    "for the lowest versions",  # test_lowest.py runs these in another environment
    "no recorded histories",  # they cannot be downloaded in our format
    "the machine is too busy to tell",
)
"""The beginnings of the reasons that `--strict-skips` accepts."""

Report = pytest.TestReport | pytest.CollectReport


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shard", type=shard, help="N/M: run the Nth of M parts of the tests")
    parser.addoption("--strict-skips", action="store_true", help="fail on an unexpected skip")


def shard(text: str) -> tuple[int, int]:
    number, total = map(int, text.split("/"))
    if not 1 <= number <= total:
        raise argparse.ArgumentTypeError(f"there is no shard {number} among 1 to {total}")
    return number, total


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deal modules to the shards in turn, so that each gets a part of the slow folders."""
    if config.option.shard is None:
        return
    number, total = config.option.shard
    ours = set(sorted(set(map(group_of, items)))[number - 1 :: total])
    config.hook.pytest_deselected(items=[each for each in items if group_of(each) not in ours])
    items[:] = [each for each in items if group_of(each) in ours]


def group_of(item: pytest.Item) -> str:
    """The tests of a module share fixtures, and stay together. Searches share nothing."""
    module = item.nodeid.partition("::")[0]
    return item.nodeid if module == SEARCHES else module


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Report, Report]:
    return fail_unexpected_skip(item.config, (yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Report, Report]:
    return fail_unexpected_skip(collector.config, (yield))


def fail_unexpected_skip(config: pytest.Config, report: Report) -> Report:
    if config.option.strict_skips and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(EXPECTED_SKIPS):
            report.outcome = "failed"
            report.longrepr = (
                f"unexpected skip: {reason}\n"
                "Provide what the test needs, or add the reason to tests/support/ci.py."
            )
    return report
