"""Cases whose books once depended on their spelling, their Python or an option of a call."""

from dataclasses import dataclass

from tests.programs.functions.drawing import OUTAGE
from tests.programs.language import (
    IDEMPOTENT,
    UNCHECKED,
    Act,
    Await,
    Call,
    Case,
    Error,
    Fail,
    Function,
    Notice,
    Reordered,
    Saga,
    Try,
    Work,
)


@dataclass(frozen=True)
class Example:
    case: Case
    postings: list
    """The names of the calls that the bank must have posted, in their order."""


def example(*body, postings, **faults):
    return Example(Case(Function(body, is_async=True), **faults), postings.split())


CHARGE, SHIP, REFUND, EMAIL = (
    Call(name, IDEMPOTENT, undo=IDEMPOTENT) for name in ("charge", "ship", "refund", "email")
)
WAIT, CANCEL, DEPLOY = Await("sleep", days=30), Act("cancel"), Act("deploy")

EXAMPLES = {
    "an email precedes the return of a saga's failure": example(
        Notice((Saga((CHARGE, Fail())),), EMAIL),
        postings="charge email refund_charge",
    ),
    "a saga fails after a literal question": example(
        Saga((CHARGE, Await("approval", "ask", days=0, question="Ship it?"), Fail())),
        postings="charge refund_charge",
    ),
    "a failure follows a completed saga": example(
        Saga((CHARGE, SHIP)),
        Fail(),
        postings="charge ship",
    ),
    "a cancellation follows a shipment whose reply was lost": example(
        CHARGE,
        Try((SHIP,), (REFUND,), catches="Cancelled", reraises=True),
        errors=(Error("ship", is_after=True),),
        script=(CANCEL,),
        postings="charge ship",
    ),
    "a handler refunds a charge whose reply was lost": example(
        CHARGE,
        Try((WAIT,), (REFUND,), catches="Cancelled", reraises=True),
        errors=(Error("charge", is_after=True),),
        script=(CANCEL,),
        postings="charge refund",
    ),
    "a saga refunds a charge after a long outage": example(
        Saga((CHARGE, WAIT)),
        errors=(Error("charge", is_after=True, times=OUTAGE),),
        script=(CANCEL,),
        postings="charge refund_charge",
    ),
    "a deploy inserts a call before a recorded idempotent payment": example(
        # A pair draws its UUIDs first, so the payment is the only record behind `ctx.since`.
        Reordered(CHARGE, Call("fee", change="since")),
        Work("work"),
        errors=(Error("work"),),
        strikes=(Act("deploy", amount=2),),
        postings="charge",
    ),
    "a deploy makes a call idempotent": example(
        Call("charge", UNCHECKED, change="idempotent"),
        WAIT,
        script=(DEPLOY,),
        postings="charge",
    ),
    "a deploy gives a call a key": example(
        Call("charge", change="key"),
        WAIT,
        script=(DEPLOY,),
        postings="charge",
    ),
}
