"""Locks that an exception from a signal's handler, such as KeyboardInterrupt, cannot leave held.

CPython runs a handler when a Python function begins, and after a call of a C function. That leaves
two gaps around a ``with`` block, in which the lock is held and nothing releases it:

- On Python 3.14, after a C ``__enter__`` (https://github.com/python/cpython/issues/148874).
- On every Python, at the beginning of a Python ``__exit__``, as that of ``threading.Condition``.

So here ``__enter__`` is a Python function that cleans up after itself, and ``__exit__`` is in C.
"""

from __future__ import annotations

import _thread
import threading
from contextlib import suppress
from operator import attrgetter


class SafeLock(_thread.RLock):  # type: ignore[misc]  # it is final only in the stubs
    """A reentrant lock for ``with`` blocks."""

    __slots__ = ()

    def __enter__(self) -> None:  # type: ignore[override]
        try:
            self.acquire()
        except BaseException:
            # If the handler ended a wait for another thread, the lock is not ours to release.
            with suppress(RuntimeError):
                self.release()
            raise


class SafeCondition(threading.Condition):
    """A condition whose ``with`` block is that of its :class:`SafeLock`."""

    def __init__(self, lock: SafeLock | None = None) -> None:
        self.lock = SafeLock() if lock is None else lock
        super().__init__(self.lock)

    # Properties hand out the lock's own methods, with no Python function in between.
    __enter__ = property(attrgetter("lock.__enter__"))
    __exit__ = property(attrgetter("lock.__exit__"))


class SafeEvent(threading.Event):
    """An event that is built on a :class:`SafeCondition`."""

    def __init__(self) -> None:
        super().__init__()
        # `threading.Event` takes no condition as an argument, so its own is replaced.
        self._cond = SafeCondition()
