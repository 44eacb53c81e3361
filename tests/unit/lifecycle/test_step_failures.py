"""What follows a failed step."""

import pytest

from headwater.errors import CodeMismatch, EffectUnknown, TerminalError, UpgradeFailed
from headwater.lifecycle.step_failures import (
    BLOCKED,
    FailureStreak,
    after_failure,
    raised,
    timed_out,
)
from headwater.log.lifecycle.causes import Cause

PLAIN, TERMINAL, CODE = map(raised, (OSError("x"), TerminalError("x"), CodeMismatch("x")))
NAMESAKE = raised(type("UpgradeFailed", (Exception,), {})("a step took longer than 1 s"))
GROUP = raised(ExceptionGroup("tools", [OSError(), UpgradeFailed("x", 1, "up", KeyError())]))
LATER = raised(OSError("x"), 5.0)


@pytest.mark.parametrize(
    ("faults", "options", "action", "name", "attempts"),
    [
        ([PLAIN] * 9, {}, "retry", "error", 0),
        ([PLAIN] * 2, {"max_attempts": 2}, "pause", "error", 2),
        ([PLAIN, *[TERMINAL] * 3], {}, "pause", "error", 3),
        ([TERMINAL, TERMINAL, PLAIN, TERMINAL], {}, "retry", "error", 0),
        ([TERMINAL] * 3, {"is_child": True}, "fail", "error", 3),
        ([CODE] * 3, {"is_child": True}, "pause", "other_code", 3),
        ([CODE] * 3, {"is_paused": True}, "retry", "other_code", 0),
        ([GROUP] * 3, {}, "pause", "other_code", 3),
        ([NAMESAKE], {"max_attempts": 1, "is_child": True}, "fail", "error", 1),
        ([LATER], {"max_attempts": 1}, "defer", "deferred", 0),
        ([PLAIN, LATER, PLAIN], {"max_attempts": 2}, "pause", "error", 2),
        ([raised(EffectUnknown("x", ()))], {"is_child": True}, "stop", "unknown_effect", 0),
        ([timed_out(1)], {"max_attempts": 1}, "pause", "timeout", 1),
        ([BLOCKED] * 2, {}, "retry", "blocked_loop", 0),
        ([BLOCKED] * 3, {"max_attempts": 9}, "pause", "blocked_loop", 3),
    ],
)
def test_the_verdict_on_the_last_fault(faults, options, action, name, attempts):
    streak = FailureStreak()
    for fault in faults:
        verdict = after_failure(
            fault, streak, **{"max_attempts": None, "is_child": False, **options}
        )
        streak = verdict.streak
    assert (verdict.action, verdict.cause) == (action, Cause(name=name, attempts=attempts))
