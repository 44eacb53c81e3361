"""Puts a process's wall clock off by the nanoseconds in the file ``HEADWATER_TEST_CLOCK``, from
whenever they are written there. `startup/sitecustomize.py` imports this module first.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

_true_ns = time.time_ns
_path = Path(os.environ["HEADWATER_TEST_CLOCK"])


def _time_ns() -> int:
    try:
        return _true_ns() + int(_path.read_text() or 0)
    except FileNotFoundError, ValueError:
        return _true_ns()


def _time() -> float:
    return _time_ns() / 1e9


time.time_ns = _time_ns
time.time = _time
