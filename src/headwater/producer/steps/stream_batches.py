"""Gathers the tokens of a stream, so that they need few changes."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Hashable
from contextvars import Context
from functools import partial

from headwater.config.levels import WEAK
from headwater.errors import HeadwaterError
from headwater.producer.sessions.change import Change
from headwater.state.drafts.draft import StateView

INTERVAL_S = 0.2


class StreamBatches[K: Hashable]:
    """The first piece of each draft is sent at once, and then what has gathered in `INTERVAL_S`.
    ``change`` opens an internal change, and ``put`` appends text to a draft in the state.
    Thread-safe.
    """

    def __init__(
        self, change: Callable[..., Change], put: Callable[[StateView, K, str], None]
    ) -> None:
        self._change, self._put = partial(change, level=WEAK), put
        self._lock = threading.Lock()
        self._pieces: dict[K, list[str]] = {}
        self._begun: set[K] = set()
        self._due_s = 0.0
        self._timer: threading.Timer | asyncio.Task[None] | None = None
        """Sends the pieces if no further one comes. A task clears this before it sends."""
        self._error: BaseException | None = None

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
        """Returns whether the caller has to send the pieces."""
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
            except BaseException as error:  # noqa: BLE001 - raised again, also a Harness's crash
                self._error = error

        self._timer = threading.Timer(delay_s, send)
        self._timer.start()

    def _start_task(self, delay_s: float) -> None:
        async def send() -> None:
            await asyncio.sleep(delay_s)
            self._timer = None
            try:
                await self.send_async()
            except HeadwaterError as error:
                self._error = error

        self._timer = asyncio.create_task(send(), context=Context())

    def _send(self) -> None:
        with self._change() as state:
            self.write(state)

    async def send_async(self) -> None:
        """Send what has gathered."""
        if self.has_pieces:
            async with self._change() as state:
                self.write(state)

    def write(self, state: StateView) -> None:
        """Put what has gathered into a change. Raises the error that a timer has met."""
        if self._error is not None:
            raise self._error
        for draft, pieces in self._take().items():
            self._put(state, draft, "".join(pieces))

    def _take(self) -> dict[K, list[str]]:
        """Remove what has gathered, and end its timer."""
        with self._lock:
            pieces, timer, self._pieces, self._timer = self._pieces, self._timer, {}, None
            self._due_s = time.monotonic() + INTERVAL_S
        if isinstance(timer, asyncio.Task):
            timer.get_loop().call_soon_threadsafe(timer.cancel)
        elif timer is not None:
            timer.cancel()
        return pieces
