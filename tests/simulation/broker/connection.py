"""A client's connection to a broker, which serves its requests in turn."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from tests.simulation import kernel

if TYPE_CHECKING:
    from tests.simulation.broker.cluster import Broker

METADATA, OFFSETS = "Metadata", "ListOffsets"
PRODUCE, FETCH, VERSIONS, OTHER = "Produce", "Fetch", "ApiVersions", "other"
_HELD = (PRODUCE, FETCH)
"""A broker answers these when replicas have the records, or when there is something to read."""


@dataclass(slots=True, eq=False)
class Request:
    """A request that has a timeout. ``lost`` is called if its connection ends before the answer."""

    kind: str
    subject: object = None
    lost: Callable[[], object] | None = None
    is_abandoned: bool = False
    """Whether its caller has stopped waiting. It stays on the connection."""


class RequestQueue:
    """The broker's end of a connection. It reads a request once it has answered the one before."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self.waiting: deque[tuple[str, Callable[..., object], tuple[Any, ...]]] = deque()
        self._is_busy = self._is_held = self._is_closed = False

    def receive(self, kind: str, handle: Callable[..., object], args: tuple[Any, ...]) -> None:
        self.waiting.append((kind, handle, args))
        if not self._is_busy:
            self._serve_next()

    def _serve_next(self) -> None:
        self._is_busy = bool(self.waiting)
        if self._is_busy:
            self._broker.serve(self._handle, *self.waiting.popleft())

    def _handle(self, kind: str, handle: Callable[..., object], args: tuple[Any, ...]) -> None:
        self._is_held = True
        handle(*args)
        if kind not in _HELD or self._is_closed:
            self.answered()

    def answered(self) -> None:
        """The turn of the present request has ended."""
        if self._is_held:
            self._is_held = False
            kernel.sim.after(0.0, self._serve_next)

    def close(self) -> None:
        """The client is gone. What it has sent is still served."""
        self._is_closed = True
        self.answered()


class Connection:
    """To one broker. Requests arrive in the order in which they were sent, and so do responses."""

    __slots__ = ("answered_at", "established", "number", "queue", "sent_at", "unanswered")

    def __init__(self) -> None:
        self.sent_at = self.answered_at = 0.0
        self.established: bool | None = None
        """None until the first request, True from the first response on."""
        self.number = 0
        """Counts connections: a response belongs to the one that its request came by."""
        self.queue: RequestQueue | None = None
        """None where brokers have no limit to their capacity."""
        self.unanswered: dict[Request, None] = {}

    def end(self) -> list[Request]:
        """Returns the requests that get no answer now."""
        if self.queue is not None:
            self.queue.close()
        lost, self.unanswered = list(self.unanswered), {}
        self.number += 1
        self.established = self.queue = None
        return lost
