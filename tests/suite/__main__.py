"""Runs the checks and the stages of a level, and prints one summary."""

from __future__ import annotations

import argparse
import fcntl
import hashlib
import os
import random
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import IO

from tests.suite import shards
from tests.suite.journal import Journal, RecordedResult, tree_id
from tests.suite.levels import MAIN, STAGES, Level, Stage
from tests.suite.shards import StagedTest
from tests.suite.summary import summary

RESULTS = Path("build/tests")
CHECKS = StagedTest(MAIN.name, "./dev check")
VARIABLES = {Level.ALL: "HEADWATER_TEST_ALL", Level.SOAK: "HEADWATER_TEST_SOAK"}
"""Tests read these to choose their number of examples, or their size."""
# xdist would wait for ever for the replacement of a worker that has crashed.
WORKERS = ("-n", "auto", "--no-loadscope-reorder", "--max-worker-restart=0")
INTERRUPTED = 130
NO_TESTS = 5
"""An exit status of pytest."""


def parse(words: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="./dev test",
        allow_abbrev=False,
        description="Run the quick checks, the quick tests without a broker, and the pipeline on a "
        "real one.",
        epilog="Other arguments go to pytest, with paths relative to the checkout. The checks are "
        "then left out, and so are long tests unless you add --all.",
    )
    levels = parser.add_mutually_exclusive_group()
    for level, text in {
        Level.CI: "add all checks, slow tests, the simulator, and each feature on a real broker",
        Level.ALL: "add those and the long tests: faults, mutations, Compose, other versions",
        Level.SOAK: "run only the tests that take ten minutes or more each, or need a fast machine",
    }.items():
        levels.add_argument(
            f"--{level}", dest="level", action="store_const", const=level, help=text
        )
    parser.add_argument(
        "--shard",
        type=shards.parse_shard,
        default=os.environ.get("HEADWATER_TEST_SHARD") or None,
        metavar="K/N",
        help="run the Kth of N parts that take equally long",
    )
    parser.add_argument(
        "--order",
        choices=("reverse", "random"),
        help="change the order of the tests in each module",
    )
    parser.add_argument(
        "--resume",
        action="store_true",
        help="continue the last run with the same arguments on the same files; failures stay",
    )
    parser.add_argument(
        "--save-durations",
        action="store_true",
        help="after a whole --all, write the durations by which --shard divides",
    )
    given, given.pytest = parser.parse_known_args(words)
    given.level = given.level or (Level.CI if given.pytest else Level.QUICK)
    if given.save_durations and (given.level is not Level.ALL or given.shard or given.pytest):
        parser.error("--save-durations needs a whole --all, without a shard or other arguments")
    return given


def say(text: str) -> None:
    print(f"dev: {text}", file=sys.stderr, flush=True)


class SuiteRun:
    """One selection of tests on one state of the project's files."""

    def __init__(self, given: argparse.Namespace) -> None:
        self._given = given
        self._tree = tree_id(Path.cwd())
        self._options = [f"--level={given.level}"]
        self._options += [f"--shard={given.shard}"] if given.shard else []
        self._options += [f"--order={given.order}"] if given.order else []
        selection = shlex.join([sys.version, *self._options, *given.pytest])
        name = f"{given.level}-{hashlib.sha256(selection.encode()).hexdigest()[:6]}"
        self._journal = Journal(RESULTS.absolute() / self._tree / name)
        self._has_checks = not given.pytest and given.level is not Level.SOAK
        self._is_interrupted = False
        self._lock = -1
        self._children: list[subprocess.Popen[bytes]] = []

    def run(self) -> int:
        """The exit status."""
        began_s = time.monotonic()
        with self._exclusive():
            self._begin()
            for number in (signal.SIGINT, signal.SIGTERM):
                signal.signal(number, self._interrupt)
            needs_checks = self._has_checks and CHECKS not in self._journal.decided()
            with self._checks() if needs_checks else nullcontext():
                status = self._run_stage(MAIN)
            for stage in STAGES[1:]:  # after the checks, since these need the whole machine
                status = self._run_stage(stage) or status
            return self._end(status, time.monotonic() - began_s)

    @contextmanager
    def _exclusive(self) -> Iterator[None]:
        """Two equal runs at once would write to one journal. pytest inherits the lock, since it
        continues if only this process is killed.
        """
        self._journal.folder.parent.mkdir(parents=True, exist_ok=True)
        with self._journal.folder.with_suffix(".lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                say("waiting for another run with the same arguments")
                fcntl.flock(lock, fcntl.LOCK_EX)
            self._lock = lock.fileno()
            yield

    def _begin(self) -> None:
        seed = self._journal.seed() if self._given.resume else None
        if seed is None:
            if self._given.resume:
                say("no run with these arguments has begun on these files; starting one")
            fixed = "1" if os.environ.get("CI") else ""
            seed = os.environ.get("HEADWATER_SEED") or fixed or str(random.randrange(2**32))
            self._journal.begin(seed)
        else:
            say(f"resuming after {len(self._journal.decided())} results")
        say(f"seed {seed} (again with HEADWATER_SEED={seed})")
        os.environ["HEADWATER_SEED"] = seed
        if self._given.level in VARIABLES:
            os.environ[VARIABLES[self._given.level]] = "1"
        # Options, unlike variables, do not apply to a pytest that a test starts.
        self._options += [f"--hypothesis-seed={seed}", f"--journal={self._journal.folder}"]
        self._options += ["--strict-skips"] if os.environ.get("HEADWATER_TEST_STRICT_SKIPS") else []

    def _interrupt(self, number: int, _frame: object) -> None:
        """Ctrl-C reaches pytest by itself. In its debugger, it does not end the run."""
        self._is_interrupted = True
        for child in self._children:
            if child.poll() is None and os.getpgid(child.pid) == child.pid:
                os.killpg(child.pid, signal.SIGTERM)
            elif number == signal.SIGTERM:
                child.send_signal(signal.SIGINT)

    @contextmanager
    def _checks(self) -> Iterator[None]:
        say("the checks run beside the tests, and are shown if they fail")
        with tempfile.TemporaryFile("w+") as output, ThreadPoolExecutor(1) as thread:
            command = ["nice", "-n", "5", "./dev", "check"]
            if self._given.level is Level.QUICK:
                command.append("--quick")
            checks = subprocess.Popen(command, stdout=output, stderr=output, process_group=0)
            self._children.append(checks)
            report = thread.submit(self._record_checks, checks, output)
            yield
            print(report.result(), end="", file=sys.stderr)

    def _record_checks(self, checks: subprocess.Popen[bytes], output: IO[str]) -> str:
        """Wait for the checks. Returns their output if they have failed."""
        began_s = time.monotonic()
        if (status := checks.wait()) < 0:
            return ""
        output.seek(0)
        report = output.read() if status else ""
        result = RecordedResult(
            **CHECKS._asdict(),
            outcome="failed" if status else "passed",
            seconds=round(time.monotonic() - began_s, 3),
            reason=report.rstrip().rpartition("\n")[2],
        )
        self._journal.record(result, report)
        return report

    def _run_stage(self, stage: Stage) -> int:
        """Pytest's exit status; 0 if the stage has nothing left to run."""
        plan, decided = self._journal.plan(), self._journal.decided()
        left = [test for test in plan or () if test.stage == stage.name and test not in decided]
        is_first = plan is None and stage is MAIN
        if self._is_interrupted or not (left or is_first):
            return 0
        if self._given.pytest:
            return self._pytest(self._given.pytest, {})
        if not is_first:
            say(f"stage {stage.name}: {len(left)} tests")
        modules = dict.fromkeys(test.nodeid.partition("::")[0] for test in left)
        workers = WORKERS if stage.is_parallel else ()
        status = self._pytest([f"--stage={stage.name}", *workers, *modules], stage.environment)
        return 0 if status == NO_TESTS else status  # a shard may have none in the first stage

    def _pytest(self, arguments: Sequence[str], environment: Mapping[str, str]) -> int:
        command = [sys.executable, "-m", "pytest", *self._options, *arguments]
        variables = {**os.environ, **environment}
        self._children.append(subprocess.Popen(command, env=variables, pass_fds=[self._lock]))
        return self._children[-1].wait()

    def _end(self, status: int, seconds: float) -> int:
        tests, results = self._journal.plan(), self._journal.results()
        if tests == [] and self._given.shard and status == NO_TESTS:
            say(f"shard {self._given.shard} has none of these tests, since modules stay whole")
            return 0
        if tests is None or not (tests or self._has_checks) or self._only_lists():
            if status and not self._given.pytest:
                say("the tests could not be collected, see above")
            return INTERRUPTED if self._is_interrupted else status
        plan = [CHECKS, *tests] if self._has_checks else tests
        is_whole = all(test in results for test in plan)
        has_failed = any(each.outcome == "failed" for each in results.values())
        where = self._journal.folder.relative_to(Path.cwd())
        say(f"{seconds:.0f} s; the results are in {where}")
        if tree_id(Path.cwd()) != self._tree:
            say("files have changed during the run, so it cannot be resumed")
            self._journal.forbid_resuming()
        elif not is_whole:
            say("to run the rest, repeat the command with --resume")
        elif self._given.save_durations:
            shards.save_durations({test: results[test].seconds for test in tests})
        print(summary(plan, results), flush=True)
        if is_whole and not has_failed:
            return status
        return INTERRUPTED if self._is_interrupted else 1

    def _only_lists(self) -> bool:
        listing = {"--co", "--collect-only", "--fixtures", "--setup-only", "--setup-plan"}
        return not listing.isdisjoint(self._given.pytest)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        sys.exit(SuiteRun(parse(sys.argv[1:])).run())
    sys.exit(INTERRUPTED)
