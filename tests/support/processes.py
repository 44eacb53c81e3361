"""Python programs in processes of their own, to be killed, suspended and observed by tests."""

from __future__ import annotations

import json
import logging
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil

from benchmarks.child import ROOT, checkout_environment
from headwater import Config
from headwater.local.process import Child
from headwater.process.supervise import ChildProcesses, child_environment

__all__ = ["ROOT", "Program", "Programs", "await_logged", "environment", "eventually", "programs"]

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
        deadline_s = time.monotonic() + timeout_s
        while True:
            status = self.exit_status  # first, so that its last lines count
            if text in self.log.read_text(errors="replace"):
                return
            problem = f"{self.name} has not logged {text!r}"
            assert status is None, f"{problem}, and ended with {status}:\n{self.tail()}"
            assert time.monotonic() < deadline_s, f"{problem} in {timeout_s:g} s:\n{self.tail()}"
            time.sleep(0.02)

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
        assert status is not None, f"{self.name} does not end:\n{self.tail()}"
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
        options = ["--commit-interval-ms", commit_ms]
        return self.start(name, "streams.snapshots", options, **env)


@contextmanager
def programs(config: Config, directory: Path) -> Iterator[Programs]:
    """Programs that end with the block, however it ends."""
    with Programs(config, directory) as started:
        yield started


def eventually(
    true: Callable[[], bool], timeout_s: float, what: str, step_s: float = 0.02
) -> float:
    """Wait until ``true()``; the seconds that it took. Fails the test after ``timeout_s``."""
    started = time.monotonic()
    while not true():
        if time.monotonic() - started > timeout_s:
            raise AssertionError(f"not in {timeout_s:g} s: {what}")
        time.sleep(step_s)
    seconds = time.monotonic() - started
    log.info("after %.1f s: %s", seconds, what.partition("\n")[0])
    return seconds


def await_logged(caplog: Any, text: str) -> None:
    """Wait until this process has logged a text: a line may follow the event that it reports."""
    # The wait is logged, too, and must not add the text.
    eventually(lambda: text in caplog.text, PATIENCE_S, "the expected line is logged")
