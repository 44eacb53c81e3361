"""A relay in front of one broker, which delays and counts Kafka's requests."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Self

from headwater.local.ports import choose_nodes

Exchange = Callable[[bytes], Awaitable[bytes]]
"""Sends a request to the broker, and returns its answer. Neither has its length in front."""

_KINDS = {
    0: "Produce",
    1: "Fetch",
    2: "ListOffsets",
    3: "Metadata",
    8: "OffsetCommit",
    9: "OffsetFetch",
    10: "FindCoordinator",
    11: "JoinGroup",
    12: "Heartbeat",
    13: "LeaveGroup",
    14: "SyncGroup",
    18: "ApiVersions",
    19: "CreateTopics",
    21: "DeleteRecords",
    22: "InitProducerId",
    23: "OffsetForLeaderEpoch",
    24: "AddPartitionsToTxn",
    26: "EndTxn",
    27: "WriteTxnMarkers",
    32: "DescribeConfigs",
    68: "ConsumerGroupHeartbeat",
    71: "GetTelemetrySubscriptions",
}


def kind_of(request: bytes) -> str:
    """The name of a request's API, such as ``Metadata``."""
    key = int.from_bytes(request[:2])
    return _KINDS.get(key, f"api-{key}")


def client_of(request: bytes) -> str:
    """A request's client id, which for Headwater is ``headwater-NODE_ID``."""
    return request[10 : 10 + max(0, int.from_bytes(request[8:10], signed=True))].decode()


@dataclass(frozen=True, slots=True)
class Traffic:
    """``requests`` by client id and kind, and new ``connections`` by client id."""

    requests: Counter[tuple[str, str]] = field(default_factory=Counter)
    connections: Counter[str] = field(default_factory=Counter)

    def by_kind(self) -> Counter[str]:
        """The requests of all clients."""
        return Counter(kind for _, kind in self.requests.elements())

    def by_client(self) -> Counter[str]:
        """The requests of all kinds."""
        return Counter(client for client, _ in self.requests.elements())


class Relay:
    """Serves each connection's requests in turn, as Kafka does. Every request must have an answer,
    so producers cannot use ``acks=0``.

    Start the broker with ``LocalKafka(port=relay.broker, advertised=[relay.address])``.
    """

    def __init__(self, broker: int | None = None) -> None:
        self.broker = broker or choose_nodes(1)[0].port
        listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{listener.getsockname()[1]}"
        self._far_s = self._busy_s = 0.0
        self._traffic, self._lock = Traffic(), threading.Lock()
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop, self._closed = asyncio.new_event_loop(), asyncio.Event()
        self._thread = threading.Thread(target=self._run, args=(listener,), daemon=True)
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop listening, and close all connections."""
        self._loop.call_soon_threadsafe(self._closed.set)
        self._thread.join()

    def route(self) -> tuple[str, int]:
        """``address`` and ``broker``, for a caller in another process."""
        return self.address, self.broker

    def delay(self, *, far_s: float = 0.0, busy_s: float = 0.0) -> None:
        """Replace both delays. ``far_s`` is the network's round trip, which the requests of a
        connection spend side by side; ``busy_s`` is the broker's time for each, one after another.
        """
        self._far_s, self._busy_s = far_s, busy_s

    def take_traffic(self) -> Traffic:
        """What has arrived since the last call."""
        with self._lock:
            taken, self._traffic = self._traffic, Traffic()
        return taken

    async def answer(self, request: bytes, exchange: Exchange) -> bytes:
        """The answer to a request whose turn has come. A subclass may alter either, or raise
        :class:`ConnectionError` to disconnect the client.
        """
        return await exchange(request)

    def _run(self, listener: socket.socket) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._listen(listener))

    async def _listen(self, listener: socket.socket) -> None:
        with closing(await asyncio.start_server(self._accept, sock=listener)):
            await self._closed.wait()

    def _accept(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._receive(requests, client))
        self._tasks.add(task)  # the loop's own reference is weak
        task.add_done_callback(self._tasks.discard)

    async def _receive(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
        serving = asyncio.create_task(self._serve(queue, client))
        try:
            with suppress(OSError, EOFError):
                client.get_extra_info("socket").setsockopt(
                    socket.IPPROTO_TCP, socket.TCP_NODELAY, 1
                )
                is_first = True
                while request := await _read_frame(requests):
                    self._count(request, is_first)
                    queue.put_nowait((time.monotonic() + self._far_s, request))
                    is_first = False
        finally:
            serving.cancel()
            client.close()

    def _count(self, request: bytes, is_first: bool) -> None:
        with self._lock:
            self._traffic.requests[client_of(request), kind_of(request)] += 1
            if is_first:
                self._traffic.connections[client_of(request)] += 1

    async def _serve(
        self, queue: asyncio.Queue[tuple[float, bytes]], client: asyncio.StreamWriter
    ) -> None:
        with suppress(OSError, EOFError), closing(client):
            answers, broker = await asyncio.open_connection("127.0.0.1", self.broker)

            async def exchange(request: bytes) -> bytes:
                broker.write(framed(request))
                return await _read_frame(answers)

            with closing(broker):
                while True:
                    due_s, request = await queue.get()
                    await asyncio.sleep(max(0, due_s - time.monotonic()) + self._busy_s)
                    client.write(framed(await self.answer(request, exchange)))


def framed(message: bytes) -> bytes:
    """A request or an answer as it is on the wire."""
    return len(message).to_bytes(4) + message


async def _read_frame(reader: asyncio.StreamReader) -> bytes:
    return await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
