"""Descriptors that a forked child must not keep."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

_descriptors: set[int] = set()


@contextmanager
def closed_in_forks(*descriptors: int) -> Iterator[None]:
    """Within the block, a forked child lets go of these locks or listening sockets. The workers of
    a process pool outlive a killed parent, and would keep them from its successor.
    """
    _descriptors.update(descriptors)
    try:
        yield
    finally:
        _descriptors.difference_update(descriptors)


def _release_all() -> None:
    # Replaced, not closed: their owners may still close them, and must not hit a reused number.
    while _descriptors:
        nothing = os.open(os.devnull, os.O_RDONLY)
        os.dup2(nothing, _descriptors.pop(), inheritable=False)
        os.close(nothing)


os.register_at_fork(after_in_child=_release_all)
