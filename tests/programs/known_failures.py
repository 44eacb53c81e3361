"""The spellings and examples in which `headwater.functions` leaves wrong books."""

import sys

import pytest

from tests.programs.functions.spellings import SPELLINGS

ALL = set(SPELLINGS)
SPLIT = {"helper", "closures", "methods", "other-names"}

FAILURES = {
    "drawn cases": {"task", "context-manager"},
    "an email precedes the return of a saga's failure": ALL,
    "a saga fails after a literal question": {"context-manager"},
    "a cancellation follows a shipment whose reply was lost": ALL,
    "a handler refunds a charge whose reply was lost": {"task", "methods", "other-names"},
    "a saga refunds a charge after a long outage": SPLIT | {"task"},
    "a deploy inserts a call before a recorded idempotent payment": ALL,
    "a deploy makes a call idempotent": ALL,
    "a deploy gives a call a key": ALL,
}
if sys.version_info >= (3, 15):
    FAILURES |= {
        "a saga fails after a literal question": ALL - {"context-manager"},
        "a failure follows a completed saga": SPLIT | {"context-manager"},
    }


def expect_failure(request, name, spelling):
    if spelling in FAILURES.get(name, ()):
        reason = "the books depend on a guess from the source, the bytecode or an option"
        request.applymarker(pytest.mark.xfail(reason=reason, raises=AssertionError, strict=True))
