"""The plan and the results of one run, in files that survive its interruption."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import tomllib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal

from tests.suite.shards import StagedTest

Outcome = Literal["passed", "failed", "skipped"]


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordedResult:
    """How a test ended. `seconds` includes its fixtures; `reason` is for a failure or a skip."""

    stage: str
    nodeid: str
    outcome: Outcome
    seconds: float
    reason: str = ""

    @property
    def test(self) -> StagedTest:
        return StagedTest(self.stage, self.nodeid)


class Journal:
    """A folder with a run's seed, plan and results, and the whole report of each failure."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.failures = folder / "failures.log"
        self._seed = folder / "seed"
        self._plan = folder / "plan.json"
        self._results = folder / "results.jsonl"

    def begin(self, seed: str) -> None:
        """Discard an earlier run."""
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir(parents=True)
        _replace(self._seed, seed)

    def seed(self) -> str | None:
        """None if there is no run to resume."""
        return self._seed.read_text() if self._seed.exists() else None

    def forbid_resuming(self) -> None:
        """The results stay for reading, until the next run begins."""
        self._seed.unlink()

    def plan(self) -> list[StagedTest] | None:
        """All tests of the run; None until they have been collected."""
        if not self._plan.exists():
            return None
        return [StagedTest(*each) for each in json.loads(self._plan.read_text())]

    def save_plan(self, tests: Iterable[StagedTest]) -> None:
        _replace(self._plan, json.dumps(list(tests)))

    def record(self, result: RecordedResult, report: str = "") -> None:
        # The line break comes first, so that a line that a kill has cut off stays by itself.
        _append(self._results, "\n" + json.dumps(asdict(result)))
        if report:
            _append(self.failures, f"##### {result.nodeid} ({result.stage})\n{report}\n")

    def results(self) -> dict[StagedTest, RecordedResult]:
        """The last result of each test."""
        found = {}
        for line in self._results.read_text().splitlines() if self._results.exists() else ():
            with suppress(json.JSONDecodeError):
                result = RecordedResult(**json.loads(line))
                found[result.test] = result
        return found

    def decided(self) -> set[StagedTest]:
        """The tests that do not run again. A skipped one does, for what it lacked may be there."""
        return {test for test, result in self.results().items() if result.outcome != "skipped"}


def tree_id(root: Path) -> str:
    """A digest of the project's files, committed or not."""
    project = tomllib.loads((root / "pyproject.toml").read_text())
    digest = hashlib.sha256()
    for name in project["tool"]["hatch"]["build"]["targets"]["sdist"]["only-include"]:
        for file in _files(root / name):
            content = file.read_bytes()
            digest.update(f"{file.relative_to(root)}\0{len(content)}\0".encode() + content)
    return digest.hexdigest()[:12]


def _files(path: Path) -> Iterator[Path]:
    if path.is_dir():
        for each in sorted(path.iterdir()):
            if each.name != "__pycache__" and not each.name.startswith("."):
                yield from _files(each)
    elif path.is_file():
        yield path


def _replace(file: Path, text: str) -> None:
    partial = file.with_suffix(f".{os.getpid()}")
    partial.write_text(text)
    partial.replace(file)


def _append(file: Path, text: str) -> None:
    with file.open("a", encoding="utf-8", errors="backslashreplace") as opened:
        opened.write(text)
