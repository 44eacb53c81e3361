"""The checker agrees with the definitions, which are tried here in every possible way."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cache
from itertools import chain, combinations, permutations, product
from typing import Any

import pytest
from hypothesis import event, given, settings
from hypothesis import strategies as st

from headwater.checking import (
    ILLEGAL,
    MODELS,
    Answer,
    Consistency,
    Model,
    Operation,
    Outcome,
    check,
)
from tests.property.strategies import examples

Ops = tuple[Operation, ...]
Before = Callable[[Operation, Operation], bool]


def subsets(items: Sequence[Any]) -> Iterator[tuple[Any, ...]]:
    return chain.from_iterable(combinations(items, n) for n in range(len(items) + 1))


def orders(ops: Iterable[Operation], before: Before) -> Iterator[Ops]:
    """All orders of the operations that agree with ``before``."""
    for order in permutations(ops):
        if not any(before(b, a) for a, b in combinations(order, 2)):
            yield order


def in_real_time(a: Operation, b: Operation) -> bool:
    return a.completed < b.invoked


def in_session(a: Operation, b: Operation) -> bool:
    return a.process == b.process and a.invoked < b.invoked


def effect(model: Model, state: Any, op: Operation) -> Any:
    """What an operation has done, given that its result was what it was."""
    if op.function == "cas":
        return state if op.refused else op.value[1]
    return state if model.reads(op) else model.step(state, op)


def explains(model: Model, order: Ops, judged: Iterable[Operation]) -> bool:
    """Whether the results of the ``judged`` operations are right in this order."""
    judged = set(judged)
    states: dict[Any, Any] = {}
    for op in order:
        state = states.get(op.key, model.initial)
        if op in judged and model.step(state, op) is ILLEGAL:
            return False
        states[op.key] = effect(model, state, op)
    return True


def possible(history: Ops) -> Iterator[Ops]:
    """What may have happened: each operation of unknown outcome did, or not."""
    certain = tuple(op for op in history if op.certain)
    for more in subsets([op for op in history if not op.certain]):
        yield (*certain, *more)


def is_ordered(model: Model, history: Ops, before: Before) -> bool:
    return any(
        explains(model, order, order) for ops in possible(history) for order in orders(ops, before)
    )


@cache
def partial_orders(size: int) -> frozenset[frozenset[tuple[int, int]]]:
    """All strict partial orders of so many things."""
    if size == 0:
        return frozenset({frozenset()})
    found, last = set(), size - 1
    for order in partial_orders(last):
        for below in subsets(range(last)):
            for above in subsets([n for n in range(last) if n not in below]):
                new = {(n, last) for n in below} | {(last, n) for n in above}
                both = order | new
                if all((a, d) in both for a, b in both for c, d in both if b == c):
                    found.add(frozenset(both))
    return frozenset(found)


def is_causal(model: Model, history: Ops, level: Consistency) -> bool:
    """The definitions of CC, CM and CCv, with any causal order that keeps that of the sessions."""
    for ops in possible(history):
        number = {op: n for n, op in enumerate(ops)}
        session = {(number[a], number[b]) for a, b in permutations(ops, 2) if in_session(a, b)}
        for order in partial_orders(len(ops)):
            if order >= session and _explains_all(model, ops, order, level):
                return True
    return False


def _explains_all(
    model: Model, ops: Ops, order: frozenset[tuple[int, int]], level: Consistency
) -> bool:
    number = {op: n for n, op in enumerate(ops)}

    def before(a: Operation, b: Operation) -> bool:
        return (number[a], number[b]) in order

    past = {op: [*(each for each in ops if before(each, op)), op] for op in ops}
    if level is Consistency.CCV:
        return any(
            all(explains(model, tuple(a for a in whole if a in past[op]), [op]) for op in ops)
            for whole in orders(ops, before)
        )

    def judged(op: Operation) -> list[Operation]:
        own = level is Consistency.CM
        return [each for each in ops if each is op or (own and in_session(each, op))]

    return all(
        any(explains(model, each, judged(op)) for each in orders(past[op], before)) for op in ops
    )


def keeps_session_guarantee(model: Model, history: Ops, level: Consistency) -> bool:
    """Whether each read can have seen a set of updates that has what the level demands.

    Nothing sees what depends on it, and each process sees all updates in one order, which never
    puts an update before one that it depends on.
    """
    for ops in possible(history):
        updates = [op for op in ops if not model.reads(op)]
        readers = [op for op in ops if op.function in ("read", "get", "cas")]
        for choice in product(*(list(subsets(updates)) for _ in readers)):
            seen = dict(zip(readers, choice, strict=True))
            if _is_closed(seen, ops, updates, level) and _each_session(model, ops, updates, seen):
                return True
    return False


def _is_closed(
    seen: dict[Operation, Ops], ops: Ops, updates: Sequence[Operation], level: Consistency
) -> bool:
    for read, visible in seen.items():
        if level is Consistency.READ_YOUR_WRITES:
            needed = {op for op in updates if in_session(op, read)}
        elif level is Consistency.MONOTONIC_READS:
            needed = {op for other in seen if in_session(other, read) for op in seen[other]}
        elif level is Consistency.MONOTONIC_WRITES:
            needed = {op for op in updates for seen_op in visible if in_session(op, seen_op)}
        else:
            needed = {
                op
                for seen_op in visible
                for other in seen
                if other is seen_op or in_session(other, seen_op)
                for op in seen[other]
            }
        if not needed - {read} <= set(visible):
            return False
    return True


def _each_session(
    model: Model, ops: Ops, updates: Sequence[Operation], seen: dict[Operation, Ops]
) -> bool:
    depends = {(a, b) for a, b in permutations(ops, 2) if in_session(a, b)}
    depends |= {(op, read) for read, visible in seen.items() for op in visible}
    while more := {(a, d) for a, b in depends for c, d in depends if b == c} - depends:
        depends |= more
    if any(a == b for a, b in depends):
        return False
    return all(
        any(
            all(
                explains(model, (*(op for op in order if op in seen[read]), read), [read])
                for read in seen
                if read.process == process
            )
            for order in orders(updates, lambda a, b: (a, b) in depends)
        )
        for process in {op.process for op in ops}
    )


def holds(model: Model, history: Ops, level: Consistency) -> bool:
    """By definition."""
    if level is Consistency.LINEARIZABLE:
        return is_ordered(model, history, in_real_time)
    if level is Consistency.SEQUENTIAL:
        return is_ordered(model, history, in_session)
    if level in (Consistency.CC, Consistency.CM, Consistency.CCV):
        return is_causal(model, history, level)
    return keeps_session_guarantee(model, history, level)


CALLS = {
    "register": ["read", "write"],
    "cas-register": ["read", "write", "cas"],
    "kv": ["get", "put"],
    "kv-append": ["get", "put", "append", "append"],
    "list-append": ["read", "append"],
}


@st.composite
def histories(draw: st.DrawFn, name: str, size: int, *, unique: bool = False) -> Ops:
    """Up to ``size`` operations of three processes on two keys; values are unique if ``unique``."""
    letters = st.sampled_from("ab" if not unique else "abcde"[:size])
    texts = st.lists(letters, max_size=3, unique=unique).map("".join)
    results = {"kv-append": texts, "list-append": texts.map(tuple)}.get(name, st.none() | letters)
    pending: dict[int, Operation] = {}
    names = [0, 1, 2]
    found: list[Operation] = []
    time = 0
    while len(found) + len(pending) < size or pending:
        room = len(found) + len(pending) < size
        slot = draw(st.sampled_from([0, 1, 2] if room else sorted(pending)))
        time += 1
        if slot not in pending:
            function = draw(st.sampled_from(CALLS[name]))
            value: Any = None
            if function not in ("read", "get"):
                value = "abcdefgh"[time // 2] if unique else draw(letters)
            if function == "cas":
                value = (draw(st.none() | letters), value)
            key = draw(st.sampled_from("xxy"))
            pending[slot] = Operation(
                process=names[slot], function=function, key=key, value=value, invoked=time
            )
            continue
        op = pending.pop(slot)
        ends = [Outcome.OK] * 8 + [Outcome.UNKNOWN] * 2
        outcome = draw(st.sampled_from(ends + [Outcome.REFUSED] * 3 * (op.function == "cas")))
        if outcome is Outcome.UNKNOWN and draw(st.booleans()):
            names[slot] += 3
        else:
            is_read = op.function in ("read", "get")
            result = draw(results) if is_read else op.value
            op = replace(op, outcome=outcome, completed=time, result=result)
        found.append(op)
    return tuple(found)


def optional(ops: Ops) -> Ops:
    """The same operations, but each may have happened or not."""
    return tuple(replace(op, outcome=Outcome.UNKNOWN) for op in ops)


@pytest.mark.slow
@pytest.mark.parametrize("level", [level for level in Consistency if level != "eventual"])
@settings(max_examples=examples(300))
@given(data=st.data())
def test_verdicts_are_what_the_definitions_say(level: Consistency, data: st.DataObject) -> None:
    name = data.draw(st.sampled_from([*CALLS]))
    is_total = level in (Consistency.LINEARIZABLE, Consistency.SEQUENTIAL)
    unique = not is_total and data.draw(st.integers(0, 3)) > 0
    history = data.draw(histories(name, 5 if is_total else 4, unique=unique))
    model = MODELS[name]

    def answer(ops: Ops) -> Answer:
        return check(ops, model=model, level=level).answer

    verdict = check(history, model=model, level=level)
    event(f"{unique} {verdict.answer}")
    if verdict.answer is Answer.UNKNOWN:
        assert not is_total
        return
    assert verdict.answer == (Answer.YES if holds(model, history, level) else Answer.NO)
    if found := verdict.counterexample:
        shown = found.context
        if model.reveals == "all":  # there is no context, because results show it
            shown = tuple(op for op in history if op not in found.operations)
        context = optional(shown)
        assert answer((*found.operations, *context)) is Answer.NO
        for op in found.operations if found.minimal else ():
            others = tuple(other for other in found.operations if other is not op)
            assert answer((*others, *context)) is Answer.YES
