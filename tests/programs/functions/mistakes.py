"""Puts one mistake into a correct function."""

from dataclasses import fields, replace

from tests.programs.language import (
    IDEMPOTENT,
    QUERY,
    TARGETS,
    TIMER,
    VARYING,
    Await,
    Belated,
    Call,
    Error,
    Gather,
    Look,
    Parallel,
    Part,
    Saga,
    parts_of,
)

SHARE = 0.25


def mistaken(case, rng):
    """The case with a mistake in its root function, or in most seeds the same case."""
    if rng.random() >= SHARE:
        return case
    return rng.choice(MISTAKES)(case, rng) or case


def fresh_key(case, rng):
    """Often the payment's first reply is lost, too."""
    if not (payments := [each for each in _own(case, Call) if each.how != QUERY]):
        return None
    call = rng.choice([payments[0], rng.choice(payments)])  # the first may precede all UUIDs
    how = rng.choice([IDEMPOTENT, IDEMPOTENT, call.how])
    source = rng.choice([*VARYING, "counter", "counter", "counter"])
    case = _edited(case, call, replace(call, how=how, varies=source, has_key=rng.random() < 0.5))
    return replace(case, errors=case.errors + (Error(call.name, True),) * (rng.random() < 0.5))


def clock(case, rng):
    """No rule sees a counter, unless its value is published."""
    source = rng.choice([*VARYING, "counter", *[TIMER] * 2 * case.program.is_async])
    publishes = source == "counter" or (source != TIMER and rng.random() < 0.5)
    block = rng.choice([case.program, *_own(case, Saga)])
    if source == TIMER and block in parts_of(tuple(_own(case, Parallel)), Saga):
        block = case.program
    at = rng.randrange(len(block.body))
    body = *block.body[:at], Look("look", source, publishes), *block.body[at:]
    return _edited(case, block, replace(block, body=body))


def changed_argument(case, rng):
    """A change cannot be attributed to a call while other tasks run."""
    if _own(case, Parallel) or not (calls := _own(case, Call)):
        return None
    call = rng.choice(calls)
    return _edited(case, call, replace(call, alters=rng.choice(["argument", *TARGETS])))


def late_undo(case, rng):
    """A saga gets two further payments, or a payment and a wait, and then their `undo` lines."""
    if not (sagas := _own(case, Saga)):
        return None
    saga = rng.choice(sagas)
    first, second = (
        Call(name, rng.choice(["checked", IDEMPOTENT]), refusals, ticks=rng.choice([1, 5, 25]))
        for name, refusals in (("early", 0), ("late", rng.choice([0, 9, 9])))
    )
    bodies = [(first, second)]
    if saga not in parts_of(tuple(_own(case, Parallel)), Saga):
        bodies += [(first, Await("delay"), second)]
    if case.program.is_async:
        bodies += [(Parallel(((first,), (second,)), rng.choice(["gather", "group"])),)]
    at = rng.randrange(len(saga.body))
    body = *saga.body[:at], Belated(rng.choice(bodies)), *saga.body[at:]
    return _edited(case, saga, replace(saga, body=body))


def repeated_answer(case, rng):
    """All waits become questions of one name, and there are at least two."""
    waits = _own(case, Await)
    for each in waits:
        case = _edited(case, each, replace(each, how="ask", topic="approval"))
    added = (
        Await(f"approval{number}", "ask", rng.choice([0, 0, 1]), topic="approval")
        for number in range(2 - len(waits))
    )
    return _edited(case, case.program, replace(case.program, body=(*added, *case.program.body)))


MISTAKES = fresh_key, clock, changed_argument, late_undo, repeated_answer


def _own(case, kind):
    """The parts of the root function, without those of its children."""
    foreign = {id(each) for each in parts_of(tuple(parts_of(case, Gather)), kind)}
    return [each for each in parts_of(case, kind) if id(each) not in foreign]


def _edited(value, old, new):
    if value is old:
        return new
    if isinstance(value, tuple):
        edited = tuple(_edited(each, old, new) for each in value)
        return value if edited == value else edited
    if not isinstance(value, Part):
        return value
    parts = {each.name: _edited(getattr(value, each.name), old, new) for each in fields(value)}
    return value if parts == vars(value) else replace(value, **parts)
