"""What a session tells the loop that runs on it. The node's side is ``node/steps/loop_call.py``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Protocol

from headwater.config.levels import Level


class LoopInterrupted(BaseException):
    """Ends a loop's body, which is called again with the stored state. It is not an ``Exception``,
    so the loop's own error handling cannot keep it running.
    """


class LoopHooks(Protocol):
    """One call of a loop's body. Any thread or task may call these methods."""

    def check(self, session: object) -> None:
        """Before the program changes ``session`` or waits on it. May raise `LoopInterrupted`."""

    def pauses_before_effect(self) -> Iterator[float]:
        """Yields the seconds of each sleep before a new effect. May raise as :meth:`check`."""

    def calling(self) -> AbstractContextManager[None]:
        """Surrounds the call of an effect. May raise before it, as :meth:`check`."""

    def note_progress(self) -> None:
        """After a change of the ledger of effects."""

    def after_change(self, level: Level, *, is_empty: bool) -> None:
        """After a change of the program, without the mutex. May wait, or raise as :meth:`check`."""

    async def after_change_async(self, level: Level, *, is_empty: bool) -> None:
        """:meth:`after_change` without blocking the event loop."""

    def wait_for_message(self, has_message: Callable[[], bool], timeout_s: float) -> bool:
        """As :meth:`SessionInbox.wait`. May raise as :meth:`check`."""

    async def wait_for_message_async(
        self, has_message: Callable[[], bool], timeout_s: float
    ) -> bool:
        """:meth:`wait_for_message` without blocking the event loop."""


current_loop: ContextVar[LoopHooks | None] = ContextVar("headwater_loop", default=None)
"""The call that the running code belongs to. A task keeps it after that call has ended."""
