"""Record headers: reading them, and producing them without losing a signal's exception.

confluent-kafka calls ``str()`` on each header's name. That runs pending signal handlers, and the
library replaces whatever they raise by a TypeError. Handlers run on the main thread only.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` converts each answer, 20 times slower
import _thread
import signal
import threading
from collections.abc import Callable, Mapping
from operator import methodcaller
from typing import Any

from confluent_kafka import Message

HEADER = "headwater-transaction"
"""The header by which each event in a transaction names its transactional id."""
ATTEMPT_HEADER = "headwater-attempt"
"""With that one: a number that tells the transaction from others of the same id."""
KEY_HEADER = "headwater.encryption"
"""In the layout: the id of the first data key."""

_SIGNALS = range(1, signal.NSIG)
_NO_HEADERS: Mapping[str, str | bytes | None] = {}

raw_headers = methodcaller("headers")
"""A record's headers; SystemError for a name that is not UTF-8. Once the interpreter has optimised
a plain call, that error would come from some later call instead.
"""


def headers_of(message: Message) -> Mapping[str, str | bytes | None]:
    """A record's headers by name."""
    try:
        headers = raw_headers(message)
    except SystemError:  # raised for a name that is not UTF-8, so this is no record of Headwater's
        message.set_headers([])  # it keeps a half-made list, which would crash the next reader
        return _NO_HEADERS
    return dict(headers) if headers else _NO_HEADERS


def first_data_key(records: list[Message]) -> bytes | None:
    """The id of the first data key, by the records of the layout topic; None without encryption."""
    named = (dict(each.headers() or ()).get(KEY_HEADER) for each in records)
    return next((each for each in named if isinstance(each, bytes)), None)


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
