"""A time limit for every call of a store, and error messages without its password.

Libraries cannot limit every wait: a frozen database server and a hung network mount block them for
ever. So each call runs in a thread of its own, which the caller abandons at the limit.

An abandoned write may still complete, so the process refuses other writes of that key until the
thread has ended.
"""

from __future__ import annotations

import threading
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from datetime import timedelta
from itertools import islice
from typing import TypeVar

from headwater.diagnostics.text import hide_passwords, without_password
from headwater.errors import HeadwaterError, Unavailable
from headwater.tiers.store import ByteStore, TierEntry

T = TypeVar("T")

MOST_ABANDONED = 32
"""With so many calls to one address still blocked, further ones fail at once."""
_BATCH = 1000

# The address of each abandoned call, and the key that it writes. Outlives the tier's `close`.
_abandoned: dict[threading.Thread, tuple[str, str | None]] = {}


class BoundedStore:
    """The store at ``url`` that ``connect`` opens. Calls raise :class:`Unavailable` after
    ``timeout_s``.
    """

    def __init__(self, url: str, timeout_s: float, connect: Callable[[], ByteStore]) -> None:
        self.name = without_password(url)
        self._url = url
        self._timeout_s = timeout_s
        self._store = self._call("opening", connect)
        self.name = self._store.name

    def put(self, key: str, sealed: bytes) -> None:
        """After a time-out the value may still be stored."""
        self._call(f"saving {key!r} to", lambda: self._store.put(key, sealed), key)

    def get(self, key: str) -> bytes | None:
        """The value; None if the storage has answered that there is none."""
        return self._call(f"loading {key!r} from", lambda: self._store.get(key))

    def remove(self, key: str) -> None:
        """After a time-out the value may still be removed."""
        self._call(f"deleting {key!r} from", lambda: self._store.remove(key), key)

    def scan(self, prefix: str) -> Iterator[TierEntry]:
        """The limit applies to each batch of keys."""
        entries = self._store.scan(prefix)
        while batch := self._call("listing", lambda: list(islice(entries, _BATCH))):
            yield from batch

    def sweep(self, older_than: timedelta) -> int:
        """Remove the remains of unfinished saves."""
        return self._call("sweeping", lambda: self._store.sweep(older_than))

    def close(self) -> None:
        """Close the connections; no store waits for an answer to that."""
        self._store.close()

    def _call(self, verb: str, call: Callable[[], T], writes: str | None = None) -> T:
        doing = f"{verb} {self.name}"
        self._check_abandoned(doing, writes)
        outcome: Future[T] = Future()
        thread = threading.Thread(
            target=self._run, args=(call, outcome), name="headwater-tier", daemon=True
        )
        try:
            thread.start()
        except RuntimeError:  # Python starts no threads in exit handlers
            thread.run()
        try:
            return outcome.result(self._timeout_s)
        except TimeoutError:
            raise Unavailable(
                f"{doing}: no answer within {self._timeout_s:g} s; try again, or allow more time "
                "with ?call_timeout= in the address"
            ) from None
        finally:
            if not outcome.done():
                _abandoned[thread] = self._url, writes

    def _run(self, call: Callable[[], T], outcome: Future[T]) -> None:
        try:
            outcome.set_result(call())
        except HeadwaterError as error:
            outcome.set_exception(_redacted(error, self._url))
        except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
            outcome.set_exception(error)

    def _check_abandoned(self, doing: str, writes: str | None) -> None:
        """An abandoned write must not overtake a later one of the same key."""
        for thread in _abandoned.copy():
            if not thread.is_alive():
                _abandoned.pop(thread, None)
        keys = [key for url, key in _abandoned.copy().values() if url == self._url]
        if len(keys) >= MOST_ABANDONED or (writes is not None and writes in keys):
            raise Unavailable(f"{doing}: an earlier call is still unanswered; try again")


def _redacted(error: HeadwaterError, url: str) -> HeadwaterError:
    """Libraries quote addresses in their errors, and a traceback prints those."""
    printed = "".join(traceback.format_exception(error, limit=0))
    if hide_passwords(printed, url) != printed:
        error.args = (hide_passwords(str(error), url),)
        error.__cause__ = error.__context__ = None
    return error
