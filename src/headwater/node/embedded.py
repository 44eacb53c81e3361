"""``headwater.host()``: a node inside the application's process."""

from __future__ import annotations

import atexit
import hashlib
import itertools
import logging
import os
import re
import secrets
import socket
import threading
import traceback
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Unpack

from headwater.client import Client
from headwater.client.aio import AsyncClient
from headwater.client.connection import resolved_config
from headwater.client.green_threads import check_real_threads
from headwater.client.internals import use_migrations
from headwater.client.lifetime import before_executors_stop, close_within, never_free
from headwater.concurrency.locks import SafeLock
from headwater.concurrency.loops import LoopThreads
from headwater.concurrency.staged import Staged
from headwater.concurrency.threads import close_in_thread, in_session_thread
from headwater.config import Config, Settings
from headwater.config.convert import DurationLike, as_address, as_count, as_duration
from headwater.diagnostics.text import install_hint, keep_loggers_enabled
from headwater.errors import ConfigError, LocalKafkaError, describe
from headwater.local.lock import file_lock
from headwater.local_machine.paths import nodes_dir
from headwater.node import SHUTDOWN_S
from headwater.node.debugger import allowing_breakpoints
from headwater.node.hosted import AgentKind, HostedAgent, by_every_name, kinds_of
from headwater.process.logs import withholding_content
from headwater.state.ids import IdLike
from headwater.state.input_limits import as_list
from headwater.state.runtime.lifecycle import KindLike, kind_name

if TYPE_CHECKING:
    from headwater.node.node import Node, NodeSettings

log = logging.getLogger("headwater.node")

_CHECK_S = 0.1
_IMPORTERS: dict[tuple[object, str], str] = {
    ("headwater.loader", "load_module"): "this command",
    ("multiprocessing.spawn", "prepare"): "a worker of a process pool",
}


def host(
    *kinds: type[HostedAgent],
    config: Config | None = None,
    types: Iterable[Any] = (),
    threads: int = 32,
    max_agents: int = 0,
    grace: DurationLike = "5s",
    sleep_after: DurationLike | None = "10m",
    listen: str = "127.0.0.1:0",
    **settings: Unpack[Settings],
) -> EmbeddedNode:
    """Run a node for these classes in this process, during a ``with`` or ``async with`` block. The
    block gets a client, as from :func:`connect`. The client and the steps see the same states: both
    know ``types``, and the ``types`` and ``migrations`` of the classes.

    Async steps run on the node's own event loop, never on yours, and plain steps run on its
    threads. The node sets no signal handlers and never ends the process. At the end of the block,
    steps get ``grace`` to finish, and the agents move to other nodes or wait for the next one.

    ``node_id`` is the beginning of the node's name, so each worker process has its own. The other
    options are those of ``headwater node run``. With ``sleep_after=None``, no agent sleeps.

    Notes:
    - If one of the node's own threads fails, the node logs the error and restarts in the process.
      It replaces its event loop if a step blocks that for too long.
    - Failing steps are logged under ``headwater``, even if your logging configuration disables
      existing loggers. Breakpoints work if the process has a terminal.
    - A step can use an object of your own loop through ``asyncio.run_coroutine_threadsafe``.
    - No step begins during ``grace``, so one that waits for another agent of this node uses all of
      it. An interrupted step runs again later. The block ends even if Kafka does not answer.
    - If no other node exists, the agents are then ``pending``, and no node failure is reported. The
      alert NoNodeForKind fires after ``max_overdue``, which is a minute by default.
    - If the process is killed, the services move its agents. A restart on the same machine also
      gets the former node name and resumes them, if the user's data directory is writable.
    - With Celery's ``--pool threads``, open the node on ``worker_init`` and close it on
      ``worker_shutdown``.
    - With encryption, the block removes the text of uncaught errors and warnings from the process's
      log, because it could quote a state.
    - With gunicorn's ``--preload``, open the node in the hook ``post_worker_init``.
    - With Celery's default pool, open the node on ``worker_process_init`` and close it on
      ``worker_process_shutdown``. Set ``worker_proc_alive_timeout`` to 60, or Celery kills a
      process that needs over 4 s to start.
    - Pools of gevent or eventlet are refused.
    """
    check_real_threads()
    try:
        from headwater.node.node import NodeSettings
    except ModuleNotFoundError as error:
        raise ConfigError(f"a node needs {error.name}: {install_hint('node')}") from error
    given: tuple[object, ...] = kinds or (None,)
    for each in given:
        if not (isinstance(each, type) and issubclass(each, HostedAgent)):
            raise ConfigError(
                "host() takes a @headwater.function, a @headwater.loop or a HostedAgent class, "
                f"not {describe(each)}"
            )
    as_address(listen, "listen")
    options = NodeSettings(
        listen=listen,
        threads=as_count(threads, "threads"),
        max_agents=as_count(max_agents, "max_agents"),
        grace_s=_seconds(grace, "grace"),
        sleep_after_s=None if sleep_after is None else _seconds(sleep_after, "sleep_after"),
        leaves_agents=True,
        types=(*as_list(types, "types"), *(each for kind in kinds for each in kind.types)),
    )
    if options.threads < 1 or options.max_agents < 0:
        raise ConfigError("threads must be at least 1, and max_agents at least 0")
    return EmbeddedNode(resolved_config(config, settings), kinds_of(kinds), options)


def _seconds(duration: DurationLike, name: str) -> float:
    return max(0.0, as_duration(duration, name).total_seconds())


class EmbeddedNode:
    """The result of :func:`host`: ``with`` gives a :class:`Client`, and ``async with`` an
    :class:`AsyncClient`.
    """

    def __init__(
        self, config: Config, kinds: Mapping[str, AgentKind], settings: NodeSettings
    ) -> None:
        self._config, self._kinds, self._settings = config, kinds, settings
        self._blocks: list[_RunningHost] = []

    def open(self) -> Client:
        """Start the node now, without a block, as in a notebook. It runs until you close the
        client, or the process exits. If you redefine one of its classes and host that, the new
        node replaces this one.

        Notes:
        - Celery's worker processes skip Python's exit handlers, so you must close the client there
          yourself.
        """
        return _RunningHost(self._config, self._kinds, self._settings, lambda: None).client

    if not TYPE_CHECKING:  # or type checkers would accept every attribute

        def __getattr__(self, name: str) -> Any:
            raise AttributeError(
                f"the result of host() has no attribute {name!r}; for a client, write "
                "`with headwater.host(...) as hw` or `hw = headwater.host(...).open()`"
            )

    def __enter__(self) -> Client:
        running = _RunningHost(self._config, self._kinds, self._settings, weakref.ref(self))
        self._blocks.append(running)
        return running.client

    def __exit__(self, *_: object) -> None:
        self._blocks.pop().close()

    async def __aenter__(self) -> AsyncClient:
        return AsyncClient(await in_session_thread(self.__enter__, undo=self.__exit__))

    async def __aexit__(self, *_: object) -> None:
        await close_in_thread(self.__exit__)


_hosts: set[_RunningHost] = set()
"""Keeps them running, also if the program has no reference to them."""


class _RunningHost:
    """A node with its client. ``block`` returns the object whose ``__exit__`` will close them. It
    returns None after ``open()``, and after ``host(...).__enter__()``, which drops that object.
    """

    def __init__(
        self,
        config: Config,
        kinds: Mapping[str, AgentKind],
        settings: NodeSettings,
        block: Callable[[], EmbeddedNode | None],
    ) -> None:
        self.topics = config.bootstrap_servers, config.prefix
        self.classes = {name: kind.cls for name, kind in kinds.items()}
        self.block = block
        self._closing = SafeLock()
        keep_loggers_enabled()
        _warn_if_unintended()
        self._close_outdated()
        with ExitStack() as parts, ExitStack() as node:
            parts.enter_context(withholding_content(config))
            parts.enter_context(allowing_breakpoints())
            # A node that outlasts its time limit must keep its name, and log no content.
            node.enter_context(withholding_content(config))
            name, folder = node.enter_context(_reserved_name(config, kinds))
            # Not the node's client: this one outlasts a node that is drained or replaced.
            self.client = _HostClient(config.with_(node_id=f"{name}-client"), settings.types, self)
            parts.callback(Client.close, self.client)
            use_migrations(self.client, {n: k.migrations for n, k in by_every_name(kinds).items()})
            settings = replace(settings, data_dir=folder)
            node.enter_context(_running(config.with_(node_id=name), kinds, settings))
            limit_s = settings.grace_s + SHUTDOWN_S
            parts.callback(close_within, limit_s, node.pop_all().close, f"node {name}")
            self._parts = parts.pop_all()
        _hosts.add(self)
        # The newest hook runs first, so the node drains before its connection is closed.
        atexit.register(self.close)

    def _close_outdated(self) -> None:
        """A notebook's cell that runs again must not leave a node with the former code."""
        for other in list(_hosts):
            names = [n for n, cls in self.classes.items() if other.classes.get(n, cls) is not cls]
            if names and other.topics == self.topics and other.block() is None:
                log.warning(
                    "%s was redefined, so the earlier node for %s stops, and its client is closed",
                    ", ".join(names), ", ".join(other.classes),
                )  # fmt: skip
                other.close()

    def close(self) -> None:
        """Drain the node and close the client, unless that was done, or this is a forked child."""
        if self in _hosts:
            with self._closing:
                try:
                    self._parts.close()
                finally:
                    _hosts.discard(self)
                    atexit.unregister(self.close)


class _HostClient(Client):
    """The client of a host, which may be all that the program has of it."""

    def __init__(self, config: Config, types: Iterable[Any], running: _RunningHost) -> None:
        super().__init__(config, types=types)
        self._running = running

    def _starting(self, agent_id: IdLike, kind: KindLike, *args: Any) -> Staged[bool]:
        if isinstance(kind, type):
            hosted = self._running.classes.get(kind_name(kind), kind)
            if hosted is not kind and repr(hosted) == repr(kind):
                log.warning(
                    "%s was redefined, but the node runs the earlier class; call host() again",
                    kind.__name__,
                )
        return super()._starting(agent_id, kind, *args)

    def close(self) -> None:
        """Disconnect. Unless a block runs the node, drain it first."""
        if self._running.block() is None:
            self._running.close()
        super().close()


def _leave_to_parent() -> None:
    never_free(_hosts)
    _hosts.clear()


def _close_those_without_block() -> None:
    for each in list(_hosts):
        if each.block() is None:
            each.close()


def _warn_if_unintended() -> None:
    """Processes that import a module only for its definitions also run its top level."""
    for frame, _ in traceback.walk_stack(None):
        if importer := _IMPORTERS.get((frame.f_globals.get("__name__"), frame.f_code.co_name)):
            log.warning(
                "%s has imported a module that calls host(), and now runs a node for it too; move "
                'that call below `if __name__ == "__main__":`, or into another module',
                importer,
            )


os.register_at_fork(after_in_child=_leave_to_parent)
before_executors_stop(_close_those_without_block)


@contextmanager
def _running(
    config: Config, kinds: Mapping[str, AgentKind], settings: NodeSettings
) -> Iterator[None]:
    """Run a node within the block. There is no supervisor, so a thread replaces a failed node."""
    nodes, loops = [_started(config, kinds, settings)], LoopThreads()

    def run(stop: threading.Event) -> None:
        node = nodes.pop() if nodes else _started(config, kinds, settings)
        while not (node.stopping.is_set() or stop.wait(_CHECK_S)):
            pass
        if node.fault is not None:
            node.let_steps_end(stop)
        _drain(node)
        if node.fault is not None:
            raise node.fault
        if not stop.is_set():
            log.warning("node %s was drained; this process runs no more agents", config.node_id)

    try:
        loops.start("node", run)
        yield
    finally:
        loops.stop(None)
        for node in nodes:  # the block ended before the thread began
            _drain(node)


def _started(config: Config, kinds: Mapping[str, AgentKind], settings: NodeSettings) -> Node:
    from headwater.node.node import Node
    from headwater.process.endpoint import Monitor

    node = Node(config, kinds, settings)
    try:
        node.report_to(Monitor(config, "node"))
        node.start()
    except BaseException:
        node.close()
        raise
    return node


def _drain(node: Node) -> None:
    try:
        node.drain("shutdown requested" if node.fault is None else "a thread failed")
    except Exception:
        log.exception("the node's agents could not be moved; other nodes claim them")


@contextmanager
def _reserved_name(config: Config, kinds: Iterable[str]) -> Iterator[tuple[str, Path | None]]:
    """A name that no other running process has, and the folder for its emergency checkpoints.

    The name stays in a locked file. So the successor of a killed worker gets the same name, and
    resumes its agents without any service.
    """
    machine = socket.gethostname()
    is_default = re.fullmatch(rf"{re.escape(machine)}-\d+", config.node_id)
    base, suffix = machine if is_default else config.node_id, secrets.token_hex(4)
    program = hashlib.sha256(repr((machine, base, config.prefix, sorted(kinds))).encode())
    with ExitStack() as held:
        folder: Path | None
        try:
            folder = _locked_folder(held, f"embedded-{program.hexdigest()[:12]}")
            kept = (folder / "name").read_text(encoding="ascii", errors="replace")
            if re.fullmatch("[0-9a-f]{8}", kept):
                suffix = kept
            else:
                (folder / "name").write_text(suffix, encoding="ascii")
        except (OSError, RuntimeError) as error:  # a read-only container, or no home directory
            log.info("the node keeps neither its name nor emergency checkpoints: %s", error)
            folder = None
        yield f"{base}-{suffix}", folder and folder / "checkpoints"


def _locked_folder(held: ExitStack, program: str) -> Path:
    for number in itertools.count(1):
        (folder := nodes_dir() / f"{program}-{number}").mkdir(parents=True, exist_ok=True)
        with suppress(LocalKafkaError):
            held.enter_context(file_lock(folder / "name", what="this name", timeout_s=0))
            break
    return folder
