"""Draws a case with a function from a seed."""

import random
from dataclasses import replace

from tests.programs.drawing import Author
from tests.programs.functions.mistakes import mistaken
from tests.programs.functions.spellings import SPELLINGS, spelled
from tests.programs.language import (
    CHECKED,
    IDEMPOTENT,
    QUERY,
    UNCHECKED,
    Act,
    Await,
    Call,
    Case,
    Error,
    Fail,
    Function,
    Gather,
    Parallel,
    Reordered,
    Saga,
    Try,
    Work,
    parts_of,
)

WAYS = (CHECKED, CHECKED, CHECKED, IDEMPOTENT, IDEMPOTENT, UNCHECKED)
CHANGES = ("edit", "insert", "since", "remove", "rename", "arguments", "arguments", "reorder")
ACTS = {
    "cancel": 2, "kill": 1, "drain": 1, "restore": 3, "restore and undo": 1, "fork": 2,
    "fork with later effects": 1, "import": 1, "finish": 1,
}  # fmt: skip
OUTAGE = 11
"""More errors than a child's attempts and its clean-up's repetitions together."""
BARRED = {
    "child": {Gather},
    "plain": {Parallel},
    "branch": {Await, Gather, Parallel, Fail, Work},
    "handler": {Gather, Parallel, Fail, Try},
    "clean-up": {Saga, Work},
}
"""What is not drawn in each kind of place."""


def draw_function(seed, spelling=None):
    return _with_mistake(draw_correct(seed, spelling), seed)


def draw_correct(seed, spelling=None):
    case = FunctionAuthor(random.Random(f"function {seed}")).case()
    return spelled(case, spelling or spelling_of(seed))


def draw_crowd(seed, spelling=None):
    case = CrowdAuthor(random.Random(f"crowd {seed}")).case()
    return _with_mistake(spelled(case, spelling or spelling_of(seed)), seed)


def _with_mistake(case, seed):
    """Mistakes have their own random stream, so they change nothing else in a seed's case."""
    return mistaken(case, random.Random(f"mistake {seed}"))


def spelling_of(seed):
    """It is not drawn, so a seed has the same program in each spelling."""
    return list(SPELLINGS)[seed % len(SPELLINGS)]


class FunctionAuthor(Author):
    barred = BARRED

    def __init__(self, rng):
        super().__init__(rng)
        shares = {Try: 2, Parallel: 2, Gather: 0.7, Fail: 0.7, Work: 0.4}
        self.shares = {Call: 6, Saga: 2, Await: 2}
        self.shares |= {
            k: n * rng.choice([1, 1, 3]) for k, n in shares.items() if rng.random() < 0.6
        }
        self.change = rng.choice(CHANGES) if rng.random() < 0.5 else ""
        """Until a call has got it."""

    def case(self):
        rng, deploys, function = self.rng, bool(self.change), self.function(set())
        names = rng.sample(self.fallible, min(len(self.fallible), rng.choice([0, 1, 2, 4])))
        errors = tuple(Error(name, rng.random() < 0.5, rng.choice([1, 2, 3])) for name in names)
        kills = [rng.randrange(4 * self.count + 5) for _ in range(rng.choice([0, 1, 2, 4]))]
        kills += [each + rng.randint(1, 4) for each in kills if rng.random() < 0.3]
        acts = {"go": 4} | {what: n for what, n in ACTS.items() if rng.random() < 0.5}
        script = rng.choices(list(acts), list(acts.values()), k=rng.choice([0, 1, 2, 4]))
        during = ["cancel"] * (rng.random() < 0.3)
        if deploys:
            (script if rng.random() < 0.7 else during).insert(rng.choice([0, 0, 1, 2]), "deploy")
        strikes = tuple(Act(what, rng.randrange(2 * self.count + 1)) for what in during)
        script = tuple(map(self.act, script))
        payments = [each.name for each in parts_of(function, Call) if each.how == IDEMPOTENT]
        if payments and rng.random() < 0.2:
            down = rng.sample(payments, min(len(payments), rng.choice([1, 1, 2])))
            errors += tuple(Error(name, rng.random() < 0.7, OUTAGE) for name in down)
        function = replace(function, permits=rng.choice([0, 0, 0, 0, 0, 0, 1, 2]))
        # A restored turn asks its model again, and the judge allows a payment only one plan.
        function = replace(function, asks_model=not any(each.goes_back for each in script))
        return Case(function, errors, tuple(sorted({*kills})), script, strikes)

    def function(self, place):
        rng, is_async = self.rng, self.rng.random() < 0.6
        is_child, place = bool(place), place | (set() if is_async else {"plain"})
        waits = not is_child and self.change
        body = self.statements(*((1, 2) if is_child else (1, 3)), place, int(is_child))
        body += (self.one(Await, place, 0), self.call(place)) if waits else ()
        body = (Saga(body),) if rng.random() < 0.35 else body
        turns = rng.choice([1, 1, 1, 2, 3]) if self.count < 7 else 1
        return Function(body, is_async, turns, rng.choice([2, 4]) if is_child else None)

    def statements(self, fewest, most, place, depth):
        barred = {kind for each in place for kind in self.barred.get(each, ())}
        barred |= {Saga, Try, Parallel, Gather} if depth > 2 or self.count > 6 else set()
        shares = {kind: n for kind, n in self.shares.items() if kind not in barred}
        kinds = self.rng.choices(
            list(shares), list(shares.values()), k=self.rng.randint(fewest, most)
        )
        kinds.sort(key=lambda kind: kind is Fail)
        return tuple(self.one(kind, place, depth + 1) for kind in kinds)

    def one(self, kind, place, depth):
        rng = self.rng

        def wait():
            how = rng.choice(["sleep", "ask", "receive"])
            return Await(self.name(how), how, rng.choice([1, 30, *[0, 0, 0] * (how != "sleep")]))

        def parallel():
            branches = [
                self.statements(1, 2, place | {"branch"}, depth) for _ in range(rng.randint(2, 3))
            ]
            return Parallel(tuple(branches), rng.choice(["gather", "group"]))

        def gather():
            children = tuple(self.function({"child"}) for _ in range(rng.randint(1, 2)))
            return Gather(
                self.name("gather"), children, rng.choice([0, 0.5, 20]), rng.random() < 0.6
            )

        failures = [
            "returns",
            *["raises"] * ("child" in place),
            *["rejects"] * 9 * ("Rejected" in place),
        ]
        return {
            Call: lambda: self.changed(self.call(place), place),
            Saga: lambda: Saga(self.statements(1, 3, place, depth)),
            Try: lambda: self.attempt(place, depth),
            Work: lambda: Work(self.name("work", is_fallible=True)),
            Fail: lambda: Fail(rng.choice(failures)),
            Await: wait, Parallel: parallel, Gather: gather,
        }[kind]()  # fmt: skip

    def attempt(self, place, depth):
        rng, others = self.rng, ["Cancelled", "Rejected"] * ("branch" not in place)
        catches = rng.choice(["Refused", "Refused", "finally", *others])
        body = self.statements(1, 2, place | {catches}, depth)
        if catches == "Rejected":
            body = (Saga((*body, Fail("rejects"))),)
        inner = {"handler", *["clean-up"] * (catches in ("finally", "Cancelled"))}
        reraises = catches in ("Refused", "Cancelled") and rng.random() < 0.3
        return Try(body, self.statements(0, 2, place | inner, depth), catches, reraises)

    def call(self, place, how=None):
        rng, how = self.rng, how or self.rng.choice([*WAYS, QUERY, QUERY])
        name = self.name("model" if how == QUERY else "pay", is_fallible=True)
        self.fallible += [f"refund_{name}"] * (how != QUERY)
        share = 0 if how == QUERY or "clean-up" in place else 0.4 if "Refused" in place else 0.12
        refusals = rng.choice([1, 9]) * (rng.random() < share)
        # Threads in parallel would keep a seed from repeating its run.
        ticks = rng.choice([1, 5, 25] if "branch" in place else [0, 1, 1])
        return Call(name, how, refusals, rng.choice(WAYS), rng.random() < 0.3, ticks=ticks)

    def changed(self, call, place):
        is_barred = "child" in place or (self.change == "since" and "branch" in place)
        if not self.change or is_barred or self.rng.random() < 0.4:
            return call
        change, self.change = self.change, ""
        if change == "reorder":
            pair = (self.call(place | {"clean-up"}, self.rng.choice(WAYS)) for _ in range(2))
            return Reordered(*pair)
        return replace(call, change=change, refusals=0)


class CrowdAuthor(FunctionAuthor):
    """Tasks with sagas compete for permits, the function catches their refusal, and it waits."""

    barred = BARRED | {"branch": BARRED["branch"] - {Parallel}}

    def __init__(self, rng):
        super().__init__(rng)
        self.change = self.change if rng.random() < 0.3 else ""
        self.shares = {Call: 4, Saga: 4, Try: rng.choice([0, 2]), Parallel: rng.choice([0, 0, 2])}

    def case(self):
        rng, case = self.rng, super().case()
        limits = rng.choice(["calls", "all calls", "tasks"])
        program = replace(case.program, permits=rng.choice([0, 1, 1, 2]), limits=limits)
        script = case.script[: rng.choice([0, 1, 2])] + (Act("cancel"),) * (rng.random() < 0.7)
        program = replace(program, limits_sagas=rng.random() < 0.5)
        return replace(case, program=program, script=script)

    def function(self, place):
        tasks = self.one(Parallel, {"Refused"}, 1)
        tasks = Saga((tasks,)) if self.rng.random() < 0.4 else tasks
        body = Try((tasks,), self.statements(0, 1, {"handler"}, 2)), self.one(Await, place, 0)
        return Function((Saga(body),) if self.rng.random() < 0.3 else body, is_async=True)
