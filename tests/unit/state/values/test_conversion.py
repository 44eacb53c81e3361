"""An application's values: stored, folded by any process, and read back."""

from __future__ import annotations

import dataclasses
import json
import pickle
import sys
import tracemalloc
from collections import Counter, OrderedDict, defaultdict
from datetime import datetime, time, timedelta
from functools import cached_property
from typing import Generic, TypeVar

import msgspec
import numpy as np
import pydantic
import pytest
import pytz
from dateutil import tz
from hypothesis import given, settings
from hypothesis import strategies as st

from headwater.errors import ChangeRejected, ConfigError, TooLarge, UnsupportedValue
from headwater.state.compare import compare
from headwater.state.diff import diff
from headwater.state.drafts.draft import Recorder, plain, read_only
from headwater.state.model import AgentState, document_of, new_document
from headwater.state.patch import apply_patch, decode_patch
from headwater.state.tagged import from_tagged, to_tagged
from headwater.state.values import tags
from headwater.state.values.codec import copy_value, pack, unpack
from headwater.state.values.conversion import NO_TYPES, Types
from headwater.state.values.objects import StoredObject, name_of
from tests.support.typed_values import TYPES, VALUES, Phase, Plan, Point, Priority, Span, Ticket

NAMED = Types(TYPES)
T = TypeVar("T")
each_value = pytest.mark.parametrize("value", VALUES.values(), ids=VALUES)


class Draft:
    """A draft, and a reader of the log beside it."""

    def __init__(self, types=NAMED, **fields):
        self.document = AgentState("a", **fields).to_document()
        self.log = copy_value(self.document)
        self.recorder = Recorder(self.document, types=types)
        self.state = self.recorder.view

    def commit(self):
        apply_patch(self.log, decode_patch(self.recorder.patch()))
        self.recorder.reset()
        assert pack(self.log) == pack(self.document)
        return AgentState.from_document("a", self.log, self.recorder.types)


def back(value, types=NAMED):
    return types.load(unpack(types.store(value)[1]))


@each_value
def test_a_value_comes_back_with_its_types(value):
    draft = Draft()
    draft.state.task = draft.state.data["v"] = value
    draft.state.messages.append(draft.state.data["v"])
    state = draft.commit()
    view = read_only(draft.document, types=NAMED)
    for found in (state.task, *state.messages, view.data["v"], plain(view)["task"]):
        assert found == value
        assert repr(found) == repr(value)
    assert value in view.messages
    assert pickle.loads(pickle.dumps(state)) == state


@each_value
def test_a_process_without_types_shows_and_rewrites_a_value_without_loss(value):
    stored, packed = NAMED.store(value)
    unnamed = NO_TYPES.load(stored)
    shown = from_tagged(json.loads(json.dumps(to_tagged(unnamed))))
    for copied in (unnamed, shown, pickle.loads(pickle.dumps(unnamed))):
        assert NO_TYPES.store(copied)[1] == packed


def test_an_unnamed_type_gives_the_line_to_add():
    with pytest.raises(UnsupportedValue, match=r"data\[7\]\[0\] .*connect\(types=\[Plan\]\)"):
        Draft(NO_TYPES).state.data[7] = [Plan("a")]
    with pytest.raises(AttributeError, match=r"connect\(types=\[Plan\]\)"):
        _ = Draft(NO_TYPES, task=Plan("a")).state.task.goal


def test_data_imports_nothing():
    value = StoredObject("tabnanny:NannyNag", {"lineno": 1})
    assert back(value) == value
    assert "tabnanny" not in sys.modules


@pytest.mark.parametrize("named", [Plan, "Plan", ["Plan"], [Plan("a")], [Draft], [{"Old": Plan}]])
def test_what_is_no_list_of_classes_is_refused(named):
    with pytest.raises(ConfigError, match="types"):
        Types(named)


@pytest.mark.parametrize(
    "stored", [(tags.OBJECT, 1), (tags.TIME, 1), (tags.MARK + "later", 1), {tags.INT_KEY + "x": 1}]
)
def test_a_malformed_tag_is_shown_as_it_is(stored):
    assert NAMED.load(stored) == stored


@pytest.mark.parametrize(
    ("value", "builtin"),
    [
        (Phase.PLAN, "plan"),
        (Span(1, 2), (1, 2)),
        (Counter("aab"), {"a": 2, "b": 1}),
        (defaultdict(list, {Phase.ACT: [1]}), {"act": [1]}),
        (OrderedDict(b=1, a=2), {"b": 1, "a": 2}),
        ([np.float64(0.1), np.float32(0.5), np.longdouble(2)], [0.1, 0.5, 2.0]),
        ([np.uint64(2**63), np.bool_(1), np.str_("é"), np.bytes_(b"a")], [2**63, True, "é", b"a"]),
        (np.datetime64("2026-01-02T03:04", "ns"), datetime.fromisoformat("2026-01-02T03:04")),
    ],
)
def test_subclasses_and_numpy_scalars_are_the_builtin_in_format_2(value, builtin):
    assert NO_TYPES.store(value)[1] == pack(builtin)


@pytest.mark.parametrize("value", [np.datetime64(1, "ns"), np.zeros(2), np.complex64(1)])
def test_what_no_builtin_holds_is_refused(value):
    with pytest.raises(UnsupportedValue):
        NO_TYPES.store(value)


def test_fields_hold_builtins_even_of_named_classes():
    draft = Draft()
    draft.state.status, draft.state.step, draft.state.data = Phase.ACT, np.int8(1), Counter("a")
    assert draft.commit() == AgentState("a", status="act", step=1, data={"a": 1})


@pytest.mark.parametrize(
    "value",
    [
        pytz.timezone("Europe/Berlin").localize(datetime.fromisoformat("2026-10-25T02:30")),
        datetime(2026, 7, 1, tzinfo=tz.gettz("Asia/Tokyo")),
        datetime(2026, 7, 1, tzinfo=tz.tzoffset(None, 90)),
        pydantic.TypeAdapter(datetime).validate_python("2026-03-01T09:00:00+02:00"),
        time(9, tzinfo=pytz.utc),
    ],
)
def test_any_time_zone_keeps_moment_and_offset(value):
    assert (back(value), back(value).isoformat()) == (value, value.isoformat())


def test_keys_and_elements_behave_as_in_builtins():
    draft = Draft(data={1: [], Phase.PLAN: 1, "act": 2}, task={Phase.PLAN, timedelta(1)})
    data, task = draft.state.data, draft.state.task
    data[np.int64(1)].append("x")
    data["plan"] += 1
    data[Phase.ACT] += 1
    data.update({3: 4})
    assert (data.pop(3), 3 in data, "1" in data, data.get(None)) == (4, False, False, None)
    task.add("plan")
    task.remove(timedelta(1))
    task |= {Point(1)}
    assert Point(1) in task
    state = draft.commit()
    assert repr(state.data) == repr({1: ["x"], Phase.PLAN: 2, "act": 3})
    assert state.task == {Phase.PLAN, Point(1)}


def test_text_grows_through_half_an_emoji():
    draft = Draft(task="x" * 100)
    draft.state.task += "\ud83d"
    draft.state.task += "!"
    assert draft.commit().task == "x" * 100 + "\ud83d!"


def _trim(state):
    state.messages = state.messages[1:]


@pytest.mark.parametrize(
    "move",
    [
        _trim,
        lambda state: None,
        lambda state: state.messages.insert(0, Plan("new")),
        lambda state: state.messages.reverse(),
        lambda state: state.messages.sort(key=lambda plan: plan.goal, reverse=True),
        lambda state: state.messages.pop(),
    ],
)
def test_an_object_changed_in_a_draft_is_recorded_wherever_it_moves(move):
    expected = AgentState("a", messages=[Plan("a"), Plan("b")])
    draft = Draft(messages=expected.messages)
    for state in (expected, draft.state):
        plan = state.messages[1]
        state.messages[1].steps.append(Point(1))
        state.task = plain(state.messages)
        move(state)
        plan.priority = Priority.HIGH
    assert draft.commit() == expected


def test_changing_an_object_alone_is_a_change_that_can_be_taken_back():
    draft = Draft(task=Ticket(title="a", plan=Plan("a")))
    assert draft.state.task.title == "a"
    assert draft.recorder.is_empty
    draft.state.task.plan.goal = "b"
    assert not draft.recorder.is_empty
    draft.state.task.title = object()
    with pytest.raises(UnsupportedValue, match=r"task\.title"):
        draft.recorder.patch()
    draft.recorder.rollback()
    assert draft.commit().task.plan.goal == "a"


def test_an_object_outside_of_a_draft_is_a_copy():
    draft = Draft(task=Plan("a"))
    kept, view = draft.state.task, read_only(draft.document, types=NAMED)
    draft.commit()
    kept.goal = view.task.goal = "b"
    assert view.task == draft.commit().task == Plan("a")


def test_the_items_of_a_read_only_message_are_json_and_read_only():
    view = read_only(Draft(messages=[{"notes": [{"a": 1}]}]).document)
    items = dict(view.messages[0].items())
    assert json.dumps(items) == '{"notes": [{"a": 1}]}'
    with pytest.raises(ChangeRejected):
        items["notes"][0]["a"] = 2


def _model(name, fields):
    declared = {key: (kind, *(default or [...])) for key, kind, *default in fields}
    return pydantic.create_model(name, **declared)


@pytest.mark.parametrize("make", [dataclasses.make_dataclass, msgspec.defstruct, _model])
def test_a_class_that_changed_between_deploys(make):
    old = make("Job", [("a", int), ("gone", int)])
    new = make("Job", [("a", int), ("added", int, 7)])
    draft = Draft(Types([new]), task=old(a=1, gone=2))
    assert draft.state.task == new(a=1)
    assert draft.recorder.is_empty

    stricter = Types([make("Job", [("a", int), ("needed", int)])])
    misfit = stricter.load(draft.document["task"])
    assert stricter.store(misfit)[0] == draft.document["task"]
    with pytest.raises(AttributeError, match="needed"):
        _ = misfit.a


@pytest.mark.parametrize("make", [dataclasses.make_dataclass, _model])
def test_older_code_keeps_the_fields_that_it_does_not_know(make):
    old, new = make("Job", [("a", int)]), make("Job", [("a", int), ("b", int)])
    draft = Draft(Types([old]), task=new(a=1, b=2))
    draft.state.task.a = 5
    draft.commit()
    assert Types([new]).load(draft.log["task"]) == new(a=5, b=2)


def test_a_moved_class_is_found_by_its_former_name_alone():
    moved = StoredObject("elsewhere:Point", {"x": 1})
    assert back(moved) == moved
    assert back(moved, Types([{"elsewhere:Point": Point}])) == Point(1)


def test_a_class_of_a_script_is_found_where_the_script_is_imported():
    job = dataclasses.make_dataclass("Job", ["a"])
    job.__module__ = "script"
    assert back(StoredObject("__main__:Job", {"a": 1}), Types([job])) == job(1)


class Price(pydantic.BaseModel):
    cents: int = pydantic.Field(alias="euros")
    shop: pydantic.HttpUrl | None = None
    key: pydantic.SecretStr | None = None
    parts: list[Later] = []
    _seen: list = pydantic.PrivateAttr(default_factory=list)

    @pydantic.field_validator("cents")
    @classmethod
    def convert(cls, value):
        return value * 100

    @cached_property
    def handle(self):
        return object()


class Later(msgspec.Struct, frozen=True):
    items: list

    def __post_init__(self):
        self.items.append(0)

    @classmethod
    def __get_pydantic_core_schema__(cls, source, handler):
        return handler(object)


class Box(pydantic.BaseModel, Generic[T]):  # noqa: UP046
    item: T


def test_objects_are_rebuilt_as_they_were():
    types = Types([Price, Box, pydantic.RootModel[list[Point]]])
    price = Price(euros=2, shop="https://example.org/a", parts=[Later([])])
    assert price.handle
    root = pydantic.RootModel[list[Point]]([Point(1)])
    values = [price, Price.model_construct(), Box[int](item=1), root]
    assert back(values, types) == values
    assert back(price, types).model_fields_set == price.model_fields_set


def test_a_hook_sets_up_a_model_again_without_changing_its_fields():
    class Doubled(pydantic.BaseModel):
        count: int

        def model_post_init(self, context):
            self._ready = True
            self.count *= 2

    found = back(Doubled(count=1), Types([Doubled]))
    assert (found.count, found._ready) == (2, True)


def test_a_subclass_of_the_state_may_make_its_document_without_types():
    class Stamped(AgentState):
        def to_document(self):
            return {**super().to_document(), "status": "stamped"}

    assert document_of(Stamped("a"), NAMED)["status"] == "stamped"


def test_a_secret_is_neither_stored_nor_printed():
    with pytest.raises(UnsupportedValue, match="SecretStr") as caught:
        Types([Price]).store(Price(euros=1, key="hunter2"))
    assert "hunter2" not in str(caught.value)


def test_a_cyclic_object_is_refused():
    ticket = Ticket(title="a")
    ticket.plan = ticket
    with pytest.raises(UnsupportedValue, match="cyclic"):
        NAMED.store(ticket)


def test_a_difference_has_the_keys_and_values_of_the_application():
    old, new = (Draft(data={5: value}).document for value in (1, Point(2)))
    (place,) = compare(old, new, types=NAMED).places
    assert (place.name, place.old, place.new) == ("data[5]", 1, Point(2))
    assert compare(old, new).places[0].new.type_name == name_of(Point)


_keys = st.sampled_from(["a", "b", "c", "d", 1, 2])
_flat = st.dictionaries(_keys, st.integers(0, 1))
_maps = st.dictionaries(_keys, st.just(0) | _flat | st.tuples(_flat) | st.lists(_flat, max_size=2))


@settings(max_examples=60, derandomize=True)
@given(_maps, _maps, st.lists(_keys))
def test_the_order_of_keys_is_in_the_log(old, new, toggled):
    draft = Draft(data=old)
    data = draft.state.data
    for key in toggled:
        data.pop(key) if key in data else data.setdefault(key)
    draft.recorder.rollback()
    assert repr(draft.commit().data) == repr(old)

    draft.state.data = {key: data.get(key, item) for key, item in new.items()}
    assert list(draft.commit().data) == list(new)

    for wanted in (new, _reversed(new)):
        target = Draft(data=wanted).document
        apply_patch(draft.log, diff(draft.log, target))
        assert pack(draft.log) == pack(target)


def _reversed(value):
    if type(value) is dict:
        return {key: _reversed(value[key]) for key in reversed(value)}
    return value if type(value) is int else type(value)(map(_reversed, value))


MB = 1 << 20
OVERSIZED = {
    "texts": lambda: ["x" * MB] * 100,
    "one text": lambda: "x" * (20 * MB),
    "wide text": lambda: "é" * (10 * MB),
    "bytes in tuples": lambda: {"a": ((bytes(MB),) * 10,) * 10},
    "numbers": lambda: [[0.5] * 100_000] * 1000,
    "large ints": lambda: [1 << (8 * MB)] * 100,
    "keys": lambda: [{"k" * MB: 1}] * 100,
    "objects": lambda: [Ticket(title="x" * MB)] * 100,
}


@pytest.mark.parametrize("make", OVERSIZED.values(), ids=OVERSIZED)
def test_an_oversized_value_is_refused_before_it_is_copied(make):
    draft, value = Draft(Types(TYPES, max_bytes=4 * MB), data={"v": "x" * 100}), make()
    tracemalloc.start()
    try:
        with pytest.raises(TooLarge, match=r"data\.v"):
            draft.state.data["v"] = value
        assert tracemalloc.get_traced_memory()[1] < 4 * MB
    finally:
        tracemalloc.stop()
    assert draft.recorder.is_empty


def test_many_large_values_end_a_draft_before_they_fill_the_memory():
    with pytest.raises(TooLarge):
        Recorder(new_document()).view.data.update(dict.fromkeys(range(200), "x" * MB))


def test_a_dataclass_that_is_a_dict_is_refused_instead_of_losing_its_items():
    @dataclasses.dataclass
    class Output(dict):
        text: str

    draft, value = Draft(Types([Output])), Output("a")
    value["score"] = 1
    with pytest.raises(UnsupportedValue, match="would lose its items"):
        draft.state.task = value
