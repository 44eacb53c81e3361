"""What happens to a process's connections when they close, when it forks, and when it exits."""

from __future__ import annotations

import atexit
import ctypes
import logging
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import wait
from contextlib import suppress
from typing import Protocol

from headwater.concurrency.threads import ElasticThreads

log = logging.getLogger("headwater.client")


class ThreadedConnection(Protocol):
    """A connection that depends on the threads of its process."""

    def _after_fork(self) -> None:
        """Called in the child of a fork, which has none of these threads."""
        ...

    def _at_exit(self) -> None:
        """Called when the interpreter ends, while these threads still run."""
        ...


class WeakRegistry[T]:
    """Objects while they exist. Unlike a WeakSet, it may be iterated while other threads add."""

    def __init__(self) -> None:
        self._by_id: weakref.WeakValueDictionary[int, T] = weakref.WeakValueDictionary()

    def add(self, member: T) -> None:
        """List an object."""
        self._by_id[id(member)] = member

    def __iter__(self) -> Iterator[T]:
        return (each for ref in self._by_id.valuerefs() if (each := ref()) is not None)


_connections = WeakRegistry[ThreadedConnection]()


def follow_process(connection: ThreadedConnection) -> None:
    """Call the methods of a connection as long as it exists."""
    _connections.add(connection)


def never_free(objects: Iterable[object]) -> None:
    """Keep these until the process ends. In the child of a fork, freeing a Kafka client crashes or
    waits for ever, because its threads do not exist there.
    """
    for each in objects:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(each))


def close_within(limit_s: float, close: Callable[[], object], what: str) -> None:
    """Call ``close`` on another thread, and wait at most ``limit_s`` for it. A request to a broker
    that does not answer cannot be interrupted; that thread finishes once the request times out.
    """
    threads, closed = ElasticThreads(1, "headwater-close"), None
    # While the interpreter ends, starting a thread raises.
    with suppress(RuntimeError):
        closed = None if sys.is_finalizing() else threads.submit(close)
    if closed is None:
        close()
    elif wait([closed], limit_s).done:
        threads.retire()
        closed.result()
    else:
        log.warning("%s has not stopped in time, and finishes in the background", what)


def before_executors_stop(call: Callable[[], None]) -> None:
    """Make a call when the main thread ends, unless other threads keep the program running. Later,
    in ``atexit``, the executors of ``concurrent.futures`` refuse all work.
    """

    def call_if_last() -> None:
        workers = {*thread._threads_queues, *process._threads_wakeups, threading.main_thread()}
        if all(each.daemon or each in workers for each in threading.enumerate()):
            call()

    # Python has no public hook for this. These calls are made newest first, so ours comes before
    # those of the two modules.
    with suppress(AttributeError, RuntimeError):
        from concurrent.futures import process, thread

        threading._register_atexit(call_if_last)  # type: ignore[attr-defined]


def _forked() -> None:
    for connection in _connections:
        connection._after_fork()


def _exiting() -> None:
    for connection in _connections:
        connection._at_exit()


atexit.register(_exiting)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forked)
