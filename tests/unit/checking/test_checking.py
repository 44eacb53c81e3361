"""The checker on histories whose verdicts are known: recorded ones, and those of the literature."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import timedelta
from typing import Any
from xml.etree import ElementTree

import pytest

from benchmarks.checker import NO_HISTORIES, recorded_histories, register_history
from headwater.checking import (
    ILLEGAL,
    MODELS,
    Answer,
    Consistency,
    Model,
    Operation,
    Outcome,
    check,
    parse_history,
    search,
)
from headwater.errors import InvalidHistory

REGISTER, CAS_REGISTER, LISTS = (MODELS[n] for n in ("register", "cas-register", "list-append"))


def sessions(*lines: str) -> list[Operation]:
    """What several processes do at the same time: `wx1 rx2` writes 1 to x, then reads 2 from it.
    `rx-` reads the initial value. `ax1` appends, and `lx12` reads the list [1, 2].
    """
    found = []
    for process, line in enumerate(lines):
        for place, word in enumerate(line.split()):
            kind, key, rest = word[0], word[1], word[2:]
            value: Any = tuple(rest) if kind == "l" else rest.replace("-", "") or None
            is_read = kind in "rl"
            found.append(
                Operation(
                    process=process,
                    function={"w": "write", "a": "append"}.get(kind, "read"),
                    key=key,
                    value=None if is_read else value,
                    result=value,
                    outcome=Outcome.OK,
                    invoked=2 * place,
                    completed=2 * place + 1,
                )
            )
    return found


def levels(history: list[Operation], model: Model = REGISTER) -> str:
    """The levels that a history has."""
    return " ".join(
        level
        for level in Consistency
        if level != "eventual" and check(history, model=model, level=level).answer is Answer.YES
    )


def test_recorded_histories_have_the_known_verdicts() -> None:
    """Those of etcd and of key-value stores that porcupine is tested with."""
    recorded = [*recorded_histories()]
    if not recorded:
        pytest.skip(NO_HISTORIES)
    for path, model, linearizable in recorded:
        history = parse_history(path.read_text().splitlines())
        verdict = check(history, model=MODELS[model])
        assert verdict.answer is (Answer.YES if linearizable else Answer.NO), path
        assert verdict.counterexample is None or len(verdict.counterexample.operations) <= 4


SESSION = "read-your-writes monotonic-reads monotonic-writes writes-follow-reads"


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (["wx1 rx2", "wx2 rx1"], "cm cc"),
        (["wz1 wx1 wy1", "wx2 rz- ry1 rx2"], "ccv cc"),
        (["wx1", "wx2 rx1 rx2"], "cc"),
        (["wx1 ry- wy1 rx1", "wx2 ry- wy2 rx2"], "ccv cm cc"),
        (["wx1 wy1", "ry1 wx2", "rx2 rx1"], ""),
    ],
)
def test_causal_levels_differ_as_published(lines: list[str], expected: str) -> None:
    """The histories of Figure 3 in Bouajjani et al., On Verifying Causal Consistency."""
    found = levels(sessions(*lines)).split()
    assert [level for level in found if level not in SESSION.split()] == expected.split()


@pytest.mark.parametrize(
    ("lines", "violated"),
    [
        (["ax1 lx"], "read-your-writes"),
        (["ax1", "lx1 lx"], "monotonic-reads"),
        (["ax1 ax2", "lx2"], "monotonic-writes"),
        (["ax1", "lx1 ax2", "lx2"], "writes-follow-reads"),
    ],
)
def test_each_session_guarantee_is_checked_alone(lines: list[str], violated: str) -> None:
    found = levels(sessions(*lines), LISTS).split()
    assert [level for level in SESSION.split() if level not in found] == [violated]


def test_sequential_consistency_is_not_decided_key_by_key() -> None:
    """Each key alone has a legal order, but not both together (Herlihy and Wing, 1990)."""
    history = sessions("wx1 wy1 ry2", "wy2 wx2 rx1")
    for key in "xy":
        alone = [each for each in history if each.key == key]
        assert check(alone, model=REGISTER, level=Consistency.SEQUENTIAL).answer is Answer.YES
    assert check(history, model=REGISTER, level=Consistency.SEQUENTIAL).answer is Answer.NO


def test_replicas_that_never_agree_do_not_converge() -> None:
    apart = sessions("wx1 rx1 rx1", "wx2 rx2 rx2")
    together = sessions("wx1 rx1 rx2", "wx2 rx2 rx2")
    level = Consistency.EVENTUAL
    verdict = check(apart, model=REGISTER, level=level)
    assert verdict.answer is Answer.NO
    assert verdict.counterexample is not None
    assert [each.result for each in verdict.counterexample.operations] == ["1", "2"]
    assert check(together, model=REGISTER, level=level).answer is Answer.YES
    assert check(sessions("wx1"), model=REGISTER, level=level).answer is Answer.UNKNOWN


def parse(*events: str) -> list[Operation]:
    """Events like `0 invoke write 1`."""
    lines = []
    for event in events:
        process, kind, function, *value = event.split(maxsplit=3)
        fields = {"process": int(process), "type": kind, "f": function}
        fields |= {"value": json.loads(value[0])} if value else {}
        fields |= {"error": "timed-out"} if kind == "fail" and function == "read" else {}
        lines.append(json.dumps(fields))
    return parse_history(lines)


def test_an_operation_without_an_answer_may_take_effect_later_or_never() -> None:
    crashed = ("0 invoke write 1", "0 info write 1", "1 invoke read", "1 ok read null")
    later = ("1 invoke read", "1 ok read 1")
    again = ("1 invoke read", "1 ok read null")
    assert check(parse(*crashed), model=REGISTER).answer is Answer.YES
    assert check(parse(*crashed, *later), model=REGISTER).answer is Answer.YES
    assert check(parse(*crashed, *later, *again), model=REGISTER).answer is Answer.NO


@pytest.mark.parametrize(
    ("level", "begin"), [(Consistency.LINEARIZABLE, 0), (Consistency.SEQUENTIAL, 10)]
)
def test_a_legal_read_waits_for_what_cannot_come_after_it(level: Consistency, begin: int) -> None:
    """The read of null is legal at once, but then the write of 1 before it would be too late."""
    (write,) = parse("0 invoke write 1")
    write = replace(write, invoked=0, completed=1)
    done = replace(write, outcome=Outcome.OK)
    history = [
        write,
        replace(done, function="read", value=None, result=None, invoked=2, completed=3),
        replace(
            done, process=1, function="read", value=None, result=1, invoked=begin, completed=10
        ),
        replace(done, process=begin + 2, value=None, result=None, invoked=begin, completed=10),
    ]
    assert check(history, model=REGISTER, level=level).answer is Answer.YES


def test_a_refused_comparison_is_an_observation_and_a_failed_read_is_none() -> None:
    write = ("0 invoke write 1", "0 ok write 1", "1 invoke read", "1 fail read")
    refused = ("0 invoke cas [1, 2]", "0 fail cas [1, 2]")
    assert len(parse(*write)) == 1
    assert check(parse(*write, *refused), model=CAS_REGISTER).answer is Answer.NO


@pytest.mark.parametrize(
    ("events", "message"),
    [
        (["0 invoke read", "0 invoke read"], "line 2: process 0 invokes an operation before its"),
        (["0 ok read 1"], "line 1: process 0 completes without an invocation"),
        (["0 invoke read", "0 ok write 1"], "'write' completes, but process 0 invoked 'read'"),
        (["0 invoke read", "0 done read 1"], "type 'done' is not one of"),
    ],
)
def test_malformed_histories_are_refused(events: list[str], message: str) -> None:
    with pytest.raises(InvalidHistory, match=message):
        parse(*events)


def test_operations_that_a_model_does_not_have_are_refused() -> None:
    with pytest.raises(InvalidHistory, match="'register' has no operation like append"):
        check(sessions("ax1"), model=REGISTER)


def _add(state: int, operation: Operation) -> Any:
    if operation.function == "add":
        return state + operation.value
    return state if state == operation.result else ILLEGAL


COUNTER = Model(
    name="counter", initial=0, step=_add, reads=lambda operation: operation.function == "read"
)
"""A model as users write them. A sum that cannot be reached takes 2**n steps to refute."""


def counter(key: str, total: int) -> list[Operation]:
    """30 concurrent additions of powers of three, and then a read."""
    read = Operation(
        process=(key, -1), function="read", key=key, result=total,
        outcome=Outcome.OK, invoked=2, completed=3,
    )  # fmt: skip
    additions = [
        replace(read, process=(key, n), function="add", value=3**n, invoked=0, completed=1)
        for n in range(30)
    ]
    return [*additions, read]


def _lock(owner: Any, operation: Operation) -> Any:
    if operation.function == "lock":
        return operation.process if owner is None else ILLEGAL
    return owner if owner == operation.result else ILLEGAL


def test_a_model_may_distinguish_processes() -> None:
    """Either of two calls without an answer may have taken the lock."""
    lock = Model(name="lock", initial=None, step=_lock)
    calls = [Operation(process=n, function="lock", invoked=n) for n in (1, 2)]
    for owner, expected in ((1, Answer.YES), (2, Answer.YES), (3, Answer.NO)):
        read = Operation(
            process=0, function="owner", result=owner, outcome=Outcome.OK, invoked=3, completed=4
        )
        assert check([*calls, read], model=lock).answer is expected


def test_a_search_that_runs_out_of_time_has_no_verdict() -> None:
    verdict = check(counter("a", 2), model=COUNTER, timeout=timedelta(seconds=0.1))
    assert verdict.answer is Answer.UNKNOWN
    assert "no verdict within 0.1 s" in verdict.reason


def test_a_difficult_key_does_not_hide_a_contradiction_in_another() -> None:
    wrong = [replace(each, key="b") for each in counter("b", 2) if each.function == "read"]
    verdict = check([*counter("a", 2), *wrong], model=COUNTER)
    assert verdict.answer is Answer.NO
    assert verdict.counterexample is not None
    assert [each.key for each in verdict.counterexample.operations] == ["b"]


def test_a_search_that_needs_too_much_memory_has_no_verdict(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(search, "MAX_POSITIONS", 5_000)
    verdict = check(counter("a", 2), model=COUNTER)
    assert verdict.answer is Answer.UNKNOWN
    assert verdict.reason == "no verdict within 5,000 positions of the search"


def test_a_contradiction_is_found_behind_many_concurrent_writes() -> None:
    """40 concurrent writes have 2**40 subsets to continue from, but none explains the last read."""
    last = sessions("wxa wxb rxa")
    writes = [
        replace(last[0], process=-n, value=n, result=n, invoked=-2, completed=-1)
        for n in range(1, 41)
    ]
    verdict = check([*writes, *last], model=REGISTER, timeout=timedelta(seconds=5))
    assert verdict.counterexample is not None
    assert verdict.counterexample.operations == (last[1], last[2])


def stale_read(count: int) -> list[Operation]:
    """A long history in which one read in the middle returns a value that was overwritten."""
    history = register_history(count, seed=1)
    time = history[count // 2].completed
    found = [each for each in history if each.completed < time or each.invoked > time]
    writes = (("first", time), ("second", time + 0.2))
    found += [
        Operation(
            process=name, function="write", value=name, result=name,
            outcome=Outcome.OK, invoked=at, completed=at + 0.1,
        )
        for name, at in writes
    ]  # fmt: skip
    read = replace(found[-1], process="reader", function="read", value=None, result="first")
    return [*found, replace(read, invoked=time + 0.4, completed=time + 0.5)]


def test_the_counterexample_of_a_long_history_is_short() -> None:
    found = check(stale_read(500), model=REGISTER).counterexample
    assert found is not None
    assert found.minimal
    assert str(found) == (
        '  process first   write("first")    ├─┤\n'
        '> process second  write("second")       ├─┤\n'
        '> process reader  read() = "first"          ├─┤'
    )
    picture = ElementTree.fromstring(found.to_svg("a < b"))
    texts = [each.text for each in picture.iter("{http://www.w3.org/2000/svg}text")]
    assert texts[0] == "a < b"
    assert 'read() = "first"' in texts


@pytest.mark.parametrize(
    ("written", "read"),
    [("1", "true"), ("0", "false"), ('{"a": 1}', '[["a", 1]]'), ("[true]", "[1]")],
)
def test_different_values_are_not_equal(written: str, read: str) -> None:
    """As Python's are that stand for them."""
    write = (f"0 invoke write {written}", f"0 ok write {written}")
    right, wrong = (("1 invoke read", f"1 ok read {value}") for value in (written, read))
    assert check(parse(*write, *right), model=REGISTER).answer is Answer.YES
    assert check(parse(*write, *wrong), model=REGISTER).answer is Answer.NO
    assert str(parse(*right)[0]) == f"read() = {written}"
