"""A lock between processes, on a file that stays."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from headwater.concurrency.clock import PolledTimeout
from headwater.concurrency.forks import closed_in_forks
from headwater.errors import LocalKafkaError


@contextmanager
def file_lock(path: Path, *, what: str, timeout_s: float) -> Iterator[None]:
    """Holds ``path`` exclusively; the kernel lets go when the process dies.

    Raises :class:`LocalKafkaError` when another process has held it for ``timeout_s``.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
    try:
        with closed_in_forks(descriptor):
            if not PolledTimeout(timeout_s).wait_for(lambda: _try_lock(descriptor), 0.05):
                raise LocalKafkaError(
                    f"another process has been busy with {what} for {timeout_s:.0f} s "
                    f"(it holds {path}); try again when it is done"
                )
            yield
    finally:
        os.close(descriptor)


def is_locked(path: Path) -> bool:
    """Whether another process has a POSIX lock on the file, such as Kafka on its ``.lock``."""
    try:
        with path.open("r+b") as file:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:  # it does not exist, or Kafka reports what is wrong with it
        return False
    return False


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
