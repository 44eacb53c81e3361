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


@part
class Case(Part):
    """`kills` are crash points, as a Harness numbers them."""

    program: Program
    errors: tuple = ()
    kills: tuple = ()
    script: tuple = ()
