"""Child processes that end with this one, restarted after an exit or a hang if supervised."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

from headwater.concurrency.clock import PolledTimeout, back_off
from headwater.config import Config
from headwater.config.sources import EMPTY
from headwater.local_machine.process import Child, Watchdog, spawn
from headwater.process.signals import STOPS, handling

log = logging.getLogger("headwater")

_ALIVE_FD = "HEADWATER_ALIVE_FD"
_KILLED_BY = "HEADWATER_KILLED_BY"
_LOOK_S = 0.05
_TEND_S = 0.25
_END_POLL_S = 0.01


def child_environment(
    config: Config, node_id: str, inherited: Mapping[str, str] | None = None
) -> dict[str, str]:
    """The environment of a process that uses the same cluster and topics as ``config``; everything
    else is ``inherited``, by default from this process.
    """
    partitions = {} if config.partitions is None else {"PARTITIONS": str(config.partitions)}
    settings = {
        "BOOTSTRAP_SERVERS": config.bootstrap_servers,
        "PREFIX": config.prefix or EMPTY,
        "PROFILE": config.profile,
        "HEARTBEAT": str(config.timing.heartbeat.total_seconds()),
        "LEASE": str(config.timing.lease.total_seconds()),
        "NODE_ID": node_id,
        **partitions,
    }
    if not config.disk_sync:
        settings["DISK_SYNC"] = "false"
    if config.encryption_key is not None:
        settings["ENCRYPTION_KEY"] = config.encryption_key
    own = {f"HEADWATER_{name}": value for name, value in settings.items()}
    return {**(os.environ if inherited is None else inherited), **own}


class ChildProcesses:
    """Processes by name, each with its output in ``DIRECTORY/NAME.log``; without a directory they
    write where this process does.

    They end with the block. If this process dies first, whatever the cause, they are killed and the
    directory ``scratch`` is deleted.
    """

    def __init__(self, directory: Path | None, scratch: Path | None = None) -> None:
        self._directory = directory
        self._scratch = scratch
        self._watchdog: Watchdog | None = None
        self._children: list[Child] = []

    def __enter__(self) -> Self:
        self._watchdog = Watchdog(self._scratch)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def __getitem__(self, name: str) -> Child:
        """The process of that name; the newest, if several had it."""
        return next(child for child in reversed(self._children) if child.name == name)

    def __iter__(self) -> Iterator[Child]:
        return iter(tuple(self._children))

    def spawn(
        self,
        name: str,
        command: Sequence[str],
        environment: Mapping[str, str],
        *,
        pass_fds: Sequence[int] = (),
    ) -> Child:
        """Start a process; a name that was used before appends to the same log."""
        assert self._watchdog is not None, "used outside of its block"
        child = spawn(
            command,
            self._directory / f"{name}.log" if self._directory else None,
            environment=environment,
            group=self._watchdog.group,
            name=name,
            pass_fds=pass_fds,
        )
        self._children = [c for c in self._children if c.name != name or c.running] + [child]
        return child

    def stop(self, timeout_s: float) -> None:
        """Send SIGTERM to all that run, and wait at most this long for all of them to end."""
        for child in self:
            child.send_signal(signal.SIGCONT)  # a suspended process handles no other signal
            child.send_signal(signal.SIGTERM)
        self.wait(timeout_s)

    def wait(self, timeout_s: float) -> None:
        """Wait at most this long for all of them to end."""
        PolledTimeout(timeout_s).wait_for(lambda: not any(c.running for c in self), _END_POLL_S)

    def close(self) -> None:
        """Kill what still runs. Crashes that were not shown are logged, since their logs may go."""
        for child in self:
            if child.has_crashed and not child.has_shown_crash and (trace := child.tail(1)):
                log.error("%s crashed:\n%s", child.name, trace)
        if self._watchdog is not None:
            self._watchdog.end()
            self._watchdog = None
        for child in self:
            child.wait()

    def tails(self, lines: int = 8) -> str:
        """The last lines of every log."""
        newest = {child.name: child for child in self}
        return "\n".join(f"--- {name}\n{child.tail(lines)}" for name, child in newest.items())


@dataclass(frozen=True, slots=True, kw_only=True)
class LivenessTimeouts:
    """Seconds. ``first_s``: how long a process may take until its first sign of life, and
    ``silence_s`` until each further one; by default it need not give any. ``orderly_s``: how long
    it may take to end. ``again_s``: before it is started again, doubled each time up to
    ``longest_s``; after one that ran for ``steady_s``, that begins anew. A suspension of the
    supervisor uses none of the first three up.
    """

    first_s: float = math.inf
    silence_s: float = math.inf
    orderly_s: float = 10.0
    again_s: float = 0.5
    longest_s: float = 30.0
    steady_s: float = 60.0


class Worker:
    """One process, or the wait for its next start. ``was_alive``: whether any of its processes has
    given a sign of life; ``is_responding``: whether the present one has.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        environment: Mapping[str, str],
        children: ChildProcesses,
        patience: LivenessTimeouts,
        pass_fds: Sequence[int] = (),
    ) -> None:
        self.name = name
        self.patience = patience
        self.process: Child | None = None
        self.was_alive = self.is_responding = False
        self.in_outage: Callable[[], bool] = lambda: False
        """Whether something that the process needs is down, so that its end is no crash."""
        self._ended_by_outage = False
        self._command = command
        self._pass_fds = pass_fds
        self._environment = dict(environment)
        self._children = children
        self._waits = 0
        self._pipe, self._hangs = -1, False
        self._ends = 0
        self._started_s = self._again_s = 0.0
        self._start()

    @property
    def is_working(self) -> bool:
        """Whether the process runs, or an outage has ended it. After two crashes in a row, only
        once it has run steadily.
        """
        steady = time.monotonic() - self._started_s >= self.patience.steady_s
        return self._ended_by_outage or (self.process is not None and (steady or self._ends < 2))

    def tend(self) -> int | None:
        """Start the process if that is due, and kill it if it hangs. Its exit status, negative for
        a signal, if it has ended since the last call.
        """
        now_s = time.monotonic()
        if self.process is None:
            if now_s >= self._again_s:
                try:
                    self._start()
                except OSError:  # too many processes, or too little memory
                    self._wait(now_s)
            return None
        if (status := self.process.exit_status) is not None:
            self._ended(status, now_s)
        elif self._is_alive():
            self.was_alive, self._silence = True, PolledTimeout(self.patience.silence_s)
            self.is_responding = True
        elif self._silence.has_expired():
            self._hangs = True
            self.process.send_signal(signal.SIGKILL)
        return status

    def tell(self, number: int) -> None:
        """Send the process a signal, if there is one."""
        if self.process is not None:
            self.process.send_signal(number)

    def next_start(self, status: int) -> str:
        """How the process ended, and when it is started again, in words."""
        how = f"killed by {signal_name(status)}" if status < 0 else f"ended with status {status}"
        if self._hangs:
            how = "gave no sign of life and was killed"
        return f"{self.name}: {how}; starts again in {self._again_s - time.monotonic():.1f} s"

    def close(self) -> None:
        """Wait for the process, which has been told to end."""
        if self.process is not None:
            self.process.wait()
            self.process = None
            os.close(self._pipe)

    def _start(self) -> None:
        ours, theirs = os.pipe()
        os.set_blocking(ours, False)
        os.set_blocking(theirs, False)
        try:
            environment = {**self._environment, _ALIVE_FD: str(theirs)}
            self.process = self._children.spawn(
                self.name, self._command, environment, pass_fds=[theirs, *self._pass_fds]
            )
        except BaseException:
            os.close(ours)
            raise
        finally:
            os.close(theirs)
        self._pipe, self._hangs = ours, False
        self._started_s = time.monotonic()
        self._silence = PolledTimeout(self.patience.first_s)

    def _is_alive(self) -> bool:
        with contextlib.suppress(BlockingIOError):
            return bool(os.read(self._pipe, 4096))
        return False

    def _ended(self, status: int, now_s: float) -> None:
        self.was_alive = self.was_alive or self._is_alive()
        self.is_responding = False
        by_outage = self.is_working and self.in_outage()
        self.process = None
        os.close(self._pipe)
        if now_s - self._started_s >= self.patience.steady_s or by_outage != self._ended_by_outage:
            self._waits = self._ends = 0
        self._ended_by_outage = by_outage
        if not by_outage:
            self._ends += 1
        self._wait(now_s)
        self._environment[_KILLED_BY] = signal_name(status) if status < 0 else ""

    def _wait(self, now_s: float) -> None:
        """Wait before the next start, longer each time."""
        self._waits += 1
        self._again_s = now_s + back_off(
            self._waits, self.patience.again_s, self.patience.longest_s
        )


class Supervisor:
    """Keeps workers running for the length of a block; whatever this process dies of, they die with
    it, and the directory ``scratch`` goes. ``report`` gets a line of text for each that is started
    again.
    """

    def __init__(self, report: Callable[[str], None], scratch: Path | None = None) -> None:
        self._report = report
        self._workers: list[Worker] = []
        self._children = ChildProcesses(None, scratch)

    def __enter__(self) -> Self:
        self._children.__enter__()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for worker in self._workers:
            worker.tell(signal.SIGTERM)
        ending = [
            (w.process, PolledTimeout(w.patience.orderly_s)) for w in self._workers if w.process
        ]
        while ending := [
            (p, limit) for p, limit in ending if p.running and not limit.has_expired()
        ]:
            time.sleep(_END_POLL_S)
        self._children.close()
        for worker in self._workers:
            worker.close()

    @property
    def pids(self) -> list[int]:
        """The processes that run."""
        return [w.process.pid for w in self._workers if w.process is not None]

    def add(
        self,
        name: str,
        command: Sequence[str],
        environment: Mapping[str, str],
        patience: LivenessTimeouts | None = None,
        pass_fds: Sequence[int] = (),
    ) -> Worker:
        """Start a process and keep it running. Each start inherits ``pass_fds``."""
        worker = Worker(
            name, command, environment, self._children, patience or LivenessTimeouts(), pass_fds
        )
        self._workers.append(worker)
        return worker

    def tend(self) -> None:
        """Look after the processes once; to be called a few times a second."""
        for worker in self._workers:
            if (status := worker.tend()) is not None:
                _report(self._report, worker.next_start(status))

    def run(self, stop: threading.Event) -> None:
        """Look after the processes until ``stop`` is set."""
        while not stop.wait(_TEND_S):
            self.tend()


def _report(report: Callable[[str], None], text: str) -> None:
    """Report if possible: a full disk must not keep workers from being restarted."""
    with contextlib.suppress(OSError):
        report(text)


def run_supervised(
    name: str,
    command: Sequence[str],
    environment: Mapping[str, str],
    patience: LivenessTimeouts,
    report: Callable[[str], None],
) -> int:
    """Run a command in a process of its own until that ends by itself with 0, or after a signal to
    this process, which is passed on; its exit code. Any other end is followed by a new process, but
    for that of a first one that never gave a sign of life.
    """
    told: list[int] = []
    with handling(STOPS, lambda number, _: told.append(number)), Supervisor(report) as supervisor:
        worker = supervisor.add(name, command, environment, patience)
        passed_on, ending = 0, None
        while True:
            status = worker.tend()
            if status is not None:
                if status == 0 or told or not worker.was_alive:
                    return status if status >= 0 else 128 - status
                _report(report, worker.next_start(status))
            if told and worker.process is None:
                return 0
            for number in told[passed_on:]:
                worker.tell(number)
                passed_on += 1
                ending = ending or PolledTimeout(patience.orderly_s)
            if ending is not None and ending.has_expired():
                worker.tell(signal.SIGKILL)
            time.sleep(_LOOK_S)


def connect_to_supervisor() -> Callable[[], None] | None:
    """What tells the supervisor of this process that all is well; None where there is none. To be
    called once: processes that this one starts are not supervised.
    """
    descriptor = os.environ.pop(_ALIVE_FD, "")
    if not descriptor:
        return None
    os.set_inheritable(int(descriptor), False)

    def tell() -> None:
        with contextlib.suppress(BlockingIOError, BrokenPipeError):
            os.write(int(descriptor), b".")

    return tell


def predecessor_killed_by() -> str:
    """The signal that ended the process that this one follows, such as "SIGSEGV"; else empty."""
    return os.environ.get(_KILLED_BY, "")


def signal_name(status: int) -> str:
    """The signal of a negative exit status."""
    try:
        return signal.Signals(-status).name
    except ValueError:
        return f"signal {-status}"


def headwater_command(*arguments: str) -> list[str]:
    """The command line of this very installation's ``headwater``. With ``-P``, the modules of the
    current folder cannot replace Python's. It is left out if Headwater itself is installed there.
    """
    is_here = Path(__file__).resolve().parents[2] == Path.cwd()
    options = [] if is_here else ["-P"]
    return [sys.executable, *options, "-m", "headwater", *arguments]
