"""Other threads' frames are read without a garbage collection, which can freeze Python 3.11."""

from __future__ import annotations

import gc
import sys
import threading

import pytest

from headwater.threads import newest_frame
from tools.check_layout import problems


@pytest.mark.parametrize("is_enabled", [True, False])
def test_the_collector_is_off_only_during_the_call(
    monkeypatch: pytest.MonkeyPatch, is_enabled: bool
) -> None:
    real, seen = sys._current_frames, []
    monkeypatch.setattr(sys, "_current_frames", lambda: seen.append(gc.isenabled()) or real())
    (gc.enable if is_enabled else gc.disable)()
    try:
        assert newest_frame(threading.current_thread()) is not None
        assert (seen, gc.isenabled()) == ([False], is_enabled)
    finally:
        gc.enable()


@pytest.mark.parametrize("code", ["sys._current_frames()", "from sys import _current_exceptions"])
def test_no_other_module_may_read_them(code: str) -> None:
    (found,) = problems("src/headwater/any.py", code)
    assert "use newest_frame" in found
