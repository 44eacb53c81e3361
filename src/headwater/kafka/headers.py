"""``produce()`` with headers, without losing a signal's exception.

confluent-kafka calls ``str()`` on each header's name. That runs pending signal handlers, and the
library replaces whatever they raise by a TypeError. Handlers run on the main thread only.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` converts each answer, 20 times slower
import _thread
import signal
import threading
from collections.abc import Callable
from typing import Any

_SIGNALS = range(1, signal.NSIG)


def with_headers(produce: Callable[..., object], *args: Any, **options: Any) -> None:
    """Call ``produce``: on another thread, if a handler of the application could interrupt it."""
    if threading.get_ident() != threading.main_thread().ident:
        produce(*args, **options)
    elif all(map(_is_pythons_own, filter(callable, map(_signal.getsignal, _SIGNALS)))):
        try:
            produce(*args, **options)
        except TypeError as error:
            if "header key to be unicode" in str(error):
                raise KeyboardInterrupt from None
            raise
    else:
        _on_another_thread(lambda: produce(*args, **options))


def _is_pythons_own(handler: object) -> bool:
    """Whether a handler raises nothing but KeyboardInterrupt."""
    module = getattr(getattr(handler, "func", handler), "__module__", None) or ""
    return handler is signal.default_int_handler or module.startswith("asyncio.")


def _on_another_thread(call: Callable[[], object]) -> None:
    """Make a short call. Where an exception ends the wait, the call has ended or never begins."""
    ended, running = _thread.allocate_lock(), _thread.allocate_lock()
    wanted = [call]
    errors: list[BaseException] = []

    def run() -> None:
        with running:
            try:
                for each in wanted:
                    each()
            except BaseException as error:  # noqa: BLE001 - raised on the caller's thread
                errors.append(error)
        ended.release()

    ended.acquire()
    try:
        _thread.start_new_thread(run, ())
        ended.acquire()
    finally:
        with running:
            wanted.clear()
    if errors:
        raise errors.pop()
