"""Processes that may outlive the one that started them, and never anybody else's."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
import weakref
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from headwater.concurrency.clock import PolledTimeout

_POLL_S = 0.02
_SAMPLES = 10
_STOP_S, _STOP_POLL_S = 5.0, 0.001
_FATAL = "Fatal Python error: "
_CRASHES = (signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV)


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """A process id with the time at which it began: ids are used again, pairs are not."""

    pid: int
    began: str

    @property
    def alive(self) -> bool:
        """Whether this very process still runs; a zombie does not."""
        return began_at(self.pid) == self.began

    def cpu_s(self) -> float | None:
        """The CPU time that the process has used. None if it is gone, or if this is not Linux."""
        try:
            fields = Path(f"/proc/{self.pid}/stat").read_bytes().rpartition(b")")[2].split()
        except OSError:
            return None
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def is_busy(self) -> bool:
        """Whether it computes, or waits for a processor or a disk, in half of a few samples. False
        if this is not Linux.
        """
        busy = 0
        for _ in range(_SAMPLES):
            if any(each in b"RD" for each in _thread_states(self.pid) or ()):
                busy += 1
            time.sleep(_POLL_S)
        return 2 * busy >= _SAMPLES

    def signal(self, number: int) -> bool:
        """Sends a signal; False when the process is gone."""
        if not self.alive:
            return False
        try:
            os.kill(self.pid, number)
        except ProcessLookupError:
            return False
        return True

    def pause(self) -> None:
        """Send SIGSTOP. On Linux, wait for all threads: they run until one has taken the signal."""
        if self.signal(signal.SIGSTOP):
            PolledTimeout(_STOP_S).wait_for(lambda: _has_stopped(self.pid), _STOP_POLL_S)

    def wait_gone(self, timeout_s: float) -> bool:
        """Waits for the process to end, for at most this long."""
        return PolledTimeout(timeout_s).wait_for(lambda: not self.alive, _POLL_S)


def _has_stopped(pid: int) -> bool:
    states = _thread_states(pid)
    return states is not None and all(each in b"TtZX" for each in states)


def _thread_states(pid: int) -> list[bytes] | None:
    """Linux's letter for each thread; none elsewhere. None if a thread has just ended."""
    try:
        stats = [each.read_bytes() for each in Path(f"/proc/{pid}/task").glob("*/stat")]
    except OSError:
        return None
    return [each.rpartition(b") ")[2][:1] for each in stats]


def began_at(pid: int) -> str | None:
    """When this process began, in whatever form the system tells; None when there is none."""
    return _linux_began_at(pid) if sys.platform == "linux" else _posix_began_at(pid)


def _linux_began_at(pid: int) -> str | None:
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="utf-8")
    except OSError:
        return None
    fields = stat.rpartition(")")[2].split()  # the name before it may hold anything
    state, threads, ticks = fields[0], int(fields[17]), fields[19]
    # A process whose first thread has ended looks like a zombie while others still hold its ports.
    ended = state in "ZX" and threads <= 1
    return None if ended else f"{boot[:8]}-{ticks}"


def _posix_began_at(pid: int) -> str | None:
    done = subprocess.run(
        ["ps", "-o", "stat=,lstart=", "-p", str(pid)],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "LC_ALL": "C"},
    )
    state, _, began = done.stdout.strip().partition(" ")
    return None if not state or state.startswith("Z") else began.strip()


class Child:
    """A process that this one started: signalled, watched and reaped. ``log`` has its output."""

    def __init__(
        self, popen: subprocess.Popen[bytes], name: str = "", log: Path | None = None
    ) -> None:
        self.popen = popen
        self.name = name
        self.log = log
        self.has_shown_crash = False
        """Whether :meth:`tail` has returned the trace of its crash."""
        self.identity = Identity(pid=popen.pid, began=began_at(popen.pid) or "")

    @property
    def pid(self) -> int:
        """Its process id."""
        return self.popen.pid

    @property
    def exit_status(self) -> int | None:
        """None while it runs; negative for the signal that ended it."""
        return self.popen.poll()

    @property
    def running(self) -> bool:
        """Whether it has not ended yet."""
        return self.exit_status is None

    @property
    def has_crashed(self) -> bool:
        """Whether a fault in native code has ended it."""
        return -(self.exit_status or 0) in _CRASHES

    def send_signal(self, number: int) -> None:
        """Send a signal, unless it has ended."""
        self.popen.send_signal(number)

    def kill(self) -> float:
        """Send SIGKILL and reap it; returns the :func:`time.monotonic` right before the signal."""
        killed_s = time.monotonic()
        self.popen.kill()
        self.popen.wait()
        return killed_s

    def pause(self) -> None:
        """Send SIGSTOP: it keeps its memory and connections, and does nothing."""
        self.popen.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Send SIGCONT."""
        self.popen.send_signal(signal.SIGCONT)

    def wait(self, timeout_s: float | None = None) -> int | None:
        """Wait for its end: its exit status, or None if it still runs after ``timeout_s``."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            return self.popen.wait(timeout_s)
        return None

    def tail(self, lines: int = 40) -> str:
        """The last lines of its output. The trace of a crash is returned whole, in addition."""
        if self.log is None or not self.log.exists():
            return ""
        self.has_shown_crash = self.has_crashed  # first: the trace is then complete
        text = self.log.read_text(encoding="utf-8", errors="replace")
        if self.has_shown_crash and _FATAL in text:
            lines += len(text[text.rindex(_FATAL) :].splitlines())
        return "\n".join(text.splitlines()[-lines:])

    def disown(self) -> None:
        """Lets the process go on without us; Python would warn about it when we exit."""
        if self.popen.poll() is None:
            self.popen.returncode = 0


def spawn(
    command: Sequence[str],
    log: Path | None,
    *,
    environment: Mapping[str, str],
    group: int | None,
    name: str = "",
    pass_fds: Sequence[int] = (),
) -> Child:
    """Starts a process with its output appended to ``log``; None: where this process writes.

    In the process group ``group``, or, for None, in a session of its own that outlives us. Either
    way Ctrl-C at the terminal reaches us alone, who then stop it in order.
    """
    with contextlib.ExitStack() as stack:
        output = None if log is None else stack.enter_context(log.open("ab"))
        popen = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=environment,
            start_new_session=group is None,
            process_group=group,
            pass_fds=pass_fds,
        )
    return Child(popen, name, log)


class Watchdog:
    """Makes what joins its process group die with this process, SIGKILL included.

    ``scratch`` is a directory that goes with it.
    """

    def __init__(self, scratch: Path | None) -> None:
        theirs, ours = os.pipe()
        script = Path(__file__).with_name("watchdog.py")
        try:
            self._popen = subprocess.Popen(
                [sys.executable, "-I", "-S", "-X", "faulthandler", str(script), str(scratch or "")],
                stdin=theirs,
                stdout=subprocess.DEVNULL,
                process_group=0,
            )
        except BaseException:
            os.close(ours)
            raise
        finally:
            os.close(theirs)
        self._pipe = ours
        _open_pipes.add(self)

    @property
    def group(self) -> int:
        """The process group to start brokers in."""
        return self._popen.pid

    def release(self) -> None:
        """Ends the watch when everything has been stopped already."""
        if self._pipe >= 0:
            with contextlib.suppress(BrokenPipeError):
                os.write(self._pipe, b".")
        self.end()

    def end(self) -> None:
        """Ends the watch, and with it whatever is left in the group, and the scratch directory."""
        if self._pipe >= 0:
            self._close()
            self._popen.wait()

    def _close(self) -> None:
        pipe, self._pipe = self._pipe, -1
        if pipe >= 0:
            os.close(pipe)


#: A forked child must not hold our end open, or the brokers would live until it ends too.
_open_pipes: weakref.WeakSet[Watchdog] = weakref.WeakSet()


def _close_in_child() -> None:
    for watchdog in list(_open_pipes):
        watchdog._close()


os.register_at_fork(after_in_child=_close_in_child)
