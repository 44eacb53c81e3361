"""asyncio's event loop in virtual time, and connections between simulated processes."""

from __future__ import annotations

import asyncio
import os
import selectors
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

import aiohappyeyeballs

from tests.simulation import kernel
from tests.simulation.broker import cluster as brokers
from tests.simulation.stdlib import monotonic, numbered_hash, true_s

HOST = "127.0.0.1"
Factory = Callable[[], Any]


class _Selector(selectors.SelectSelector):
    """Waits in virtual time for nothing but being woken."""

    def __init__(self) -> None:
        super().__init__()
        self._woken = False
        self._waiting: kernel.Thread | None = None

    def select(self, timeout: float | None = None) -> list[Any]:
        if not self._woken and (timeout is None or timeout > 0):
            self._waiting = kernel.sim.running()
            try:
                kernel.sim.block(None if timeout is None else true_s(timeout))
            finally:
                self._waiting = None
        self._woken = False
        return []

    def wake(self) -> None:
        self._woken = True
        if self._waiting is not None:
            kernel.sim.wake(self._waiting)


class _Task(asyncio.Task[Any]):
    __hash__ = numbered_hash


def _new_task(loop: EventLoop, coro: Coroutine[Any, Any, Any], **more: Any) -> _Task:
    return _Task(coro, loop=loop, **more)


class EventLoop(asyncio.SelectorEventLoop):
    """What asyncio makes in a simulated process."""

    def __init__(self) -> None:
        self._simulated = _Selector()
        super().__init__(self._simulated)
        factory: Any = _new_task
        self.set_task_factory(factory)

    def _make_self_pipe(self) -> None:
        """Other threads wake the selector itself."""

    def _close_self_pipe(self) -> None:
        pass

    def _write_to_self(self) -> None:
        self._simulated.wake()

    def time(self) -> float:
        return monotonic()

    async def create_server(self, factory: Factory, *_: Any, **__: Any) -> Any:  # type: ignore[override]
        """Listen at a port that is free."""
        return Server(self, factory)

    async def create_connection(self, factory: Factory, *_: Any, **more: Any) -> Any:  # type: ignore[override]
        """Complete what :func:`start_connection` began."""
        sock: Server = more["sock"]
        near, far = Connection(self, factory()), Connection(sock.loop, sock.factory())
        near.peer, far.peer = far, near
        far.proc = sock.proc
        near.open()
        sock.loop.call_soon_threadsafe(far.open)
        return near, near.protocol


_NO_SOCKET = os.open(os.devnull, os.O_RDONLY)


class Server:
    """Listens in a simulated process, and is the only one of its sockets."""

    listening: dict[int, Server] = {}  # noqa: RUF012 - ports belong to the machine

    def __init__(self, loop: EventLoop, factory: Factory) -> None:
        self.loop, self.factory = loop, factory
        self.proc = kernel.sim.running().proc
        self.port = 1024 + len(self.listening)
        self.listening[self.port] = self
        self.sockets: list[Server] = [self]

    def getsockname(self) -> tuple[str, int]:
        """As a socket's."""
        return HOST, self.port

    def fileno(self) -> int:
        """A descriptor that a forked child may replace without harm."""
        return _NO_SOCKET

    def close(self) -> None:
        """Refuse connections from now on."""
        self.sockets.clear()

    async def wait_closed(self) -> None:
        """Nothing is left to wait for."""


async def start_connection(addr_infos: Sequence[Any], **_: Any) -> Server:
    """In place of aiohappyeyeballs.start_connection."""
    server = Server.listening.get(addr_infos[0][4][1])
    await _reach(server)
    if server is None or not server.proc.alive or not server.sockets:
        raise ConnectionRefusedError(f"nothing listens at {addr_infos[0][4]}")
    return server


async def _reach(server: Server | None) -> None:
    """Wait as long as the handshake takes."""
    me = kernel.sim.running().proc
    until = kernel.sim.apart_until(me, server.proc if server else me)
    await asyncio.sleep(max(0.0, until - kernel.sim.now) + 2 * brokers.cluster.latency())


class Connection(asyncio.Transport):
    """One end of a connection."""

    peer: Connection

    def __init__(self, loop: EventLoop, protocol: Any) -> None:
        super().__init__({"peername": (HOST, 1), "sockname": (HOST, 2)})
        self.loop, self.protocol = loop, protocol
        self.proc = kernel.sim.running().proc
        self._delay_s = brokers.cluster.latency()
        self._closing = False

    def open(self) -> None:
        """Tell the protocol."""
        self.proc.clients.append(self)
        self.protocol.connection_made(self)

    def write(self, data: Any) -> None:
        """Data arrives in order, later where a process is disconnected."""
        if not self._closing:
            self._send(self.peer.receive, bytes(data))

    def _send(self, call: Callable[..., object], *args: Any) -> None:
        kernel.sim.after(self._delay_s, self._arrive, call, args)

    def _arrive(self, call: Callable[..., object], args: tuple[Any, ...]) -> None:
        until = kernel.sim.apart_until(self.proc, self.peer.proc)
        if until > kernel.sim.now:
            kernel.sim.at(until, self._arrive, call, args)
        elif self.peer.proc.alive and not self.peer.loop.is_closed():
            self.peer.loop.call_soon_threadsafe(call, *args)

    def receive(self, data: bytes) -> None:
        """Data came from the other end."""
        if not self._closing:
            self.protocol.data_received(data)

    def lost(self, error: Exception | None) -> None:
        """The other end was closed, or its process died."""
        if not self._closing:
            self._closing = True
            self.protocol.connection_lost(error)

    def close(self) -> None:
        """Close both ends."""
        if not self._closing:
            self._closing = True
            self._send(self.peer.lost, None)
            self.loop.call_soon(self.protocol.connection_lost, None)

    abort = close

    def die(self) -> None:
        """The process was killed: its kernel resets the connection."""
        self._send(self.peer.lost, ConnectionResetError("the process died"))

    def is_closing(self) -> bool:
        """Whether nothing more is sent."""
        return self._closing

    def get_protocol(self) -> Any:
        """Who receives."""
        return self.protocol

    def set_protocol(self, protocol: Any) -> None:
        """Who receives from now on."""
        self.protocol = protocol

    def pause_reading(self) -> None:
        """Requests are small: nothing is held back."""

    def resume_reading(self) -> None:
        """See pause_reading."""

    def get_write_buffer_size(self) -> int:
        """Everything is under way at once."""
        return 0


def install() -> None:
    """Before the project is imported."""
    policy: Any = asyncio.DefaultEventLoopPolicy
    policy._loop_factory = EventLoop
    connecting: Any = aiohappyeyeballs
    connecting.start_connection = start_connection
