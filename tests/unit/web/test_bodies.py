"""An invalid body costs few errors, whatever its containers."""

import json
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from typing import Annotated, Any, Literal, NamedTuple

import pydantic
import pytest
from pydantic import BaseModel, BeforeValidator, Field, RootModel
from typing_extensions import TypedDict

import headwater
from headwater.web import Exposed
from headwater.web.bodies import BodyType
from headwater.web.responses import RequestRefused

ITEMS = ["x"] * 200
ENTRIES = dict.fromkeys(map(str, range(200)), "x")


@headwater.function
def importer(ctx, task):
    pass


def parse(declared, value):
    return BodyType(Exposed(importer), declared).parse(json.dumps(value).encode(), "body").value


def refusal(declared, value):
    with pytest.raises(RequestRefused) as caught:
        parse(declared, value)
    return str(caught.value)


class Batch(BaseModel):
    kind: Literal["batch"] = "batch"
    type: list[int] = []
    default: list[int] = []
    parts: list[Batch] = []
    shape: dict[str, Any] = {"type": "list", "items_schema": {}}


class Other(BaseModel, extra="forbid"):
    kind: Literal["other"]


class Keyed(TypedDict):
    rows: list[int]


class Pair(NamedTuple):
    rows: list[int]


@dataclass
class Plain:
    rows: list[int]


SEQUENCES = list[int], tuple[int, ...], set[int], frozenset[int], deque[int], Sequence[int]
MAPPINGS = dict[str, int], Mapping[str, int], OrderedDict[str, int], defaultdict[str, int]


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        *((each, ITEMS) for each in SEQUENCES),
        *((each, ENTRIES) for each in (*MAPPINGS, Counter[str], dict[date, Any])),
        (list[int] | None, ITEMS),
        (list[int] | set[float], ITEMS),
        (Annotated[list[int], BeforeValidator(list)], ITEMS),
        (Keyed, {"rows": ITEMS}),
        (Pair, [ITEMS]),
        (Plain, {"rows": ITEMS}),
    ],
)
def test_a_container_is_left_at_its_first_error(declared, value):
    detail = refusal(declared, value)
    assert "errors" not in detail and detail.count(";") < 2


@pytest.mark.skipif(pydantic.VERSION.startswith("2.12."), reason="it uses a model's own validator")
@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (RootModel[list[int]], ITEMS),
        (Batch, {"type": ITEMS}),
        (Batch, {"default": ITEMS}),
        (Batch, {"parts": [{"parts": [{"type": ITEMS}] * 2}]}),
        (Annotated[Batch | Other, Field(discriminator="kind")], {"kind": "batch", "type": ITEMS}),
    ],
)
def test_so_is_one_in_a_model(declared, value):
    detail = refusal(declared, value)
    assert "[0]" in detail and ";" not in detail


def test_a_default_that_looks_like_a_schema_is_unchanged():
    assert parse(Batch, {}) == Batch()


def test_many_unknown_keys_are_counted():
    assert refusal(Other, {"kind": "other", **ENTRIES}).startswith("body: it has 200 errors")


def test_items_after_a_date_are_still_checked_strictly():
    pairs = Annotated[list[dict[date, int]], BeforeValidator(list)]
    assert "integer" in refusal(pairs, [{"2027-01-01": 1}, {"2027-01-01": "1"}])
