"""A pytest plugin that fails a test without progress, and shows what its processes were doing.

pytest-timeout's limit starts again whenever a test calls `note_progress`, as `eventually` does.
"""

from __future__ import annotations

import faulthandler
import os
import signal
import tempfile
import threading
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support.progress import (
    STACKS,
    STARTUP,
    begin_test,
    note_progress,
    show_processes,
    stalled_s,
)

NATIVE_HANG_S = 600
"""How long after its limit a test that takes no signal ends the whole run."""
STDERR = pytest.StashKey[int]()


def pytest_configure(config: pytest.Config) -> None:
    config.stash[STDERR] = os.dup(2)
    config.add_cleanup(lambda: os.close(config.stash[STDERR]))
    descriptor, path = tempfile.mkstemp(prefix="headwater-stacks-")
    os.close(descriptor)
    config.add_cleanup(Path(path).unlink)
    os.environ[STACKS] = path
    paths = [str(STARTUP), *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    os.environ["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(filter(None, paths)))


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item: pytest.Item, settings) -> Generator[None, bool, bool]:
    note_progress()
    is_set = yield
    expire = signal.getsignal(signal.SIGALRM)

    def guard_native_code(left_s: float) -> None:
        stderr = item.config.stash[STDERR]
        faulthandler.dump_traceback_later(left_s + NATIVE_HANG_S, file=stderr, exit=True)

    def on_alarm(number, frame) -> None:
        __tracebackhide__ = True
        if (left_s := settings.timeout - stalled_s()) > 0.01:
            signal.setitimer(signal.ITIMER_REAL, left_s)
            guard_native_code(left_s)
        else:
            show_processes()
            expire(number, frame)

    guard_native_code(settings.timeout)
    if settings.method == "signal" and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGALRM, on_alarm)
    return is_set


def pytest_runtest_logstart() -> None:
    begin_test()


def pytest_timeout_cancel_timer() -> None:
    faulthandler.cancel_dump_traceback_later()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """A wait inside of Headwater, or in a test's own loop, ends with any kind of error."""
    try:
        return (yield)
    except Exception:
        if item.get_closest_marker("kafka"):
            show_processes()
        raise
