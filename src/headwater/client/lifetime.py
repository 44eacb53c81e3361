"""What happens to a process's connections when it forks, or exits without closing them."""

from __future__ import annotations

import atexit
import ctypes
import os
import weakref
from collections.abc import Iterable, Iterator
from typing import Generic, Protocol, TypeVar

T = TypeVar("T")


class ThreadedConnection(Protocol):
    """A connection that depends on the threads of its process."""

    def _after_fork(self) -> None:
        """Called in the child of a fork, which has none of these threads."""
        ...

    def _at_exit(self) -> None:
        """Called when the interpreter ends, while these threads still run."""
        ...


class WeakRegistry(Generic[T]):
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


def _forked() -> None:
    for connection in _connections:
        connection._after_fork()


def _exiting() -> None:
    for connection in _connections:
        connection._at_exit()


atexit.register(_exiting)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forked)
