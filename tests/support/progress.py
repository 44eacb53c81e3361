"""When the present test last made progress, and what its processes are doing."""

from __future__ import annotations

import faulthandler
import os
import re
import signal
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil

STARTUP = Path(__file__).with_name("startup")
"""Must be on the PYTHONPATH of a process, or it shows no stacks."""
STACKS = "TEST_STACKS"
"""Names the file to which the Python processes of a test write their stacks on SIGURG."""
LOG_LINES, LOG_BYTES = 30, 1 << 15
_RUNNER_FRAME = re.compile(r"/(_pytest|pytest|pluggy|xdist|execnet)/|<frozen runpy>")

_progress_s = 0.0
_is_shown = False


def begin_test() -> None:
    """Let :func:`show_processes` print again."""
    global _is_shown
    _is_shown = False


def note_progress() -> None:
    """Start the time limit of the present test again."""
    global _progress_s
    _progress_s = time.monotonic()


def stalled_s() -> float:
    """The seconds since the last progress."""
    return time.monotonic() - _progress_s


def show_processes() -> None:
    """Print the stacks and logs of this process and its descendants, once for each test."""
    global _is_shown
    if _is_shown:
        return
    _is_shown = True
    with tempfile.TemporaryFile("w+") as own:
        faulthandler.dump_traceback(own)
        own.seek(0)
        frames = (line for line in own if not _RUNNER_FRAME.search(line))
        parts = [f"=== the test's own process\n{''.join(frames)}"]
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            parts.append(_describe(process))
    print(*parts, sep="\n", file=sys.stderr)


def _describe(process: psutil.Process) -> str:
    words = process.cmdline()
    command = " ".join(word for word in words if len(word) < 200)
    title = f"=== process {process.pid}, {process.status()}, {sum(process.cpu_times()[:2]):.1f} s"
    is_python = "python" in process.exe() and "-S" not in words  # -S skips `sitecustomize`
    logs = {each.path for each in process.open_files() if each.fd in (1, 2)}
    parts = [f"{title} of CPU: {command}", _stacks(process) if is_python else ""]
    return "\n".join(filter(None, [*parts, *map(_tail, sorted(logs))]))


def _stacks(process: psutil.Process) -> str:
    """A process without the handler ignores the signal."""
    if STACKS not in os.environ or process.status() == psutil.STATUS_STOPPED:
        return ""
    file = Path(os.environ[STACKS])
    file.write_text("")
    process.send_signal(signal.SIGURG)
    text = ""
    for _ in range(20):
        time.sleep(0.05)
        before, text = text, file.read_text(errors="replace")
        if text and text == before:
            break
    return text


def _tail(log: str) -> str:
    with suppress(OSError), Path(log).open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - LOG_BYTES))
        lines = file.read().decode(errors="replace").splitlines()
        return "\n".join([f"--- {log}", *lines[-LOG_LINES:]])
    return ""
