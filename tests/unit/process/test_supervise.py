"""Processes that are kept running: they end, hang, and ignore signals."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import psutil
import pytest

from headwater import Config
from headwater.process.supervise import (
    ChildProcesses,
    LivenessTimeouts,
    Supervisor,
    child_environment,
    headwater_command,
)
from tests.support.processes import ROOT, eventually

pytestmark = pytest.mark.slow

QUICK = LivenessTimeouts(first_s=20.0, silence_s=0.5, orderly_s=0.2, again_s=0.05, longest_s=0.1)

NOTE = """
import os, pathlib, signal, sys, time
from headwater.process.supervise import connect_to_supervisor, predecessor_killed_by
alive = connect_to_supervisor()
signal.signal(signal.SIGTERM, lambda *_: os._exit(7) if "polite" in sys.argv else None)
with pathlib.Path(sys.argv[1]).open("a") as file:
    file.write(f"{os.getpid()} {predecessor_killed_by() or '-'}\\n")
"""
HANGS = "alive(); time.sleep(600)"
LIVES = "\nwhile True:\n    alive(); time.sleep(0.1)"
CRASHES = "alive(); os.kill(os.getpid(), signal.SIGSEGV)"


def command(code: str, notes: Path, *words: str) -> list[str]:
    """A process that notes its id and what ended the one before it, then runs ``code``. It ignores
    SIGTERM, unless it is polite.
    """
    return [sys.executable, "-c", NOTE + code, str(notes), *words]


def noted(notes: Path) -> list[tuple[int, str]]:
    """What the processes noted."""
    lines = notes.read_text().splitlines() if notes.exists() else []
    return [(int(line.split()[0]), line.split()[1]) for line in lines]


def tended(supervisor: Supervisor, true: Callable[[], bool]) -> Callable[[], bool]:
    """``true``, with the processes looked after before each call."""

    def look() -> bool:
        supervisor.tend()
        return true()

    return look


def test_one_that_ends_is_started_again_ever_later() -> None:
    """Each end is reported, with the wait before the next start, which doubles."""
    said: list[str] = []
    with Supervisor(said.append) as supervisor:
        supervisor.add("it", [sys.executable, "-S", "-c", "raise SystemExit(3)"], os.environ)
        eventually(tended(supervisor, lambda: len(said) == 2), 60, "it has ended twice")
    assert said == [
        "it: ended with status 3; starts again in 0.5 s",
        "it: ended with status 3; starts again in 1.0 s",
    ]


def test_one_that_hangs_is_killed(tmp_path: Path) -> None:
    """Though it ignores SIGTERM."""
    said: list[str] = []
    notes = tmp_path / "notes"
    with Supervisor(said.append) as supervisor:
        supervisor.add("it", command(HANGS, notes), os.environ, QUICK)
        eventually(tended(supervisor, lambda: len(noted(notes)) == 2), 60, "the next one runs")
        assert not psutil.pid_exists(noted(notes)[0][0])
    assert said[0].startswith("it: gave no sign of life and was killed; starts again in 0.")


def test_one_that_lives_is_left_alone_until_the_end(tmp_path: Path) -> None:
    """It is told to end then, and killed if it does not."""
    notes = tmp_path / "notes"
    with Supervisor(pytest.fail) as supervisor:
        supervisor.add("it", command(LIVES, notes), os.environ, QUICK)
        eventually(tended(supervisor, lambda: bool(noted(notes))), 60, "it runs")
        until_s = time.monotonic() + 3 * QUICK.silence_s
        eventually(tended(supervisor, lambda: time.monotonic() > until_s), 60, "time has passed")
        (pid,) = supervisor.pids
        assert noted(notes) == [(pid, "-")]
    assert not psutil.pid_exists(pid)


def test_one_that_crashes_is_followed_by_one_that_knows(tmp_path: Path) -> None:
    """The new process is told by which signal the one before it died."""
    notes = tmp_path / "notes"
    with Supervisor(lambda _: None) as supervisor:
        supervisor.add("it", command(CRASHES, notes), os.environ, QUICK)
        eventually(tended(supervisor, lambda: len(noted(notes)) == 3), 60, "three have run")
    assert [killed_by for _, killed_by in noted(notes)] == ["-", "SIGSEGV", "SIGSEGV"]


SUPERVISED = """
import os, sys
from headwater.process.supervise import LivenessTimeouts, run_supervised
patience = LivenessTimeouts(orderly_s=1.0, again_s=0.05, longest_s=0.1)
sys.exit(run_supervised("it", sys.argv[1:], os.environ, patience, print))
"""


def supervised(code: str, notes: Path, *more: str) -> subprocess.Popen[bytes]:
    """A process that supervises another one until that ends in order."""
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "src")}
    words = [sys.executable, "-c", SUPERVISED, *command(code, notes, *more)]
    return subprocess.Popen(words, env=environment)


@pytest.mark.parametrize(
    ("code", "status", "processes"),
    [
        ("alive(); sys.exit(0)", 0, 1),
        ("sys.exit(2)", 2, 1),
        ("alive(); sys.exit(0 if predecessor_killed_by() else os.kill(os.getpid(), 11))", 0, 2),
    ],
    ids=["it is done", "it never began", "it crashed once"],
)
def test_a_process_is_run_until_it_ends_in_order(
    tmp_path: Path, code: str, status: int, processes: int
) -> None:
    """A first one that fails before it is at work is not started again: that is a wrong setting."""
    assert supervised(code, tmp_path / "notes").wait(60) == status
    assert len(noted(tmp_path / "notes")) == processes


@pytest.mark.parametrize(("words", "status"), [(["polite"], 7), ([], 128 + signal.SIGKILL)])
def test_signals_are_passed_on(tmp_path: Path, words: list[str], status: int) -> None:
    """The exit code is that of the process; one that ignores them is killed."""
    process = supervised(LIVES, tmp_path / "notes", *words)
    eventually(lambda: bool(noted(tmp_path / "notes")), 60, "it runs")
    process.send_signal(signal.SIGTERM)
    assert process.wait(60) == status


def test_children_are_of_the_same_installation() -> None:
    """The command that is started is this very Python's headwater."""
    assert headwater_command("-v", "compact") == [
        sys.executable,
        "-P",
        "-m",
        "headwater",
        "-v",
        "compact",
    ]


def test_a_child_has_the_settings_of_its_parent() -> None:
    """Config.load in a child process finds the same cluster, topics, profile and lease."""
    config = Config(bootstrap_servers="b:1", prefix="p.", profile="fast", node_id="parent")
    for each in (config, config.with_(partitions=5), config.with_(lease=timedelta(seconds=5))):
        found = Config.load(child_environment(each, "child", inherited={"HEADWATER_LEASE": "9"}))
        timing = each.timing
        assert found == each.with_(node_id="child", heartbeat=timing.heartbeat, lease=timing.lease)


def test_a_process_is_started_again_whatever_else_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody can be told, as on a full disk; and at first there is no memory for a new process."""
    notes = tmp_path / "notes"
    refused: list[int] = []

    def fail(_: str) -> None:
        raise OSError("no space left")

    spawn = ChildProcesses.spawn

    def refuse_once(*given: Any, **options: Any) -> Any:
        if noted(notes) and not refused:
            refused.append(1)
            raise BlockingIOError("try again")
        return spawn(*given, **options)

    monkeypatch.setattr(ChildProcesses, "spawn", refuse_once)
    with Supervisor(fail) as supervisor:
        supervisor.add("it", command(CRASHES, notes), os.environ, QUICK)
        eventually(tended(supervisor, lambda: len(noted(notes)) > 1), 30, "it runs again")
    assert refused


def test_one_that_keeps_crashing_does_not_count_as_working() -> None:
    """Not even in the moments after its starts."""
    said: list[str] = []
    with Supervisor(said.append) as supervisor:
        worker = supervisor.add("it", [sys.executable, "-S", "-c", "1/0"], os.environ, QUICK)
        assert worker.is_working
        restarted = tended(supervisor, lambda: len(said) > 1 and worker.process is not None)
        eventually(restarted, 60, "it is started a third time")
        assert not worker.is_working


def test_ends_during_an_outage_are_no_crashes() -> None:
    said: list[str] = []
    with Supervisor(said.append) as supervisor:
        worker = supervisor.add("it", [sys.executable, "-S", "-c", "1/0"], os.environ, QUICK)
        worker.in_outage = lambda: True
        eventually(tended(supervisor, lambda: len(said) > 2), 60, "it has ended three times")
        assert worker.is_working
        worker.in_outage = lambda: False
        restarted = tended(supervisor, lambda: len(said) > 4 and worker.process is not None)
        eventually(restarted, 60, "it has crashed twice")
        assert not worker.is_working
