"""Recorded operations of clients: what contradicts consistency, and what does not."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from consumers.detectors.operations import (
    OperationWindows,
    RecordedOperation,
    find_contradiction,
)
from headwater.checking import MODELS, Answer, Operation, Outcome, check
from headwater.fleet.records import ClientOperation, OperationKind
from tests.property.strategies import examples


def operations(*lines: str) -> list[RecordedOperation]:
    """`ada changed 9, 3`: an operation that began when the topic's next offset was 3. Each takes a
    millisecond of its client's clock. `read` is STRONG; other levels are named as `causal`. A read
    `bounded+2` may lack two versions.
    """
    found = []
    for offset, line in enumerate(lines):
        name, verb, version, begun = line.replace(",", "").split()
        verb, _, may_lack = verb.partition("+")
        level = {"read": "STRONG", "changed": "EVENTUAL"}.get(verb, verb.upper())
        operation = ClientOperation(
            agent_id="cart",
            kind=OperationKind.CHANGE if verb == "changed" else OperationKind.READ,
            level=level,
            version=int(version),
            begun_offset=int(begun),
            begun_us=offset * 1000,
            ended_us=offset * 1000 + 999,
            node_id=name,
            incarnation=name.encode(),
            at=1_700_000_000_000 + offset,
            may_lack=int(may_lack) if may_lack else None,
        )
        found.append(RecordedOperation(offset=offset, operation=operation))
    return found


@pytest.mark.parametrize(
    ("lines", "wrong"),
    [
        (["ada changed 9, 0", "ada changed 10, 1", "bob read 9, 2"], [1, 2]),
        (["ada changed 9, 0", "ada changed 10, 1", "bob read 9, 1"], []),  # it began before
        (["ada changed 9, 0", "bob changed 9, 0"], [0, 1]),  # one of them is lost
        (["ada changed 9, 0", "bob read 15, 1", "ada changed 16, 2"], []),  # others made the rest
        (["bob read 15, 0", "ada changed 15, 1"], [0, 1]),  # it was read before it was made
        (["bob read 12, 0", "cyd read 11, 1"], [0, 1]),
        (["bob read 12, 0", "bob read 11, 0"], [0, 1]),  # by its own clock
        (["bob read 12, 0", "bob causal 11, 0"], [0, 1]),
        (["bob read 12, 0", "cyd causal 11, 1"], []),
        (["bob read 12, 0", "bob eventual 11, 1", "bob weak 10, 2"], []),
        (["ada changed 9, 0", "bob bounded+2 7, 1"], []),
        (["ada changed 9, 0", "bob bounded+2 6, 1"], [0, 1]),
        (["ada changed 9, 0", "bob bounded 6, 1"], []),  # bounded in time
        (["ada changed 9, 0"], []),
        (["ada causal 9, 0"], []),
    ],
)
def test_contradictions_of_recorded_operations(lines: list[str], wrong: list[int]) -> None:
    found = find_contradiction(operations(*lines))
    assert [each.offset for each in (found.operations if found else ())] == wrong


def test_a_record_that_was_written_twice_is_one_operation():
    """A producer can repeat a record after a timeout."""
    (made,) = operations("ada changed 9, 0")
    assert find_contradiction([made, replace(made, offset=1)]) is None


def as_register(recorded: list[RecordedOperation]) -> list[Operation]:
    """The same for the general checker: each change is a compare-and-set from the version before.
    Clients that record nothing may have made the versions that no recorded change made.
    """
    made = {each.version for each in recorded if each.is_change}
    others = [
        Operation(process=-n, function="cas", value=(n - 1, n), invoked=-1)
        for n in range(1, 10)
        if n not in made
    ]
    return others + [
        Operation(
            process=each.offset,
            function="cas" if each.is_change else "read",
            value=(each.version - 1, each.version) if each.is_change else None,
            result=each.version,
            outcome=Outcome.OK,
            invoked=each.operation.begun_offset,
            completed=each.offset,
        )
        for each in recorded
    ]


@settings(max_examples=examples(300))
@given(st.data())
def test_verdicts_are_those_of_the_general_checker(data: st.DataObject) -> None:
    lines = []
    for offset in range(data.draw(st.integers(1, 5))):
        verb, name = data.draw(st.sampled_from(["read", "changed"])), f"client-{offset}"
        version, begun = data.draw(st.integers(1, 4)), data.draw(st.integers(0, offset))
        lines.append(f"{name} {verb} {version}, {begun}")
    recorded = operations(*lines)
    model = replace(MODELS["cas-register"], initial=0)
    is_consistent = check(as_register(recorded), model=model).answer is Answer.YES
    found = find_contradiction(recorded)
    assert (found is None) == is_consistent
    if found is not None:
        assert find_contradiction(list(found.operations)) is not None


def test_windows_overlap_and_end() -> None:
    """An operation is checked with those of its own window and the last of the one before."""
    windows = OperationWindows()
    first, second, third = operations("ada changed 9, 0", "bob read 9, 1", "bob read 8, 2")
    windows.take(first, 0.0)
    windows.take(second, 1.0)
    assert [*windows.close(1.9)] == []
    assert [*windows.close(2.0)] == [[first, second]]
    assert [*windows.close(9.0)] == []
    windows.take(third, 10.0)
    assert [*windows.close(12.0)] == [[first, second, third]]
    assert [*windows.close(99.0)] == []
    windows.take(third, 100.0)
    assert [*windows.close(102.0)] == [[third]]
