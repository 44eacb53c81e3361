"""What a generated case consists of. Its `repr` is Python that builds it again."""

from __future__ import annotations

from dataclasses import MISSING, dataclass, fields

KEYED, KEYLESS, IDEMPOTENT, QUERY = "keyed", "keyless", "idempotent", "query"
"""How a call is made. A query is idempotent, has no key, and moves no money."""


class Part:
    """Prints without its default values."""

    def __repr__(self):
        values = ((each, getattr(self, each.name)) for each in fields(self))
        shown = (
            repr(value) if each.default is MISSING else f"{each.name}={value!r}"
            for each, value in values
            if value != each.default
        )
        return f"{type(self).__name__}({', '.join(shown)})"


part = dataclass(frozen=True, repr=False)


@part
class Pay(Part):
    """A booking, which the bank refuses the first `refusals` times that it is asked. The program
    then runs `handler`, and continues, tries once more under the same key, or gives up.
    """

    name: str
    how: str = KEYED
    refusals: int = 0
    handler: tuple = ()
    then: str = "continue"
    withdraws: str = "first"
    """Before its handler, after it ("last"), or "never"."""


@part
class Together(Part):
    """Bookings in parallel. `handler` runs if the bank has refused any."""

    payments: tuple
    handler: tuple = ()


@part
class Refund(Part):
    """Undoes the booking `of`, if it stands."""

    name: str
    of: str
    how: str = KEYED


@part
class Work(Part):
    """Code that is no effect, and may raise."""

    name: str


@part
class Sleep(Part):
    """The next step runs from the top, and asks again for the effects that have a key."""

    name: str
    days: float = 1
    by_then: bool = False


@part
class Serve(Part):
    """Answers calls until a message tells it to continue."""

    name: str


@part
class Child(Part):
    """Waits for a child, which it runs again after each failure."""

    name: str
    program: Program


@part
class NextStep(Part):
    """Stores all results, and raises `state.step`, or else sets it to 0."""

    lowers: bool = False


@part
class Fail(Part):
    """Until the parent or the operator has seen the failure."""

    how: str = "returns"


@part
class Consult(Part):
    """Calls another agent from within the step. A Harness skips it."""

    name: str
    is_deferred: bool = False


@part
class Program(Part):
    """`clean_up`: its `on_failure` refunds all bookings, by calls of the kind `undoes`. One that
    "continues" also resets the state, and books under new keys; one that "stops" does not.
    """

    body: tuple
    is_async: bool = False
    decides: bool = False
    clean_up: str = ""
    undoes: str = KEYED


@part
class Error(Part):
    """The call or work `name` raises so many times, before or after the bank acts."""

    name: str
    is_after: bool = False
    times: int = 1


@part
class Act(Part):
    """What a caller or an operator does to the newest agent, or to the one before it. `amount` is
    a number of days, or the share of its past that a version leaves behind.
    """

    what: str
    amount: float = 0
    is_on_older: bool = False

    @property
    def goes_back(self):
        """Whether it chooses an earlier version."""
        return self.what.startswith(("restore", "fork"))


@part
class Case(Part):
    """`kills` are crash points, as a Harness numbers them."""

    program: Program | Function
    errors: tuple = ()
    kills: tuple = ()
    script: tuple = ()
    strikes: tuple = ()
    """Acts while a function runs. `amount` counts the starts of runs, and both ends of calls."""


# Functions also use `Work`, and `Fail`, which may also "reject": raise an exception to be caught.

CHECKED, UNCHECKED = "checked", "unchecked"
"""With `check=`, and without. An idempotent payment has a `ctx.uuid()`. A query asks a model."""

VARYING = {
    "uuid4": "str(uuid.uuid4())",
    "time": "time.time()",
    "random": "random.random()",
    "counter": "next(shop.functions.counter)",
}
"""Expressions whose value differs in each run. Using one is a mistake."""
TIMER = "timer"
TARGETS = ("argument", "data", "messages")
"""What a call may change by mistake."""


@part
class Function(Part):
    """Each of its turns runs `body`. It has a limit with so many `permits`, unless that is 0."""

    body: tuple
    is_async: bool = False
    turns: int = 1
    max_attempts: int | None = None
    permits: int = 0
    limits: str = "calls"
    """What needs a permit: "calls" outside of handlers, "all calls", or whole "tasks"."""
    limits_sagas: bool = False
    """Whether each saga is within another limit, which has permits for all."""
    spelling: str = "inline"
    """How it is written; a key of `SPELLINGS`."""
    asks_model: bool = False
    """Whether its queries use `ctx.model`, and not `ctx.read`."""

    def method_for(self, call):
        """A model's calls are identified by their order, so the deploy changes none of them."""
        if call.how != QUERY:
            return "run"
        return "model" if self.asks_model and not call.change else "read"


@part
class Call(Part):
    """It gets the model's last answer. In a saga, a call of the kind `undo` refunds a payment.
    `change` is what the deploy does to it, and `ticks` how long it takes; with 0 it is not async.
    The changes "idempotent" and "key" add that option, and are not drawn.
    By mistake, its idempotency key `varies` as one of `VARYING`, or it `alters` one of `TARGETS`.
    """

    name: str
    how: str = CHECKED
    refusals: int = 0
    undo: str = CHECKED
    has_key: bool = False
    change: str = ""
    ticks: int = 1
    varies: str = ""
    alters: str = ""

    def exists(self, *, is_new):
        return self.change not in (("remove",) if is_new else ("insert", "since"))

    @property
    def feeds(self):
        """Whether later calls get its result. The deploy changes the arguments of no other call."""
        return self.how == QUERY and self.change not in ("remove", "insert", "since")

    @property
    def diverges(self):
        """Whether the deploy pauses a waiting turn that has passed it, in a saga or outside."""
        return {
            "remove": self.how != QUERY,
            "arguments": not self.has_key,
        }.get(self.change, self.change in ("insert", "rename"))


@part
class Reordered(Part):
    """Two payments that the deploy swaps."""

    first: Call
    second: Call


@part
class Saga(Part):
    body: tuple


@part
class Belated(Part):
    """A mistake in a saga: the `undo` lines of these statements follow the last of them."""

    body: tuple


@part
class Look(Part):
    """A mistake: it reads one of `VARYING`, or races a call against a `TIMER` of asyncio."""

    name: str
    source: str
    publishes: bool = False


@part
class Try(Part):
    """`catches` names a class, or is "finally"."""

    body: tuple
    handler: tuple = ()
    catches: str = "Refused"
    reraises: bool = False


@part
class Notice(Part):
    """A helper runs `body`. Its caller makes `call`, and then returns the helper's `Failed`, if
    there is one. It is not drawn.
    """

    body: tuple
    call: Call


@part
class Parallel(Part):
    branches: tuple
    by: str = "gather"


@part
class Await(Part):
    """A "sleep", "ask" or "receive". The last two get an answer only if `days` is 0."""

    name: str
    how: str = "sleep"
    days: float = 1
    question: str = ""
    """With a question, an "ask" is written with literal arguments. It is not drawn."""
    topic: str = ""
    """A name that questions share. By mistake, the operator answers by it, and repeats answers."""

    @property
    def is_answered(self):
        return bool(self.topic or not self.days)


@part
class Gather(Part):
    """Spawns functions, and waits for them; with `days`, only so long."""

    name: str
    children: tuple
    days: float = 0
    cancel_rest: bool = False


def parts_of(value, kinds):
    """All parts of these kinds, at any depth."""
    if isinstance(value, kinds):
        yield value
    if isinstance(value, tuple | Part):
        for each in value if isinstance(value, tuple) else vars(value).values():
            yield from parts_of(each, kinds)
