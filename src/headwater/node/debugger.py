"""Lets a person stop a step in ``pdb``, or in a debugger that is built on it.

From a breakpoint until ``continue``, the watchdog stops all deadlines, and heartbeats report the
agents as waiting. Other threads wait at their breakpoints, since there is one keyboard.
"""

from __future__ import annotations

import inspect
import logging
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from headwater.concurrency.locks import SafeCondition, SafeLock

log = logging.getLogger("headwater.node")

_CHECK_S = 0.2


class _Prompt:
    """The debugger's prompt, which belongs to one thread at a time."""

    def __init__(self) -> None:
        self._changed = SafeCondition()
        self.threads: list[threading.Thread] = []
        """The first one that is alive has the prompt."""

    @property
    def owner(self) -> threading.Thread | None:
        return next((each for each in self.threads if each.is_alive()), None)

    def take(self) -> None:
        with self._changed:
            if (me := threading.current_thread()) not in self.threads:
                self.threads = [*self.threads, me]
            while self.owner is not me:
                self._changed.wait(_CHECK_S)

    def release(self) -> None:
        with self._changed:
            self.threads = [t for t in self.threads if t is not threading.current_thread()]
            self._changed.notify_all()


_prompt = _Prompt()


def is_debugging() -> bool:
    """Whether a thread of this process is stopped in the debugger, or is stepped through."""
    return bool(_prompt.threads) and _prompt.owner is not None


_installing = SafeLock()
_former_debuggers: list[type] = []
"""For each open block, the class that ``pdb`` had before the first of them."""


@contextmanager
def allowing_breakpoints() -> Iterator[None]:
    """Within the block, the nodes of this process wait for the debugger. Blocks may overlap."""
    import pdb

    with _installing:
        _former_debuggers.append(_former_debuggers[0] if _former_debuggers else pdb.Pdb)
        if len(_former_debuggers) == 1:
            vars(pdb)["Pdb"] = _step_debugger()
    try:
        yield
    finally:
        with _installing:
            former = _former_debuggers.pop()
            if not _former_debuggers:
                vars(pdb)["Pdb"] = former


def _step_debugger() -> type:
    """A subclass of the present ``pdb.Pdb``, which a notebook may have replaced."""
    import pdb

    class StepDebugger(pdb.Pdb):
        _last_pdb_instance = None  # else pdb would reuse an ordinary debugger

        def set_trace(self, frame: FrameType | None = None, **options: Any) -> None:
            if _prompt.owner is not threading.current_thread():
                _prompt.take()
                # A debugger that was left by an exception takes every breakpoint for a nested one.
                self.enterframe = None
            super().set_trace(frame or inspect.stack(0)[1].frame, **options)

        def interaction(self, frame: FrameType | None, traceback: Any) -> None:
            # `next` has left the step. Further on, the node holds locks that its watchdog needs.
            if frame is not None and _is_in_node(frame):
                self.set_continue()
                return
            _prompt.take()
            if threading.current_thread() is not threading.main_thread():
                self.mode = None  # "inline" warns that `q` kills the process; it fails the step
            try:
                super().interaction(frame, traceback)
            except BaseException:
                _prompt.release()
                raise
            if frame is None:  # a post-mortem
                _prompt.release()

        def set_continue(self) -> None:
            super().set_continue()
            _prompt.release()

        def set_quit(self) -> None:
            super().set_quit()
            _prompt.release()

    return StepDebugger


def skip_breakpoints() -> None:
    """For a process without input, unless PYTHONBREAKPOINT has chosen another debugger."""

    def skip(*_: object, **__: object) -> None:
        caller = inspect.stack(0)[1]
        log.warning(
            "%s, line %d: breakpoint() is skipped, because a supervised node has no input; use "
            "`headwater up APP`, or pass --no-supervise",
            caller.filename, caller.lineno,
        )  # fmt: skip

    if not os.environ.get("PYTHONBREAKPOINT"):
        sys.breakpointhook = skip


def _is_in_node(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("headwater.node.")
