"""Frees memory that the Kafka client would keep."""

from __future__ import annotations

import ctypes
import sys
from contextlib import suppress
from typing import Any

import confluent_kafka

_LEAKING_RELEASES = ("2.14.2", "2.15.0", "2.15.1", "2.16.0", "2.16.1", "2.16.2", "2.17.0")


class ReferenceLeak:
    """A place where confluent-kafka forgets a reference to each object that it creates.

    The reference is dropped only in releases known to leak it: a count cannot tell a leaked
    reference from one in use. One object without it shows a patched build, whose objects are left
    alone from then on.
    """

    def __init__(self, release: str = str(confluent_kafka.__version__)) -> None:
        self.is_present = release in _LEAKING_RELEASES and sys.implementation.name == "cpython"

    def free(self, holder: list[Any]) -> None:
        """Free the object in ``holder``, which must have the only reference that is in use."""
        found, control = holder.pop(), object()
        surplus = sys.getrefcount(found) - sys.getrefcount(control)
        if surplus <= 0:
            self.is_present = False
        elif surplus == 1 and self.is_present:
            ctypes.pythonapi.Py_DecRef(ctypes.py_object(found))


def trim_heap() -> None:
    """Return freed memory to the system. glibc would keep as much as the largest read took."""
    with suppress(AttributeError, OSError):  # another C library
        ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))
