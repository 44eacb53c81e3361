"""Draws a case from a seed, and shrinks one that fails."""

import random
from dataclasses import MISSING, fields, replace

from tests.programs.language import (
    IDEMPOTENT,
    KEYED,
    KEYLESS,
    QUERY,
    Act,
    Await,
    Belated,
    Case,
    Child,
    Consult,
    Error,
    Fail,
    Look,
    NextStep,
    Parallel,
    Part,
    Pay,
    Program,
    Refund,
    Saga,
    Serve,
    Sleep,
    Together,
    Try,
    Work,
    parts_of,
)  # fmt: skip

WAYS = (KEYED, KEYED, KEYLESS, IDEMPOTENT)
ACTS = {
    "call": 2, "call deferred": 5, "approve": 4, "go": 1, "pass": 4, "kill": 1, "drain": 1,
    "restore": 2, "restore and undo": 1, "fork": 2, "fork with later effects": 1, "import": 1,
    "replace": 1,
}  # fmt: skip


def draw(seed):
    """Each seed has only some features: all at once would hide what needs one undisturbed."""
    return Author(random.Random(f"program {seed}")).case()


class Author:
    def __init__(self, rng):
        self.rng, self.count, self.fallible = rng, 0, []
        shares = {Together: 1, Work: 1, Sleep: 2, Serve: 2, Child: 1, NextStep: 2, Consult: 0.5}
        self.shares = {Pay: 5} | {kind: n for kind, n in shares.items() if rng.random() < 0.6}

    def case(self):
        rng, program = self.rng, self.program(depth=0)
        names = rng.sample(self.fallible, min(len(self.fallible), rng.choice([0, 1, 2, 3])))
        errors = (Error(name, rng.random() < 0.5, rng.choice([1, 2, 2, 3])) for name in names)
        kills = [rng.randrange(5 * self.count + 5) for _ in range(rng.choice([0, 1, 2, 4]))]
        kills += [each + rng.randint(1, 4) for each in kills if rng.random() < 0.3]
        acts = {what: n for what, n in ACTS.items() if rng.random() < 0.6} or ACTS
        chosen = rng.choices(list(acts), list(acts.values()), k=rng.choice([0, 2, 5, 9]))
        if rng.random() < (0.5 if program.clean_up else 0.1):
            chosen += [
                "finish",
                rng.choice(["restore", "restore", "fork", "fork with later effects"]),
            ]
        return Case(program, tuple(errors), tuple(sorted(set(kills))), tuple(map(self.act, chosen)))

    def act(self, what):
        amount = self.rng.choice([0, 2, 8, 30]) if what == "pass" else round(self.rng.random(), 2)
        has_amount = what.startswith(("pass", "restore", "fork", "replace"))
        return Act(what, amount * has_amount * (self.rng.random() < 0.7), self.rng.random() < 0.2)

    def name(self, stem, *, is_fallible=False):
        self.count += 1
        self.fallible += [f"{stem}{self.count}"] * is_fallible
        return f"{stem}{self.count}"

    def program(self, depth):
        rng, booked = self.rng, []
        body = list(self.block(rng.randint(2, 3 if depth else 7), booked, depth, is_top=True))
        clean_up = rng.choice(["", "", "stops", "continues"])
        self.fallible += ["undo"] * bool(clean_up)
        if rng.random() < (0.8 if clean_up else 0.2):
            failure = Fail(rng.choice(["returns", "then", "raises"]))
            body.insert(rng.randint(len(body) // 2, len(body)), failure)
        undoes = rng.choice(WAYS) if clean_up else KEYED
        return Program(tuple(body), rng.random() < 0.5, rng.random() < 0.5, clean_up, undoes)

    def block(self, length, booked, depth, *, is_top=False):
        barred = {Serve, Child} if depth else set()
        barred |= set() if is_top else {NextStep, Serve}
        shares = {kind: n for kind, n in self.shares.items() if kind not in barred}
        shares |= {} if is_top or not booked else {Refund: 8}
        kinds = self.rng.choices(list(shares), list(shares.values()), k=length)
        return tuple(self.statement(kind, booked, depth, is_top) for kind in kinds)

    def statement(self, kind, booked, depth, is_top):
        rng = self.rng
        if kind is Pay:
            return self.pay(booked, depth, may_handle=is_top or rng.random() < 0.2)
        if kind is Together:
            payments = tuple(self.pay(booked, depth) for _ in range(rng.randint(2, 3)))
            return Together(payments, self.block(rng.randint(0, 2) * is_top, booked, depth))
        if kind is Refund:
            name = self.name("refund", is_fallible=True)
            self.fallible.append(name)  # twice as likely
            return Refund(name, rng.choice(booked), rng.choice(WAYS))
        return {
            Work: lambda: Work(self.name("work", is_fallible=True)),
            Sleep: lambda: Sleep(self.name("sleep"), rng.choice([0.1, 8, 30]), rng.random() < 0.5),
            Serve: lambda: Serve(self.name("serve")),
            Child: lambda: Child(self.name("child"), self.program(depth + 1)),
            NextStep: lambda: NextStep(rng.random() < 0.2),
            Consult: lambda: Consult(self.name("consult"), rng.random() < 0.5),
        }[kind]()

    def pay(self, booked, depth, *, may_handle=False):
        rng = self.rng
        pay = Pay(self.name("pay", is_fallible=True), rng.choice([*WAYS, *WAYS, QUERY]))
        if rng.random() < 0.35:
            pay = replace(pay, refusals=rng.choice([1, 1, 2]))
        if pay.refusals and may_handle:
            then = rng.choice(["continue", "continue", "retry", "give up"])
            withdraws = rng.choice(["first", "first", "last", *["never"] * (then != "retry")])
            handler = self.block(rng.randint(0, 3), booked, depth)
            pay = replace(pay, handler=handler, then=then, withdraws=withdraws)
        booked += [pay.name] * (pay.how != QUERY)
        return pay


def shrink(case, fails):
    """The case without any part that it does not need for `fails(case)`."""
    while (smaller := next(filter(fails, _simpler(case)), None)) is not None:
        case = smaller
    return case


def _simpler(value):
    if isinstance(value, tuple):
        for at, each in enumerate(value):
            yield value[:at] + value[at + 1 :]
            if isinstance(each, Together):
                yield value[:at] + each.payments + value[at + 1 :]
            is_needed = isinstance(each, Saga) and any(type(s) is Belated for s in each.body)
            if isinstance(each, Saga | Try | Belated) and not is_needed:
                yield value[:at] + each.body + value[at + 1 :]
        for at, each in enumerate(value):
            yield from ((*value[:at], simpler, *value[at + 1 :]) for simpler in _simpler(each))
    elif isinstance(value, Part):
        for field in reversed(fields(value)):
            now = getattr(value, field.name)
            is_needed = field.name == "is_async" and any(parts_of(value, Parallel | Look))
            is_needed |= field.name == "how" and isinstance(value, Await) and value.is_answered
            is_needed |= field.name == "publishes" and value.source == "counter"
            if field.default is not MISSING and now != field.default and not is_needed:
                yield replace(value, **{field.name: field.default})
            yield from (replace(value, **{field.name: each}) for each in _simpler(now))
