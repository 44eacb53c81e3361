"""The demo's processes: workers that report their steps, and compactors."""

from __future__ import annotations

import contextlib
import queue
import signal
import sys
import threading
import time
from pathlib import Path
from types import TracebackType
from typing import Self

from headwater.config import Config
from headwater.demo import record
from headwater.demo.record import Seen, WorkerEvent
from headwater.local.process import Child
from headwater.process.supervise import ChildProcesses, child_environment

_STOP_TIMEOUT_S = 5.0


class Stage:
    """Starts workers and compactors; what workers report is in ``events``."""

    def __init__(self, config: Config, folder: Path, plan_path: Path) -> None:
        self._config = config
        self._plan_path = plan_path
        self._processes = ChildProcesses(folder, scratch=folder)
        self._workers: dict[int, Child] = {}
        self._compactors: list[Child] = []
        self.events: queue.SimpleQueue[Seen] = queue.SimpleQueue()

    def __enter__(self) -> Self:
        self._processes.__enter__()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if kind is None:
            for worker in self._workers.values():
                _close_stdin(worker)  # it ends after its current step
            for compactor in self._compactors:
                compactor.send_signal(signal.SIGTERM)
            self._processes.wait(_STOP_TIMEOUT_S)
        self._processes.close()

    def start_worker(self, number: int) -> int:
        """Start worker ``number``; returns its process id."""
        command = ("headwater.demo.worker", str(self._plan_path))
        worker = self._workers[number] = self._start(f"worker-{number}", *command, pipes=True)
        threading.Thread(target=self._follow, args=(number, worker), daemon=True).start()
        return worker.pid

    def start_compactor(self) -> int:
        """Start another compactor; returns its process id."""
        number = len(self._compactors) + 1
        self._compactors.append(self._start(f"compactor-{number}", "headwater", "compact"))
        return self._compactors[-1].pid

    def assign(self, number: int, agent_id: str) -> None:
        """Have worker ``number`` run an agent; if it has died, ``events`` will say so."""
        pipe = self._workers[number].popen.stdin
        assert pipe is not None
        with contextlib.suppress(BrokenPipeError):
            pipe.write(f"{agent_id}\n".encode())
            pipe.flush()

    def kill_worker(self, number: int) -> float:
        """Kill a worker with SIGKILL; returns the time.monotonic() right before it."""
        return self._workers[number].kill()

    def kill_compactor(self) -> float:
        """Kill the newest compactor with SIGKILL; returns the time.monotonic() right before it."""
        return self._compactors[-1].kill()

    @property
    def compactor_ended(self) -> bool:
        """Whether the newest compactor has ended."""
        return not self._compactors[-1].running

    def log_tail(self, name: str, lines: int = 8) -> str:
        """The last lines that a process, such as "worker-1", has written on its standard error."""
        return self._processes[name].tail(lines)

    def _start(self, name: str, *module: str, pipes: bool = False) -> Child:
        # -P: modules of the current folder do not shadow installed ones.
        command = [sys.executable, "-P", "-m", *module]
        environment = child_environment(self._config, name)
        return self._processes.spawn(name, command, environment, pipes=pipes)

    def _follow(self, number: int, worker: Child) -> None:
        assert worker.popen.stdout is not None
        for line in worker.popen.stdout:
            if line.endswith(b"\n"):
                self._add_event(number, record.read(line))
        self._add_event(number, WorkerEvent(kind="gone", text=str(worker.wait())))

    def _add_event(self, number: int, event: WorkerEvent) -> None:
        self.events.put(Seen(worker=number, at_s=time.monotonic(), event=event))


def _close_stdin(process: Child) -> None:
    if process.popen.stdin is not None:
        with contextlib.suppress(BrokenPipeError):
            process.popen.stdin.close()
