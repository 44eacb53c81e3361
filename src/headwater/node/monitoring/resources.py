"""Measures the resources of a node's process, and finds their limits."""

from __future__ import annotations

import math
import os
import resource
from collections.abc import Iterator
from pathlib import Path

import psutil

from headwater.concurrency.clock import suspended_clock
from headwater.fleet.records import Resources

_DISK_STEPS = 100_000
"""Free space is rounded down to one of so many steps: a value that stays compresses well."""
_SHARE_KEPT_S = 0.1
"""Each start asks several times, and each answer reads files."""
_LIMIT_KEPT_S = 2.0
"""Finding the memory limit takes a dozen files."""
_CGROUP = Path("/sys/fs/cgroup")


class ResourceMeter:
    """Measures this process, and the disk that holds ``data_dir``."""

    def __init__(self, data_dir: Path | None, cgroup: Path = _CGROUP) -> None:
        self._process = psutil.Process()
        self._disk = _existing(data_dir or Path.cwd())
        self._cgroup = cgroup
        self._cpu_limit = cpu_limit(cgroup)
        self._memory_limit: tuple[int, Path | None, float] = 0, None, -math.inf
        self._share = 0.0, -math.inf
        self._last_s = suspended_clock()
        self._last_cpu_s = self._cpu_s()

    def measure(self, *, loop_lag_s: float, broker_rtt_s: float | None, replicas: int) -> Resources:
        """The resources in use now; CPU is the average since the last call."""
        now_s, cpu_s = suspended_clock(), self._cpu_s()
        cores = (cpu_s - self._last_cpu_s) / max(now_s - self._last_s, 1e-3)
        self._last_s, self._last_cpu_s = now_s, cpu_s
        disk = psutil.disk_usage(str(self._disk))
        memory_bytes, memory_limit_bytes = self._memory()
        return Resources(
            cpu=_rounded(cores),
            cpu_limit=self._cpu_limit,
            memory_bytes=memory_bytes,
            memory_limit_bytes=memory_limit_bytes,
            disk_free_bytes=disk.free - disk.free % (disk.total // _DISK_STEPS + 1),
            disk_total_bytes=disk.total,
            open_files=self._process.num_fds(),
            open_files_limit=_limit(resource.RLIMIT_NOFILE, 1 << 20),
            loop_lag_ms=_rounded(loop_lag_s * 1000),
            broker_rtt_ms=-1.0 if broker_rtt_s is None else _rounded(broker_rtt_s * 1000),
            replicas=replicas,
        )

    def memory_used(self) -> float:
        """The share of its memory limit that is in use, or was a moment ago."""
        if (now_s := suspended_clock()) >= self._share[1]:
            used_bytes, limit_bytes = self._memory()
            self._share = used_bytes / max(1, limit_bytes), now_s + _SHARE_KEPT_S
        return self._share[0]

    def _memory(self) -> tuple[int, int]:
        """The bytes in use, and their limit. That of a control group is for all its processes."""
        if (now_s := suspended_clock()) >= self._memory_limit[2]:
            self._memory_limit = *_lowest_memory_limit(self._cgroup), now_s + _LIMIT_KEPT_S
        limit_bytes, group, _ = self._memory_limit
        used_bytes = None if group is None else _working_set(group)
        return self._process.memory_info().rss if used_bytes is None else used_bytes, limit_bytes

    def _cpu_s(self) -> float:
        times = self._process.cpu_times()
        return float(times.user + times.system)


def _rounded(measured: float) -> float:
    """To within 0.4 %. Further bits are noise, which no sample or metric of it could compress."""
    mantissa, exponent = math.frexp(measured)
    return math.ldexp(round(mantissa * 256), exponent - 8)


def _lowest_memory_limit(cgroup: Path) -> tuple[int, Path | None]:
    """The lowest limit of the machine, the control groups and the rlimit, in bytes; and the control
    group that sets it, if any. Among equal groups that is the outermost, which fills first.
    """
    lowest = min(psutil.virtual_memory().total, _limit(resource.RLIMIT_AS, 1 << 62))
    limiting = None
    for group in groups(cgroup, "memory"):
        for name in ("memory.max", "memory.limit_in_bytes"):
            text = _read(group / name)
            if text.isdigit() and int(text) <= lowest:
                lowest, limiting = int(text), group
    return lowest, limiting


def _working_set(group: Path) -> int | None:
    """The bytes that a control group uses, without the inactive files that the kernel drops before
    it kills a process; None if that cannot be read.
    """
    used = _read(group / "memory.current") or _read(group / "memory.usage_in_bytes")
    stat = dict(line.partition(" ")[::2] for line in _read(group / "memory.stat").splitlines())
    # In cgroups v1, only the total includes the groups below, as the usage does.
    inactive = stat.get("total_inactive_file") or stat.get("inactive_file", "")
    return max(0, int(used) - int(inactive)) if used.isdigit() and inactive.isdigit() else None


def cpu_limit(cgroup: Path = _CGROUP) -> float:
    """The number of cores that this process may use."""
    cores = float(len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 0)
    cores = cores or float(os.cpu_count() or 1)
    for group in groups(cgroup, "cpu"):
        quota, _, period = _read(group / "cpu.max").partition(" ")
        quota = quota or _read(group / "cpu.cfs_quota_us")
        period = period or _read(group / "cpu.cfs_period_us")
        if quota.isdigit() and period.isdigit() and int(period) > 0:
            cores = min(cores, int(quota) / int(period))
    return cores


def groups(root: Path, controller: str, own: Path = Path("/proc/self/cgroup")) -> Iterator[Path]:
    """The control groups that limit this process, its own and their parents, for cgroups v1 and
    v2.
    """
    for line in _read(own).splitlines():
        _, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if controllers and controller not in controllers.split(","):
            continue
        base = root / controller if controllers else root
        group = base / path.strip("/")
        yield from (each for each in (group, *group.parents) if each.is_relative_to(base))
    yield from (root, root / controller)


def _limit(which: int, without: int) -> int:
    soft = resource.getrlimit(which)[0]
    return without if soft == resource.RLIM_INFINITY else soft


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="ascii").strip()
    except OSError, UnicodeDecodeError:
        return ""


def _existing(path: Path) -> Path:
    while not path.exists():
        path = path.parent
    return path
