"""What Headwater's programs set up for their process, and the library does not."""

from __future__ import annotations

import logging
import os
import resource
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from headwater.local_machine.process import Watchdog
from headwater.process import startup
from headwater.process.supervise import ChildProcesses
from tests.support.processes import ROOT, eventually

ENVIRONMENT = {**os.environ, "PYTHONPATH": f"{ROOT / 'src'}:{ROOT}", "PYTHONFAULTHANDLER": ""}
ON_LINUX = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")

LIKE_A_MAC = """
import os, resource, runpy, sys
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 512))
"""
CRASH = """
print(resource.getrlimit(resource.RLIMIT_NOFILE)[0], flush=True)
os.kill(os.getpid(), 11)
"""
HELP = """
try:
    runpy.run_module(sys.argv.pop(1), run_name="__main__")
except SystemExit:
    pass
"""


def run(code: str, *words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", code, *words]
    return subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("module", ["headwater", "streams.insights.worker"])
def test_a_program_has_more_files_and_traces_its_crash(module: str) -> None:
    done = run(LIKE_A_MAC + HELP + CRASH, module, "--help")
    assert done.stdout.split()[-1] == "512"
    assert "Fatal Python error: Segmentation fault" in done.stderr
    assert done.returncode == -signal.SIGSEGV


def test_the_library_changes_neither() -> None:
    done = run(LIKE_A_MAC + "import headwater.cli, headwater.client" + CRASH)
    assert (done.stdout, done.stderr) == ("256\n", "")


@pytest.mark.parametrize(
    ("soft", "granted", "expected"),
    [(256, 99_999, [10_240]), (256, 6000, [5120]), (256, 0, []), (20_000, 99_999, [])],
)
def test_the_limit_of_files_is_only_raised_and_may_be_refused(
    monkeypatch: pytest.MonkeyPatch, soft: int, granted: int, expected: list[int]
) -> None:
    accepted: list[int] = []

    def set_limit(_: int, limits: tuple[int, int]) -> None:
        if limits[0] > granted:
            raise ValueError("current limit exceeds maximum limit")
        accepted.append(limits[0])

    monkeypatch.setattr(resource, "getrlimit", lambda _: (soft, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    startup._raise_open_files()
    assert accepted == expected


DEEP_CRASH = """
from headwater.process.startup import prepare_process
prepare_process()
def descend(n):
    descend(n - 1) if n else os.abort()
descend(30)
"""


@pytest.mark.parametrize("is_read", [True, False])
def test_the_whole_trace_of_a_child_is_shown_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, is_read: bool
) -> None:
    with caplog.at_level(logging.ERROR), ChildProcesses(tmp_path, scratch=tmp_path) as children:
        child = children.spawn("it", [sys.executable, "-c", LIKE_A_MAC + DEEP_CRASH], ENVIRONMENT)
        assert child.wait() == -signal.SIGABRT
        shown = child.tail(8) if is_read else ""
    shown += caplog.text
    assert (shown.count("Fatal Python error: Aborted"), shown.count("in descend")) == (1, 31)


@ON_LINUX
def test_the_watchdog_traces_its_crash(capfd: pytest.CaptureFixture[str]) -> None:
    watchdog = Watchdog(None)
    status = Path(f"/proc/{watchdog.group}/status")

    def ignores_sigterm() -> bool:
        ignored = status.read_text().partition("SigIgn:")[2].split()[0]
        return bool(int(ignored, 16) >> (signal.SIGTERM - 1) & 1)

    eventually(ignores_sigterm, 60, "it runs")
    resource.prlimit(watchdog.group, resource.RLIMIT_CORE, (0, 0))
    os.kill(watchdog.group, signal.SIGSEGV)
    watchdog.end()
    assert "Fatal Python error: Segmentation fault" in capfd.readouterr().err


SUBREAPER = """
import ctypes, os, signal, subprocess, sys, time
from headwater import Config
from headwater.process.startup import prepare_process
ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)
prepare_process()
signal.signal(signal.SIGTERM, lambda *_: os._exit(own.wait()))
own = subprocess.Popen(["sh", "-c", "exit 7"])
orphan = subprocess.check_output("sleep 0.05 & echo $!", shell=True, text=True)
print(os.getpid(), orphan.strip(), Config(bootstrap_servers="b:1").node_id, flush=True)
while True:
    time.sleep(0.05)  # signal.pause() would sleep through a signal that just precedes it
"""


@ON_LINUX
@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 7), (signal.SIGKILL, -9)])
def test_orphans_are_reaped_and_no_exit_status_is_taken(number: int, status: int) -> None:
    command = [sys.executable, "-c", SUBREAPER]
    with subprocess.Popen(command, env=ENVIRONMENT, stdout=subprocess.PIPE, text=True) as first:
        try:
            assert first.stdout is not None
            _, orphan, node_id = first.stdout.readline().split()
            eventually(lambda: not psutil.pid_exists(int(orphan)), 30, "the orphan is reaped")
            assert node_id.endswith(f"-{first.pid}")
            first.send_signal(number)
            assert first.wait(60) == status
            assert first.stdout.read() == ""  # the program has ended, too
        finally:
            first.kill()
