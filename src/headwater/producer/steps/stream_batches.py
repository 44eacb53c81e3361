"""Gathers the tokens of a stream, so that they need few changes."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Hashable
from contextvars import Context
from functools import partial

from headwater.concurrency.locks import SafeLock
from headwater.config.levels import WEAK
from headwater.errors import HeadwaterError
from headwater.producer.sessions.change import Change
from headwater.state.drafts.draft import StateView

INTERVAL_S = 0.2


class StreamBatches[K: Hashable]:
    """Batches the pieces of streamed text. Thread-safe.

    The first piece of each draft is sent at once. After that, pieces are sent together, once every
    `INTERVAL_S`. ``change`` opens an internal change, and ``put`` appends text to a draft in the
    state.
    """

    def __init__(
        self, change: Callable[..., Change], put: Callable[[StateView, K, str], None]
    ) -> None:
        self._change = partial(change, level=WEAK)
        self._put = put
        self._lock = SafeLock()
        self._pieces: dict[K, list[str]] = {}
        """The pieces that are not sent yet, by draft."""
        self._begun: set[K] = set()
        """The drafts that have had their first piece."""
        self._due_s = 0.0
        """When the next batch is due."""
        self._timer: threading.Timer | asyncio.Task[None] | None = None
        """Sends the batch if no further piece comes."""
        self._error: BaseException | None = None
        """The failure of a timer's send. Every later :meth:`write` raises it."""

    @property
    def has_pieces(self) -> bool:
        """Whether :meth:`write` has anything to do."""
        return bool(self._pieces or self._error)

    def add(self, draft: K, text: str) -> None:
        """Append a piece, on a thread that may block."""
        if self._gather(draft, text, self._start_thread):
            self._send()

    async def add_async(self, draft: K, text: str) -> None:
        """:meth:`add` on an event loop."""
        if self._gather(draft, text, self._start_task):
            await self.send_async()

    def _gather(self, draft: K, text: str, start_timer: Callable[[float], None]) -> bool:
        """Add a piece. Returns whether the caller has to send the batch; if not, a timer does."""
        with self._lock:
            self._pieces.setdefault(draft, []).append(text)
            left_s = self._due_s - time.monotonic()
            if left_s <= 0 or draft not in self._begun:
                self._begun.add(draft)
                return True
            if self._timer is None:
                start_timer(left_s)
            return False

    def _start_thread(self, delay_s: float) -> None:
        def send() -> None:
            try:
                self._send()
            except BaseException as error:  # noqa: BLE001 - `write` raises it, even a Harness crash
                self._error = error

        self._timer = threading.Timer(delay_s, send)
        self._timer.start()

    def _start_task(self, delay_s: float) -> None:
        async def send() -> None:
            await asyncio.sleep(delay_s)
            self._timer = None  # or `_take_pieces` would cancel this task while it sends
            try:
                await self.send_async()
            except HeadwaterError as error:
                self._error = error

        self._timer = asyncio.create_task(send(), context=Context())

    def _send(self) -> None:
        with self._change() as state:
            self.write(state)

    async def send_async(self) -> None:
        """Send the pieces that are waiting."""
        if self.has_pieces:
            async with self._change() as state:
                self.write(state)

    def write(self, state: StateView) -> None:
        """Put the waiting pieces into a change. Raises the error of a timer's failed send."""
        if self._error is not None:
            raise self._error
        for draft, pieces in self._take_pieces().items():
            self._put(state, draft, "".join(pieces))

    def _take_pieces(self) -> dict[K, list[str]]:
        """Remove and return the waiting pieces, cancel their timer, and begin the next interval."""
        with self._lock:
            pieces, self._pieces = self._pieces, {}
            timer, self._timer = self._timer, None
            self._due_s = time.monotonic() + INTERVAL_S
        if isinstance(timer, asyncio.Task):
            timer.get_loop().call_soon_threadsafe(timer.cancel)
        elif timer is not None:
            timer.cancel()
        return pieces
