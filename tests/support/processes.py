"""Python programs in processes of their own, to be killed, suspended and observed by tests."""

from __future__ import annotations

import json
import logging
import math
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from subprocess import PIPE
from typing import Any

import psutil

from benchmarks.child import ROOT as ROOT
from benchmarks.child import checkout_environment
from headwater import Config
from headwater.local_machine.process import Child
from headwater.process.supervise import ChildProcesses, child_environment
from tests.support.progress import note_progress, show_processes

log = logging.getLogger("tests.support")

PATIENCE_S = 40.0


def environment(config: Config, node_id: str = "test") -> dict[str, str]:
    """The environment of a process that is to work with the same topics."""
    return child_environment(config, node_id, checkout_environment())


class Program(Child):
    """A process whose unexpected end fails the test, with the last lines of its log."""

    def __init__(self, child: Child) -> None:
        super().__init__(child.popen, child.name, child.log)

    def pause(self) -> None:
        """SIGSTOP, and wait until it is stopped."""
        super().pause()
        self.await_paused()

    def await_paused(self, timeout_s: float = 30.0) -> None:
        """Wait until it is stopped, by itself or by others."""
        process = psutil.Process(self.pid)
        eventually(
            lambda: process.status() == psutil.STATUS_STOPPED, timeout_s, f"{self.name} stops"
        )

    def await_logged(self, text: str, timeout_s: float = 90.0) -> None:
        """Wait until its log has a text. On a busy machine, a start takes tens of seconds."""
        problem = f"{self.name} has not logged {text!r}"

        def is_logged() -> bool:
            status = self.exit_status  # first, so that its last lines count
            if text in self.log.read_text(errors="replace"):
                return True
            assert status is None, f"{problem}, and ended with {status}:\n{self.tail()}"
            return False

        eventually(is_logged, timeout_s, lambda: f"{problem}:\n{self.tail()}")

    def end(self, timeout_s: float = PATIENCE_S) -> None:
        """SIGTERM, and wait; it must end with status 0."""
        self.send_signal(signal.SIGTERM)
        self.await_status(0, timeout_s)

    def await_crash(self, timeout_s: float = PATIENCE_S) -> None:
        """Wait until it has killed itself at its crash point."""
        self.await_status(-signal.SIGKILL, timeout_s)

    def await_status(self, status: int, timeout_s: float = PATIENCE_S) -> None:
        """Wait until it ends with this exit status, negative for a signal."""
        found = self.wait(timeout_s)
        assert found == status, f"{self.name} ended with {found}, not {status}:\n{self.tail()}"

    def wait(self, timeout_s: float | None = PATIENCE_S) -> int:
        """Its exit status, negative for a signal; fails the test if that takes too long."""
        status = super().wait(timeout_s)
        if status is None:
            show_processes()
        assert status is not None, f"{self.name} does not end:\n{self.tail()}"
        note_progress()
        return status


class Programs(ChildProcesses):
    """All programs of a test; none outlives it."""

    def __init__(self, config: Config, directory: Path) -> None:
        super().__init__(directory)
        self.config = config
        self.directory = directory

    def start(
        self, name: str, module: str, task: Any, *, prefix: Sequence[str] = (), **env: str
    ) -> Program:
        """Start ``python -m module``. ``task`` is its arguments, if it is a list; anything else is
        the one argument, in JSON. ``env`` is added to its environment, ``prefix`` comes before its
        command, and must exec it.
        """
        arguments = task if isinstance(task, list) else [json.dumps(task)]
        command = [*prefix, sys.executable, "-m", module, *arguments]
        return Program(self.spawn(name, command, {**environment(self.config, name), **env}))

    def compactor(self, name: str = "compactor", *, commit_ms: str = "250", **env: str) -> Program:
        """Start an instance of the compactor."""
        return self.start(
            name, "headwater", ["-v", "compact", "--commit-interval-ms", commit_ms], **env
        )


@contextmanager
def programs(config: Config, directory: Path) -> Iterator[Programs]:
    """Programs that end with the block, however it ends."""
    with Programs(config, directory) as started:
        try:
            yield started
        except Exception:
            show_processes()
            raise


def run_while_it_prints(command: Sequence[object]) -> subprocess.CompletedProcess[str]:
    """Run a command in the checkout, and capture its output. Each output is progress."""
    with subprocess.Popen(command, cwd=ROOT, stdout=PIPE, stderr=PIPE, text=True) as process:
        printed = 0
        try:
            while True:
                try:
                    output = process.communicate(timeout=1)
                except subprocess.TimeoutExpired as running:
                    if (size := len(running.stdout or "") + len(running.stderr or "")) > printed:
                        printed = size
                        note_progress()
                else:
                    return subprocess.CompletedProcess(command, process.returncode, *output)
        finally:
            process.kill()


def eventually(
    true: Callable[[], object],
    timeout_s: float,
    what: str | Callable[[], str],
    step_s: float = 0.02,
    *,
    progress: Callable[[], Hashable] = lambda: None,
) -> float:
    """Wait until ``true()``; the seconds that it took.

    Fails the test after ``timeout_s`` without progress, and prints the stacks and logs of its
    processes. Each value of ``progress()`` that is new is progress. It must have finitely many
    values, such as the number of missing results.
    """
    __tracebackhide__ = True
    started = moved = time.monotonic()
    seen = set()
    while not true():
        if (now := progress()) not in seen:
            if seen:
                moved = time.monotonic()
                note_progress()
            seen.add(now)
        if time.monotonic() - moved > timeout_s:
            show_processes()
            where = "" if now is None else f" (still {now})"
            raise AssertionError(
                f"not in {timeout_s:g} s{where}: {what() if callable(what) else what}"
            )
        time.sleep(step_s)
    note_progress()
    seconds = time.monotonic() - started
    if not callable(what):
        log.info("after %.1f s: %s", seconds, what.partition("\n")[0])
    return seconds


def count_down(
    missing: Callable[[], int],
    timeout_s: float,
    what: str | Callable[[], str],
    step_s: float = 0.02,
) -> float:
    """Wait until ``missing()`` is 0, as :func:`eventually` does. Each new minimum is progress."""
    __tracebackhide__ = True
    fewest = math.inf

    def is_zero() -> bool:
        nonlocal fewest
        fewest = min(fewest, missing())
        return fewest == 0

    return eventually(is_zero, timeout_s, what, step_s, progress=lambda: f"{fewest} missing")


def await_logged(caplog: Any, text: str) -> None:
    """Wait until this process has logged a text: a line may follow the event that it reports."""
    # The wait is logged, too, and must not add the text.
    eventually(lambda: text in caplog.text, PATIENCE_S, "the expected line is logged")
