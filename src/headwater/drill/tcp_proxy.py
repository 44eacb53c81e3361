"""A TCP proxy that simulates a broken link: while blocked, it transfers nothing and reports no
error.
"""

from __future__ import annotations

import contextlib
import socket
import threading

from headwater.concurrency.locks import SafeEvent
from headwater.concurrency.loops import LoopThreads, Restart

_CHUNK = 1 << 16
_CONNECT_S = 1.0
_POLL_S = 0.1


class TcpProxy:
    """Listens on its own port, and forwards connections to ``target`` unless it is blocked."""

    def __init__(self, target: tuple[str, int]) -> None:
        self._target = target
        self._open = SafeEvent()
        self._open.set()
        loops = LoopThreads(prefix="drill-")
        self._ended = loops.stopping
        self._server = socket.create_server((target[0], 0))
        self.address = f"{target[0]}:{self._server.getsockname()[1]}"
        loops.start("proxy", self._accept, Restart())

    def block(self) -> None:
        """Transfer nothing from now on."""
        self._open.clear()

    def unblock(self) -> None:
        """Transfer everything, including what has waited."""
        self._open.set()

    def close(self) -> None:
        """Stop listening."""
        self._ended.set()
        self._open.set()
        # A thread that waits in accept() holds the socket open after close().
        with contextlib.suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()

    def _accept(self, stop: threading.Event) -> None:
        while not stop.is_set():
            try:
                client, _ = self._server.accept()
            except OSError:
                return
            threading.Thread(target=self._carry, args=(client,), daemon=True).start()

    def _carry(self, client: socket.socket) -> None:
        with client:
            self._open.wait()
            try:
                target = socket.create_connection(self._target, _CONNECT_S)
            except OSError:
                return
            with target:
                for each in (client, target):
                    each.settimeout(_POLL_S)
                back = threading.Thread(target=self._pump, args=(target, client), daemon=True)
                back.start()
                self._pump(client, target)
                back.join()

    def _pump(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while not self._ended.is_set():
                try:
                    data = source.recv(_CHUNK)
                except TimeoutError:
                    continue
                self._open.wait()
                if not data:
                    break
                target.sendall(data)
        for each in (source, target):
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
