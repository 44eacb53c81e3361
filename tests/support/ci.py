"""A pytest plugin for the scheduled jobs: failures in place of skips."""

from collections.abc import Generator

import pytest

EXPECTED_SKIPS = (
    "MCP needs `fastmcp`",  # an optional part of Pydantic AI's conformance tests
    "for the lowest versions",  # test_lowest.py runs these in another environment
    "needs glibc",
    "no local model",  # test_tool_loop.py needs llama.cpp and a model's file
    "no recorded histories",  # they cannot be downloaded in our format
    "the machine is too busy to tell",
)
"""The beginnings of the reasons that `--strict-skips` accepts."""

Report = pytest.TestReport | pytest.CollectReport


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--strict-skips", action="store_true", help="fail on an unexpected skip")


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
