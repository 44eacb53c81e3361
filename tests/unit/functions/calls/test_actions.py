"""`next_action` for all of its inputs."""

import re
from itertools import product

from headwater.functions.calls.actions import CallKind, CallRecord, Mode, NextAction, next_action
from tests.support.processes import ROOT

ANSWERS = {each: next_action(*each) for each in product(CallRecord, CallKind, Mode)}
SENDS = NextAction.MAKE, NextAction.REPEAT


def test_the_documented_table_has_every_answer():
    page, documented = (ROOT / "docs/internals/functions.md").read_text(), {}
    for record, row in re.findall(r"^\| `([A-Z_]+)` \| [^|]+ \| (.+) \|$", page, re.MULTILINE):
        for kind, cell in zip(CallKind, row.split(" | "), strict=True):
            actions = [NextAction[each.upper().replace(" ", "_")] for each in cell.split(", ")]
            for mode in Mode:
                documented[CallRecord[record], kind, mode] = actions[-(mode is not Mode.RUNNING)]
    assert documented == ANSWERS


def test_only_a_call_that_is_safe_to_repeat_is_sent_twice():
    for (record, kind, _), action in ANSWERS.items():
        if action in SENDS and record is not CallRecord.NONE:
            assert record in (CallRecord.STARTED, CallRecord.GIVEN_UP)
            assert kind in (CallKind.READ, CallKind.IDEMPOTENT)


def test_a_clean_up_begins_no_call_and_cancels_no_effect_that_may_still_get_its_outcome():
    for (record, kind, mode), action in ANSWERS.items():
        assert action is not (NextAction.CANCEL if mode is Mode.RUNNING else NextAction.MAKE)
        if record in (CallRecord.STARTED, CallRecord.UNKNOWN) and kind is not CallKind.READ:
            assert action is not NextAction.CANCEL
