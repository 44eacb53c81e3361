"""The node of ``headwater up APP``: its process, and what ``up`` does to start and replace it."""

from __future__ import annotations

import fcntl
import logging
import os
import signal
import sys
import termios
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import cache
from tempfile import TemporaryFile
from typing import TYPE_CHECKING, Any

import click

from headwater.cli.connection import child_command, load_config
from headwater.cli.errors import Exit
from headwater.cli.output import say
from headwater.cli.run.app_settings import keeping_settings
from headwater.cli.run.node_process import SILENCE_S
from headwater.cli.run.web import serving_on_loopback
from headwater.concurrency.locks import SafeEvent
from headwater.diagnostics.text import FUNCTION_LOG, LogFormatter, keep_loggers_enabled, printable
from headwater.errors import ConfigError
from headwater.process.signals import STOPS, exit_now, handling

if TYPE_CHECKING:
    from headwater.node.hosted import AgentKind
    from headwater.node.node import Node

log = logging.getLogger("headwater.up")

PATIENT = {"HEADWATER_MAX_OVERDUE": "30d", "HEADWATER_MAX_QUEUE_STALL": "30d"}
"""Agents may wait for a developer without an alert."""

_SAVED = 75
"""The exit code of a node that has ended for new code."""
_POLL_S = 0.05


class AppProcess:
    """Keeps a node running. Each version of the code has its own process group, so that the
    subprocesses of its steps end with it.
    """

    def __init__(self, specs: Sequence[str], environ: Mapping[str, str], reload: bool) -> None:
        self._words = ["--reload", "--", *specs] if reload else ["--", *specs]
        self._environ = {"PYTHONUNBUFFERED": "1", **environ}
        self._running = ExitStack()
        self._web_port = TemporaryFile()  # noqa: SIM115 - outlasts each process
        self._start()

    def _start(self, *flags: str) -> None:
        from headwater.process.supervise import LivenessTimeouts, Supervisor

        keyboard = self._running.enter_context(_lent_input())
        port = self._web_port.fileno()
        files = f"--input-fd={keyboard}", f"--port-fd={port}"
        command = child_command("node", "develop", *files, *flags, *self._words)
        self._worker = self._running.enter_context(Supervisor(say)).add(
            "node", command, self._environ, LivenessTimeouts(silence_s=SILENCE_S), [keyboard, port]
        )

    def tend(self) -> None:
        """Start the next process, if the node has ended. Exits if its code can never run."""
        status = self._worker.tend()
        if status == _SAVED:
            self._running.close()
            self._start("--wake")
        elif status == Exit.USAGE and "--reload" not in self._words:
            raise SystemExit(status)
        elif status is not None:
            say(self._worker.next_start(status))

    def stop_soon(self) -> None:
        """Have the node stop, without waiting for it."""
        self._worker.tell(signal.SIGTERM)

    def close(self) -> None:
        """Stop the node."""
        self._running.close()
        self._web_port.close()


@contextmanager
def _lent_input() -> Iterator[int]:
    """A copy of the standard input. A debugger that ends at its prompt leaves the echo off."""
    keyboard = os.dup(0)
    modes = _terminal_modes(keyboard)
    try:
        yield keyboard
    finally:
        if modes and _terminal_modes(keyboard) not in (modes, None):
            termios.tcsetattr(keyboard, termios.TCSANOW, modes)
        os.close(keyboard)


def _terminal_modes(descriptor: int) -> list[Any] | None:
    """None, unless this process is in the foreground of that terminal."""
    with suppress(OSError, termios.error):
        if os.tcgetpgrp(descriptor) == os.getpgrp():
            return termios.tcgetattr(descriptor)
    return None


def _take_input(keyboard: int) -> None:
    """Outside of the foreground group, a process can read only a terminal that does not control it.
    Ctrl-C still goes to ``up`` alone.
    """
    os.dup2(keyboard, 0)
    os.close(keyboard)
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:  # noqa: PTH123
        fcntl.ioctl(terminal, termios.TIOCNOTTY)


class _TerminalLines(LogFormatter):
    """Short lines. Each traceback is shown once, without the node's own frames."""

    def __init__(self) -> None:
        super().__init__()
        self._shown: set[int] = set()

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        return printable(f"{time.strftime('%H:%M:%S')}  {self._with_agent(record)}")

    def formatException(self, ei: Any) -> str:  # noqa: N802
        from headwater.node.steps.observer import step_frames

        text = super().formatException((ei[0], ei[1], step_frames(ei[2])))
        if hash(text) in self._shown:
            return ""
        self._shown.add(hash(text))
        return text


def _log_to_terminal() -> None:
    """Show Headwater's log. Call it again when the application may have configured logging: that
    removes the handlers and levels below each logger that it names.
    """
    ours, shown = logging.getLogger("headwater"), (sys.stdout, sys.stderr)
    if not any(getattr(each, "stream", None) in shown for each in ours.handlers):
        handler = logging.StreamHandler()
        handler.setFormatter(_TerminalLines())
        ours.addHandler(handler)
    ours.propagate = False
    for each in (log, logging.getLogger("headwater.node.retries"), logging.getLogger(FUNCTION_LOG)):
        if each.level == logging.NOTSET:
            each.setLevel(logging.INFO)
    keep_loggers_enabled()


def _load_app(specs: Sequence[str]) -> dict[str, AgentKind]:
    from headwater.node.hosted import load_kinds

    logging.getLogger().handlers.clear()  # so that the application's basicConfig() applies
    logging.getLogger("watchfiles").setLevel(logging.WARNING)
    with keeping_settings():
        try:
            return load_kinds(specs)
        finally:
            _log_to_terminal()


class _Ending:
    """Why the node's process ends. Until it ``has_node`` it does so at once, even in an import."""

    def __init__(self) -> None:
        self.stop, self.saved = SafeEvent(), SafeEvent()
        self.has_node = False

    def on_signal(self, *_: object) -> None:
        self.stop.set()
        if not self.has_node:
            os._exit(0)

    def on_save(self, path: os.PathLike[str] | None) -> None:
        if path is not None:
            log.info("%s was saved; reloading", os.path.relpath(path))
            self.saved.set()
            if not self.has_node:
                os._exit(_SAVED)


@click.command(hidden=True)
@click.argument("specs", nargs=-1, required=True)
@click.option("--input-fd", type=int, required=True, hidden=True)
@click.option("--port-fd", type=int, required=True, hidden=True)
@click.option("--reload", is_flag=True, hidden=True)
@click.option("--wake", is_flag=True, hidden=True)
def develop(specs: tuple[str, ...], input_fd: int, port_fd: int, reload: bool, wake: bool) -> None:
    """Run the node of `headwater up APP`."""
    from headwater.kafka.topics.settings_cache import checking_once
    from headwater.node.debugger import allowing_breakpoints
    from headwater.node.node import NodeSettings, connect_node
    from headwater.process.file_watch import ImportedFiles
    from headwater.process.logs import withholding_content
    from headwater.process.program import settled
    from headwater.process.supervise import connect_to_supervisor

    alive, ending = connect_to_supervisor(), _Ending()
    _take_input(input_fd)
    _log_to_terminal()
    if reload:
        files = ImportedFiles()
        threading.Thread(
            target=lambda: ending.on_save(files.wait(ending.stop)),
            name="headwater-reload",
            daemon=True,
        ).start()
    settings = NodeSettings(grace_s=0.0, replicas=0, leaves_agents=True)
    with handling(STOPS, ending.on_signal), allowing_breakpoints():
        try:
            kinds, config = _load_app(specs), load_config()
            with checking_once():
                node = connect_node(config, kinds, settings, alive, ending.stop)
        except ConfigError as error:
            if reload:
                files.include_neighbours()
            log.error("%s", error)
            if not reload:
                exit_now(Exit.USAGE)
            log.info("no agent runs until you save a file")
            while True:
                time.sleep(1.0)
        with withholding_content(config), settled():
            http = serving_on_loopback(specs, config, port_fd)
            exit_now(0 if node is None else _run(node, ending, http, wake=wake))


def _run(node: Node, ending: _Ending, http: AbstractContextManager[None], *, wake: bool) -> int:
    from headwater.node import SHUTDOWN_S
    from headwater.node.development import DevelopmentNode
    from headwater.process.program import exit_after

    development = DevelopmentNode(node)
    if wake:
        development.wake_agents()
    ending.has_node = True
    with http:
        log.info("running %s", ", ".join(node.host.kinds))
        node.start()
        while not (ending.saved.wait(_POLL_S) or ending.stop.is_set() or node.stopping.is_set()):
            development.warn_of_missing_kinds()
    development.end_steps(ending.stop, cache(lambda what: log.info("waiting for %s", what)))
    exit_after(SHUTDOWN_S)
    node.drain("a file was saved" if ending.saved.is_set() else "shutdown requested")
    return _SAVED if ending.saved.is_set() else int(not ending.stop.is_set())
