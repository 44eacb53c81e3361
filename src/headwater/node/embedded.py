"""``headwater.host()``: a node inside the application's process."""

from __future__ import annotations

import hashlib
import itertools
import logging
import re
import secrets
import socket
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Unpack

from headwater.client import Client
from headwater.client.aio import AsyncClient
from headwater.client.connection import resolved_config
from headwater.client.green import check_real_threads
from headwater.config import Config, Settings
from headwater.config.convert import DurationLike, as_address, as_count, as_duration
from headwater.errors import ConfigError, LocalKafkaError, describe
from headwater.local.lock import file_lock
from headwater.local.paths import nodes_dir
from headwater.loops import LoopThreads
from headwater.node.debugging import allowing_breakpoints
from headwater.node.hosted import AgentKind, HostedAgent, kinds_of
from headwater.process.logs import withholding_content
from headwater.text import install_hint
from headwater.threads import in_session_thread, retire_threads

if TYPE_CHECKING:
    from headwater.node.node import Node, NodeSettings

log = logging.getLogger("headwater.node")

_CHECK_S = 0.1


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
    block gets a client, as from :func:`connect`, which also knows the ``types`` of the classes.

    Async steps run on the node's own event loop, never on yours, and plain steps run on its
    threads. The node sets no signal handlers and never ends the process. At the end of the block,
    steps get ``grace`` to finish, and the agents move to other nodes or wait for the next one.

    ``node_id`` is the beginning of the node's name, so each worker process has its own. The other
    options are those of ``headwater node run``. With ``sleep_after=None``, no agent sleeps.
    """
    check_real_threads()
    try:
        from headwater.node.node import NodeSettings
    except ModuleNotFoundError as error:
        raise ConfigError(f"a node needs {error.name}: {install_hint('node')}") from error
    given: tuple[object, ...] = kinds or (None,)
    for each in given:
        if not (isinstance(each, type) and issubclass(each, HostedAgent)):
            raise ConfigError(f"host() takes subclasses of HostedAgent, not {describe(each)}")
    as_address(listen, "listen")
    options = NodeSettings(
        listen=listen,
        threads=as_count(threads, "threads"),
        max_agents=as_count(max_agents, "max_agents"),
        grace_s=_seconds(grace, "grace"),
        sleep_after_s=None if sleep_after is None else _seconds(sleep_after, "sleep_after"),
        leaves_agents=True,
    )
    if options.threads < 1 or options.max_agents < 0:
        raise ConfigError("threads must be at least 1, and max_agents at least 0")
    named = [*types, *(each for kind in kinds for each in kind.types)]
    return EmbeddedNode(resolved_config(config, settings), kinds_of(kinds), options, named)


def _seconds(duration: DurationLike, name: str) -> float:
    return max(0.0, as_duration(duration, name).total_seconds())


class EmbeddedNode:
    """The result of :func:`host`: ``with`` gives a :class:`Client`, and ``async with`` an
    :class:`AsyncClient`.
    """

    def __init__(
        self,
        config: Config,
        kinds: Mapping[str, AgentKind],
        settings: NodeSettings,
        types: Iterable[Any],
    ) -> None:
        self._config, self._kinds, self._settings, self._types = config, kinds, settings, types
        self._blocks: list[ExitStack] = []

    def __enter__(self) -> Client:
        with ExitStack() as block:
            block.enter_context(withholding_content(self._config))
            block.enter_context(allowing_breakpoints())
            name, folder = block.enter_context(_reserved_name(self._config, self._kinds))
            # Not the node's client: this one outlasts a node that is drained or replaced.
            client = Client(self._config.with_(node_id=f"{name}-client"), types=self._types)
            block.enter_context(closing(client))
            settings = replace(self._settings, data_dir=folder)
            block.enter_context(_running(self._config.with_(node_id=name), self._kinds, settings))
            self._blocks.append(block.pop_all())
        return client

    def __exit__(self, *_: object) -> None:
        self._blocks.pop().close()

    async def __aenter__(self) -> AsyncClient:
        return AsyncClient(await in_session_thread(self.__enter__, undo=self.__exit__))

    async def __aexit__(self, *_: object) -> None:
        await in_session_thread(self.__exit__)
        retire_threads()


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
        node.close()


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
