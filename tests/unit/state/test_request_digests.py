"""Which tasks and payloads count as one request."""

import json
from collections import OrderedDict
from dataclasses import asdict, dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import NamedTuple
from uuid import UUID, uuid4

import msgspec
import pytest
from pydantic import BaseModel, Field, HttpUrl, RootModel, TypeAdapter

from headwater.state.requests import ParsedJson, request_digests
from headwater.state.values.conversion import NO_TYPES, Stored, Types

NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)


class Size(Enum):
    SMALL = "s"
    LARGE = "l"


class Stamp(BaseModel):
    at: datetime = Field(default_factory=datetime.now)


class Order(BaseModel):
    item: str
    count: int = 1
    extras: list[str] = []
    reference: UUID = Field(default_factory=uuid4)
    stamp: Stamp = Field(default_factory=Stamp)


class Invoice(BaseModel):
    total: Decimal
    due: datetime = Field(alias="dueAt")
    size: Size
    tags: set[str]
    link: HttpUrl
    file: Path
    grace: timedelta
    scan: bytes
    lines: dict[int, float]


@dataclass
class Parcel:
    to: str
    price: Decimal = Decimal(5)
    notes: list[str] = field(default_factory=list)


@dataclass
class Approve:
    id: int


@dataclass
class Reject:
    id: int


class Point(NamedTuple):
    x: int
    y: int


class Event(msgspec.Struct, rename="camel", tag=True):
    user_id: int
    day: date


INVOICE_JSON = {
    "total": "9.90", "dueAt": "2026-01-02T12:00:00Z", "size": "s", "tags": ["a", "b", "c"],
    "link": "https://example.com/", "file": "/a", "grace": "PT1M30S", "scan": "x",
    "lines": {"1": 2},
}  # fmt: skip
INVOICE, ORDER, EVENT = Invoice(**INVOICE_JSON), Order(item="tea"), Event(1, NOON.date())


def edited():
    (order := Order(item="tea")).extras.append("milk")
    return order


def is_same(one, other, types=NO_TYPES):
    first, second = request_digests(one, types), request_digests(other, types)
    assert first.matches(second) == second.matches(first)
    return first.matches(second)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ({"a": 1, "b": 2}, OrderedDict(b=2, a=1)),
        ((1, [2.0]), [1.0, (2,)]),
        ({1: "a"}, {"1": "a"}),
        ({"b", "a"}, ["a", "b"]),
        (float("nan"), float("nan")),
        pytest.param(10**5000, 10**5000, id="huge"),
        ("\ud83d", "\ud83d"),
        (Decimal("9.90"), Decimal("9.9")),
        (Decimal("9.90"), "9.90"),
        (Decimal("9.90"), 9.9),
        (NOON, "2026-01-02T12:00:00Z"),
        (NOON, NOON.isoformat()),
        (NOON, NOON.astimezone(timezone(timedelta(hours=1)))),
        ({"size": Size.SMALL, "id": UUID(int=1)}, {"size": "s", "id": str(UUID(int=1))}),
        (ORDER, {"item": "tea"}),
        (ORDER, ORDER.model_dump()),
        (ORDER, ORDER.model_dump(mode="json")),
        (ORDER, Order.model_validate_json(ORDER.model_dump_json())),
        (ORDER, Order(item="tea")),
        (ORDER, Order(item="tea", count=1)),
        (Order(item="tea", count=1), {"item": "tea", "count": 1}),
        ([ORDER], [{"item": "tea"}]),
        (INVOICE, INVOICE.model_dump()),
        (INVOICE, INVOICE.model_dump(mode="json")),
        (INVOICE, json.loads(INVOICE.model_dump_json(by_alias=True))),
        (RootModel[list[int]]([1]), [1]),
        (Parcel("ann"), {"to": "ann"}),
        (Parcel("ann"), asdict(Parcel("ann"))),
        (Parcel("ann"), {"to": "ann", "price": "5", "notes": []}),
        (Parcel("ann", Decimal("9.90")), {"to": "ann", "price": "9.90"}),
        (Point(1, 2), [1, 2]),
        (EVENT, json.loads(msgspec.json.encode(EVENT))),
    ],
)
def test_equal_data_is_one_request(one, other):
    assert is_same(one, other)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (1, True),
        (1, "1"),
        (None, {}),
        ({"a": None}, {}),
        ([1, 2], [2, 1]),
        ("1.10", "1.1"),
        (2**53 + 1, float(2**53)),
        (Decimal("0.1"), Decimal("0.10000000000000000001")),
        (NOON, NOON.replace(tzinfo=None)),
        (Approve(7), Reject(7)),
        ([Approve(7), Reject(7)], [Reject(7), Approve(7)]),
        (ORDER, Order(item="tea", count=2)),
        (ORDER, {"item": "tea", "count": 2}),
        (ORDER, edited()),
        (ORDER, Order(item="tea", reference=uuid4())),
        (Parcel("ann"), Parcel("ann", notes=["fragile"])),
        (INVOICE, Invoice(**INVOICE_JSON | {"link": "https://example.org/"})),
    ],
)
def test_other_data_is_another_request(one, other):
    assert not is_same(one, other)


@pytest.mark.parametrize("value", [ORDER, Parcel("ann"), Point(1, 2), EVENT])
@pytest.mark.parametrize("is_named", [False, True])
def test_a_stored_form_is_the_request_of_its_value(value, is_named):
    types = Types([type(value)])
    assert is_same(value, Stored(types.store(value)[0]), types if is_named else NO_TYPES)


def test_the_same_json_is_one_request_whatever_its_validation_makes_of_it():
    @dataclass
    class Ticket:
        text: str
        id: UUID = field(default_factory=uuid4)

    def parsed(text):
        return ParsedJson(None, TypeAdapter(Ticket).validate_python({"text": text}), {"text": text})

    assert is_same(parsed("a"), parsed("a"))
    assert is_same(parsed("a"), {"text": "a"})
    assert not is_same(parsed("a"), parsed("b"))


def test_stored_digests_keep_their_meaning():
    """A change of these values would refuse the repetitions of stored requests."""
    assert request_digests({"a": [1.0, None]}, NO_TYPES, "pay").plain.hex() == "0fc244fb9504f56c"
    assert request_digests(Approve(7), NO_TYPES).typed.hex() == "68deb24fc316f14d"
