"""A shared state loses neither a value that a callback returns, nor one that no writer has read."""

import asyncio
import copy
import math
from dataclasses import dataclass, replace

import pytest
from pydantic import BaseModel

import headwater
from headwater import plain
from headwater.errors import ChangeRejected
from headwater.shared import MULTI_VALUE
from headwater.testing import Harness

FIELDS = {"count": 1, "status": "open", "tasks": [{"title": "map", "status": "new"}]}


@pytest.fixture
def hw():
    with Harness() as harness:
        yield harness.hw


@pytest.fixture
def board(hw):
    made = hw.shared("board")
    made.write(FIELDS)
    return made


def edit_copy(make, edit):
    def callback(data):
        edit(made := make(data))
        return made

    return callback


def add_owner(data):
    data["owner"] = "ann"


def after(edit, result):
    """A callback that edits in place, and then returns ``result(data)``."""
    return lambda data: (edit(data), result(data))[1]


def count(data):
    data["count"] += 1


def fill_default(data):
    tags = data.get("tags", [])
    tags.append("urgent")
    return {"tags": tags}


LOST = {
    "spread": lambda data: {**data, "count": data["count"] + 1},
    "union": lambda data: data | {"owner": "ann"},
    "one field": lambda data: {"count": data["count"] + 1},
    "with a new one": lambda data: {"count": data["count"] + 1, "owner": "ann"},
    "a missing one": lambda data: {"visits": data.get("visits", 0) + 1},
    "a filled default": fill_default,
    "a default": lambda data: {**data, "visits": data.get("visits", 0)},
    "constant": lambda _: {"owner": "ann"},
    "empty": lambda _: {},
    "omission": lambda data: {name: value for name, value in data.items() if name != "count"},
    "plain copy": edit_copy(plain, add_owner),
    "deep copy": edit_copy(copy.deepcopy, lambda made: made["tasks"].clear()),
    "copy": edit_copy(lambda data: data.copy(), lambda made: made.pop("status")),
    "edit, spread": after(count, lambda data: {**data, "owner": "ann"}),
    "edit, same field": after(count, lambda data: {**data, "count": 7}),
    "edit, other field": after(count, lambda _: {"status": "closed"}),
}


@pytest.mark.parametrize("name", LOST)
def test_a_callback_that_returns_new_values_is_refused(board, name):
    with pytest.raises(ChangeRejected, match="in place"):
        board.update(LOST[name])
    assert board.read() == FIELDS


@pytest.mark.parametrize("name", ["union", "a missing one", "constant", "plain copy"])
def test_also_as_the_first_write(hw, name):
    with pytest.raises(ChangeRejected, match="in place"):
        hw.shared("new").update(LOST[name])


def test_also_in_a_transaction_and_in_a_task(hw, board):
    with pytest.raises(ChangeRejected, match="'count'"), hw.transaction() as tx:
        board.update(LOST["edit, same field"], transaction=tx)
    with pytest.raises(ChangeRejected, match="'count'"):
        asyncio.run(headwater.AsyncClient(hw).shared("board").update(LOST["spread"]))
    assert board.read() == FIELDS


def former(edit):
    return lambda data: (plain(dict(data)), edit(data))[0]


RESULTS = {
    "popped item": (lambda data: data["tasks"].pop(), FIELDS["tasks"][0]),
    "item": (lambda data: data["tasks"][0], FIELDS["tasks"][0]),
    "query": (lambda data: {"n": len(data["tasks"])}, {"n": 1}),
    "query of all": (lambda data: {"names": list(data)}, {"names": list(FIELDS)}),
    "query of a copy": (lambda data: {"n": len(plain(data))}, {"n": 3}),
    "selection": (lambda data: {"count": data["count"]}, {"count": 1}),
    "default": (lambda data: {"visits": data.get("visits", 0)}, {"visits": 0}),
    "empty default": (lambda data: data.get("options", {}), {}),
    "argument": (lambda data: data, FIELDS),
    "copy": (dict, FIELDS),
    "edited copy": (after(count, dict), {**FIELDS, "count": 2}),
    "report": (after(count, lambda _: {"count": "raised", "ok": 1}), {"count": "raised", "ok": 1}),
    "former values": (former(count), FIELDS),
    "before an addition": (former(add_owner), FIELDS),
    "drained": (former(lambda data: data.clear()), FIELDS),
    "in a tuple": (lambda _: ({"count": 7},), ({"count": 7},)),
}


@pytest.mark.parametrize("name", RESULTS)
def test_a_callback_may_return_a_result(board, name):
    callback, expected = RESULTS[name]
    assert board.update(callback) == expected


@dataclass
class Plan:
    is_done: bool = False


class Board(BaseModel):
    plan: Plan
    later: list[Plan]
    count: int


@pytest.fixture
def plans():
    with Harness(types=[Plan]) as harness:
        made = harness.hw.shared("plans")
        made.write(plan=Plan(), later=[Plan(True)], count=1)
        yield made


@pytest.mark.parametrize(
    ("callback", "field"),
    [
        (lambda data: replace(data["plan"], is_done=True), "plan"),
        (lambda data: Board(**plain(data)).model_copy(update={"count": 2}), "count"),
    ],
)
def test_a_callback_that_returns_a_new_object_is_refused(plans, callback, field):
    with pytest.raises(ChangeRejected, match=f"in '{field}', but"):
        plans.update(callback)


@pytest.mark.parametrize(
    ("callback", "expected"),
    [
        (lambda data: replace(data["plan"]), Plan()),
        (lambda data: data["plan"] and data["later"][0], Plan(True)),
        (lambda data: Plan(data["count"] > 0), Plan(True)),
        (lambda data: Board(**plain(data)), Board(plan=Plan(), later=[Plan(True)], count=1)),
        (lambda data: (data["plan"], data.update(plan=Plan(True)))[0], Plan()),
    ],
)
def test_a_callback_may_return_an_object_as_a_result(plans, callback, expected):
    assert plans.update(callback) == expected


def test_a_field_that_differs_from_itself_is_not_altered(board):
    board.write(ratio=[math.nan])
    assert math.isnan(board.update(plain)["ratio"][0])


@pytest.fixture
def titles(hw):
    """Reads the values of a field that two writers have set."""
    ann, bob = (hw.shared("report", conflicts=MULTI_VALUE) for _ in range(2))
    ann.write(title="Nile")
    bob.write(title="Amazon")
    return lambda: hw.shared("report").read_all()["title"]


@pytest.mark.parametrize(
    ("change", "left"),
    [
        (lambda state: state.write(title="Congo"), ["Nile", "Congo"]),
        (lambda state: state.update(lambda data: data.update(title="Congo")), ["Nile", "Congo"]),
        (lambda state: state.delete("title"), ["Nile"]),
    ],
)
def test_a_value_that_read_has_hidden_stays(hw, titles, change, left):
    cat = hw.shared("report", conflicts=MULTI_VALUE)
    assert cat.read() == {"title": "Amazon"}
    change(cat)
    assert titles() == left


def test_read_does_not_forget_what_read_all_has_shown(hw, titles):
    cat = hw.shared("report", conflicts=MULTI_VALUE)
    cat.read_all()
    cat.read()
    assert cat.write(title="Congo") == ()
    assert titles() == ["Congo"]


def test_an_update_keeps_unread_values_under_any_rule(hw, titles):
    hw.shared("report").update(lambda data: data.update(title=data["title"] + "!"))
    assert titles() == ["Nile", "Amazon!"]


@pytest.mark.parametrize(("reads", "left"), [(False, "Amazon Nile Congo"), (True, "Nile Congo")])
def test_a_custom_function_gets_every_unread_value(hw, titles, reads, left):
    cat = hw.shared("report", conflicts=lambda _, theirs, mine: f"{theirs} {mine}")
    if reads:
        cat.read()
    assert cat.write(title="Congo") == ("title",)
    assert titles() == [left]
