"""A simulated process's id, and what psutil says of it: it uses little, and always the same."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any

from tests.simulation import kernel

GIGABYTE = 1 << 30
_real_getpid = os.getpid


class Process:
    """In place of psutil.Process."""

    def __init__(self, pid: int | None = None) -> None:
        self.pid = pid

    def cpu_times(self) -> Any:
        """A tenth of a core."""
        return SimpleNamespace(user=kernel.sim.now / 10, system=0.0)

    def memory_info(self) -> Any:
        """A tenth of what there is."""
        return SimpleNamespace(rss=GIGABYTE // 10)

    def num_fds(self) -> int:
        """Few."""
        return 50


def getpid() -> int:
    """In place of os.getpid, so that processes do not share what modules keep for each of them."""
    thread = kernel.sim.current
    return _real_getpid() if thread is None else thread.proc.pid


def install() -> None:
    """Before the project is imported."""
    import psutil

    os.getpid = getpid
    names: Any = psutil
    names.Process = Process
    names.virtual_memory = lambda: SimpleNamespace(total=GIGABYTE, available=GIGABYTE // 2)
    names.disk_usage = lambda path: SimpleNamespace(free=GIGABYTE // 2, total=GIGABYTE)
