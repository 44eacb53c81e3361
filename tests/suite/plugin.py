"""A pytest plugin that runs one stage of a level, and records the results in a journal."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.suite import shards
from tests.suite.journal import Journal, RecordedResult
from tests.suite.levels import MAIN, Level, includes, lacks_quick_tests, stages_of
from tests.suite.shards import StagedTest


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("headwater", "what ./dev test passes on")
    group.addoption("--level", type=Level, help="run only the tests of this level")
    group.addoption("--stage", help="run only this stage of the level")
    group.addoption("--shard", type=shards.parse_shard, help="K/N: run the Kth of N parts")
    group.addoption("--journal", type=Path, help="record results here, and continue its run")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.journal and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder(Journal(config.option.journal), _stage(config)))


def _stage(config: pytest.Config) -> str:
    return config.option.stage or MAIN.name


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Saves each worker of the first level the import of modules that it does not run."""
    if config.option.level is Level.QUICK and collection_path.match("test_*.py"):
        path = collection_path.relative_to(config.rootpath).as_posix()
        return lacks_quick_tests(path, collection_path.read_text(encoding="utf-8")) or None
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_finish(session: pytest.Session) -> None:
    """After every other selection, such as that of ``--lf``."""
    config, items = session.config, session.items
    journal = Journal(config.option.journal) if config.option.journal else None
    plan = journal.plan() if journal else None
    if plan is None:
        plan = _plan(config, items)
        if journal and not session.testsfailed:  # or the plan would lack a module
            journal.save_plan(plan)
    wanted = set(plan) - (journal.decided() if journal else set())
    ours = {test.nodeid for test in wanted if test.stage == _stage(config)}
    config.hook.pytest_deselected(items=[each for each in items if each.nodeid not in ours])
    items[:] = [each for each in items if each.nodeid in ours]


def _plan(config: pytest.Config, items: list[pytest.Item]) -> list[StagedTest]:
    level, shard = config.option.level, config.option.shard
    if level and not config.option.stage:
        _name_other_levels(config, level, items)
    plan = [
        StagedTest(stage.name, item.nodeid)
        for item in items
        if level is None or includes(level, item)
        for stage in (stages_of(level, item) if config.option.stage else [MAIN])
    ]
    return shards.select(shard, plan, shards.load_durations()) if shard else plan


def _name_other_levels(config: pytest.Config, level: Level, items: list[pytest.Item]) -> None:
    """For a run of named tests, which would otherwise leave some out in silence."""
    others = [item for item in items if not includes(level, item)]
    firsts = [next(each for each in Level if includes(each, item)) for item in others]
    for other in Level:
        if count := firsts.count(other):
            config.get_terminal_writer().line(f"\nleft out: {count} of level --{other}")


class Recorder:
    """Records each test once its teardown has ended, or once it has crashed its worker."""

    def __init__(self, journal: Journal, stage: str) -> None:
        self._journal = journal
        self._stage = stage
        self._phases: dict[str, list[pytest.TestReport]] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        phases = self._phases.setdefault(report.nodeid, [])
        phases.append(report)
        if report.when not in ("setup", "call"):
            self._record(self._phases.pop(report.nodeid))

    def _record(self, phases: list[pytest.TestReport]) -> None:
        failed = [each for each in phases if each.failed]
        skipped = [each for each in phases if each.skipped]
        result = RecordedResult(
            stage=self._stage,
            nodeid=phases[0].nodeid,
            outcome="failed" if failed else "skipped" if skipped else "passed",
            seconds=round(sum(each.duration for each in phases), 3),
            reason=_reason((failed or skipped)[0]) if failed or skipped else "",
        )
        output = [f"----- {title}\n{text}" for title, text in phases[-1].sections if failed]
        self._journal.record(result, "\n".join([*(each.longreprtext for each in failed), *output]))


def _reason(report: pytest.TestReport) -> str:
    if hasattr(report, "wasxfail"):
        return f"expected to fail: {report.wasxfail}"
    if report.skipped:
        return report.longrepr[2].removeprefix("Skipped: ")
    crash = getattr(report.longrepr, "reprcrash", None)
    return (crash.message if crash else report.longreprtext).partition("\n")[0][:200]
