"""What a function gets back of a call's exception, and of a result's class."""

import threading
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import Enum, StrEnum
from typing import Annotated

import pytest
from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator
from pydantic_core import PydanticCustomError

import headwater
from tests.unit.functions.books import running


class Reason(Enum):
    FUNDS = 1


class Card(StrEnum):
    DEBIT = "debit"


@dataclass
class Login:
    password: str


class Declined(Exception):
    connection = None

    def __init__(self, *args, **attributes):
        super().__init__(*args)
        vars(self).update(attributes)


def caught(error, function, read=lambda each: each, raises=None):
    """What the first run and a rerun see of an error; else the step's last error."""
    seen, requests = [], []

    def call():
        requests.append(1)
        raise error

    async def work(ctx):
        try:
            await ctx.read(call, raises=raises or type(error))
        except type(error) as refusal:
            seen.append(read(refusal))
        await ctx.sleep("1s")

    with running(work, function) as h:
        h.advance("1m")
        assert requests == [1]
        stored = h.state("o").tool_contexts
        return seen or h.errors[-1], h.status("o"), str(stored)


@pytest.mark.parametrize(
    "value",
    [
        Decimal("1.50"),
        Reason.FUNDS,
        Card.DEBIT,
        (1, date(2030, 1, 2)),
        {1: [Reason.FUNDS]},
        b"\xff",
    ],
    ids=repr,
)
def test_a_refusal_keeps_what_a_state_can_hold(function, value):
    seen, status, _ = caught(Declined(value, why=value), function)
    assert status == "done"
    assert [(type(e), repr(e.why), repr(e.args[0])) for e in seen] == [
        (Declined, repr(value), repr(value))
    ] * 2


def test_a_refusal_keeps_its_slots(function):
    @dataclass(slots=True)
    class Short(Exception):
        amount: Decimal

    assert caught(Short(Decimal(3)), function, lambda each: each.amount)[0] == [Decimal(3)] * 2


def test_credentials_and_unnamed_objects_are_not_stored(function):
    sent = {"Authorization": "hunter2", "amount": Decimal(1)}
    seen, _, stored = caught(Declined(sent=[sent], login=Login("hunter2")), function)
    assert "hunter2" not in stored
    assert [vars(each) for each in seen] == [{"sent": [{"amount": Decimal(1)}]}] * 2


@pytest.mark.parametrize("name", ["lock", "connection"])
def test_reading_a_lost_attribute_pauses_the_agent_and_names_it(function, name):
    error = Declined(**{name: threading.Lock()})
    problem, status, _ = caught(error, function, lambda each: getattr(each, name))
    assert status == "paused"
    assert f"the recorded Declined has no attribute {name!r}" in str(problem)


def test_another_bug_in_a_handler_is_not_taken_for_the_refusal(function):
    problem, status, _ = caught(Declined(), function, lambda each: each.args.first)
    assert (type(problem), status) == (AttributeError, "failing")


class Stay(BaseModel):
    nights: Annotated[int, Field(gt=0)]
    price: Annotated[Decimal, Field(le=Decimal(9))] = Decimal(1)
    guests: list[str] = []

    @field_validator("guests")
    @classmethod
    def check_guests(cls, guests):
        if len(guests) == 1:
            raise ValueError("nobody stays alone")
        raise PydanticCustomError("crowd", "{count} are too many", {"count": len(guests)})


class HiddenStay(Stay):
    model_config = ConfigDict(hide_input_in_errors=True)


@pytest.mark.parametrize("raises", [ValidationError, ValueError])
@pytest.mark.parametrize(
    "validate",
    [
        lambda: Stay.model_validate_json('{"nights": "a few", "price": "10"}'),
        lambda: Stay.model_validate_json('{"nights": '),
        lambda: Stay.model_validate({"nights": 0, "guests": ["a"]}),
        lambda: Stay.model_validate({"guests": ["a", "b"], "text": "x" * 50_000}),
        lambda: HiddenStay.model_validate({"nights": "hunter2"}),
    ],
)
def test_a_validation_error_comes_back_whole(function, validate, raises):
    with pytest.raises(ValidationError) as raised:
        validate()

    def parts(error):
        return str(error), [(each["type"], each["loc"]) for each in error.errors()]

    seen, status, stored = caught(raised.value, function, parts, raises)
    assert (seen, status) == ([parts(raised.value)] * 2, "done")
    assert "hunter2" not in stored


@dataclass
class Plan:
    name: str


@dataclass
class Stop:
    town: str


@dataclass
class Tour(Plan):
    stops: list[Stop]


class Reply(BaseModel):
    text: str


def tour() -> list[Plan]:
    return [Tour("north", [Stop("Leeds")])]


def reply() -> BaseModel:
    return Reply(text="yes")


@pytest.mark.parametrize("call", [tour, reply])
def test_a_result_may_be_a_subclass_of_its_annotation(function, call):
    seen = []

    async def work(ctx):
        seen.append(await ctx.run(call))
        await ctx.sleep("1s")

    with running(work, function) as h:
        h.crash()
        h.advance("1m")
    assert seen == [call()] * 2


def test_an_unrelated_class_is_still_not_loaded(function):
    def wrong() -> Plan:
        return Login("")

    async def work(ctx):
        await ctx.run(wrong)

    with running(work, function) as h:
        assert isinstance(h.errors[0], headwater.CodeMismatch)
        assert "Login is not named" in str(h.errors[0])
