"""The shortcuts for objects give the results of the general conversion, with far less work."""

import dataclasses
import random
from collections import Counter
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum, StrEnum
from functools import cached_property
from pathlib import PurePosixPath
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pytest
from pydantic import BaseModel, ConfigDict, Field, PrivateAttr, RootModel, field_validator

import headwater
from headwater.errors import ChangeRejected, TooLarge, UnsupportedValue
from headwater.producer.sessions import edit_watch
from headwater.state.values import conversion, objects, tags, unknown_fields
from headwater.state.values.class_plans import fields_of_all
from headwater.state.values.codec import pack, unpack
from headwater.state.values.conversion import Types
from headwater.state.values.objects import StoredObject, family_of, name_of
from headwater.state.values.revision import is_edit, revised
from headwater.testing import Harness

NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)


class Color(StrEnum):
    RED = "red"
    BLUE = "blue"


class Size(Enum):
    SMALL = 1
    LARGE = 2.5


class Note(BaseModel):
    text: str = Field("", alias="Text")
    seen: int = 0
    more: Any = None

    @field_validator("text")
    @classmethod
    def _shout(cls, text):
        return text + "!"

    @cached_property
    def length(self):
        return 1


class Urgent(Note):
    due: datetime | None = None


class Twin(Note):
    """It differs from its base only in its name."""


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    more: Any = None


class Private(BaseModel):
    more: Any = None
    _calls: list[int] = PrivateAttr(default_factory=list)


class Located(BaseModel):
    path: PurePosixPath | None = None
    more: Any = None


class Row(RootModel[Any]):
    pass


class Memory(BaseModel):
    notes: list[Note | Urgent] = []
    color: Color = Color.RED
    tags: set[str] = set()
    by_id: dict[int, Note] = {}
    more: Any = None


@dataclasses.dataclass
class Plain:
    more: Any = None
    count: int = 0


@dataclasses.dataclass(slots=True)
class Slotted:
    more: Any = None


class _Boxed:
    """A descriptor that converts its value, so a loaded object differs from the stored one."""

    def __get__(self, value, owner):
        return None if value is None else vars(value)["more"]

    def __set__(self, value, item):
        vars(value)["more"] = [item]


@dataclasses.dataclass
class Described:
    more: Any = _Boxed()


class Struct(msgspec.Struct):
    more: Any = None
    maybe: Any = msgspec.UNSET


class Pair(NamedTuple):
    more: Any
    count: int = 0


HOLDERS = [Note, Urgent, Twin, Open, Private, Located, Plain, Slotted, Described, Struct, Pair]
CLASSES = [*HOLDERS, Row, Memory, Color, Size]
TYPES = Types(CLASSES)
ATOMS = [
    *(None, True, False, 0, 1, 1.0, 0.0, -0.0, float("nan"), 1000, 2**70, "", "red", "é", b"red"),
    *("\ud800", tags.OBJECT, Color.RED, Color.BLUE, Size.SMALL, Size.LARGE, UUID(int=7)),
    *(NOON, NOON.astimezone(ZoneInfo("Europe/Zurich")), NOON.date(), NOON.time(), timedelta(1)),
    *(Decimal("1.0"), Decimal("1.00")),
]
KEYS = ["a", "b", "red", Color.RED, 5, "é", UUID(int=7), tags.INT_KEY + "5"]


@pytest.fixture(autouse=True)
def _new_process():
    unknown_fields.OUTDATED_CLASSES.clear()
    yield
    unknown_fields.OUTDATED_CLASSES.clear()


def some_value(rng, depth):
    if depth <= 0 or rng.random() < 0.2:
        return rng.choice(ATOMS)
    items = [some_value(rng, depth - 1) for _ in range(rng.randrange(4))]
    more = items[0] if items else None
    match rng.randrange(12):
        case 0 | 1 | 2:
            return rng.choice([list, list, tuple])(items)
        case 3:
            return {rng.choice(KEYS): item for item in items}
        case 4:
            return rng.choice([set, frozenset])(rng.sample(ATOMS, 2))
        case 5:
            notes = [rng.choice([Note, Urgent])(Text=f"n{n}", more=x) for n, x in enumerate(items)]
            return Memory(notes=notes, tags={"x"}, by_id={3: Note(seen=2)})
        case 6:
            return rng.choice([Row(items), Open(own=more), Located(path="/a", more=more)])
        case 7 if rng.random() < 0.3:  # as another version of the class has stored it
            fields = rng.choice([{}, {"more": more, "count": 1, "budget": 9}])
            return StoredObject(name_of(rng.choice(HOLDERS)), fields)
    return rng.choice(HOLDERS)(more=more)


def parts_of(value):
    if isinstance(value, Enum | StoredObject):
        return
    if family := family_of(type(value)):
        items = family.fields(value).values()
    elif isinstance(value, dict | list | tuple | set):
        items = value.values() if isinstance(value, dict) else value
    else:
        return
    yield value
    for item in items:
        yield from parts_of(item)


def edit(rng, part):
    new = PurePosixPath("/b") if rng.random() < 0.03 else some_value(rng, rng.randrange(3))
    if isinstance(part, list):
        edits = [lambda: part.insert(rng.randrange(3), new), part.reverse, part.clear]
        if part:
            edits += [lambda: part.pop(0), lambda: part.append(part[0])]
            edits += [lambda: part.__setitem__(-1, new), lambda: (part.pop(0), part.append(new))]
    elif isinstance(part, dict):
        edits = [lambda: part.__setitem__(rng.choice(KEYS), new)]
        if part:
            key = next(iter(part))
            edits += [part.popitem, lambda: part.__setitem__(rng.choice(KEYS), part.pop(key))]
    elif isinstance(part, set):
        edits = [lambda: part.add(rng.choice(ATOMS)), part.clear]
    elif isinstance(part, tuple):
        return
    else:
        name = rng.choice(objects.field_names(type(part)))
        edits = [lambda: setattr(part, name, new)] * 3
        edits += [lambda: setattr(part, name, getattr(part, name, None))]
        if type(part) in (Note, Plain):
            edits += [lambda: vars(part).pop(name, None), lambda: vars(part).update(own=new)]
        if type(part) is Note:
            edits += [lambda: part.length, lambda: object.__setattr__(part, "__class__", Twin)]
        if isinstance(part, BaseModel):
            edits += [part.model_fields_set.clear]
        if type(part) is Open:
            edits += [lambda: setattr(part, "own", new)]
    rng.choice(edits)()


def outcome(call):
    try:
        return call()
    except UnsupportedValue as error:
        return str(error)


def mutable_ids(form):
    if type(form) in (dict, list, set):
        yield id(form)
    if type(form) in (dict, list, tuple):
        for item in form.values() if type(form) is dict else form:
            yield from mutable_ids(item)


def check_edits(seed):
    rng = random.Random(seed)
    unknown_fields.OUTDATED_CLASSES.clear()
    original = Plain([some_value(rng, 3) for _ in range(rng.randrange(5))])
    old, old_packed = TYPES.store(original)
    was_loaded = rng.random() < 0.8
    if rng.random() < 0.5:
        old = unpack(old_packed)
    value = TYPES.load(old) if was_loaded else original
    for _ in range(rng.randrange(4)):
        edit(rng, rng.choice(list(parts_of(value))))

    origins, expected_origins = {}, {}
    expected = outcome(lambda: TYPES.store(value, ("data", "x"), expected_origins)[1])
    new = outcome(lambda: revised(TYPES, old, value, ("data", "x"), origins))
    if isinstance(expected, str):
        assert new == expected
        return "refused"
    assert (pack(new), pack(old), origins) == (expected, old_packed, expected_origins)
    assert max(Counter(mutable_ids(new)).values(), default=1) == 1
    assert set(mutable_ids(new)).isdisjoint(map(id, parts_of(value)))
    unedited = {old_packed, TYPES.store(TYPES.load(old))[1]} if was_loaded else {old_packed}
    assert is_edit(TYPES, new, old, was_loaded=was_loaded) == (expected not in unedited)
    return "unedited" if expected in unedited else "edited"


def test_a_revision_equals_a_new_conversion():
    outcomes = Counter()
    for seed in range(600):
        try:
            outcomes[check_edits(seed)] += 1
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
    assert min(outcomes[name] for name in ("refused", "unedited", "edited")) > 3


def described(value):
    """All that an object holds, including what is not stored."""
    slots = ("__dict__", "__pydantic_extra__", "__pydantic_private__")
    held = [repr(getattr(value, name, "missing")) for name in slots]
    return type(value), held, getattr(value, "__pydantic_fields_set__", None)


def test_a_plan_builds_and_lists_what_the_family_does(monkeypatch):
    rng = random.Random(121)
    stored, _ = TYPES.store([some_value(rng, 3) for _ in range(300)])
    planned = list(parts_of(TYPES.load(stored)))
    monkeypatch.setattr(conversion, "builder_of", lambda *_: None)
    general = list(parts_of(TYPES.load(stored)))
    assert list(map(described, planned)) == list(map(described, general))
    assert TYPES.store(planned[0])[1] == TYPES.store(general[0])[1]
    for part in planned:
        if family := family_of(type(part)):
            assert repr(fields_of_all(type(part), [part])) == repr([family.fields(part)])


def memory(count=100):
    return Memory(notes=[Note(Text=f"note {n}", more=[NOON, Color.RED]) for n in range(count)])


@pytest.fixture
def calls(monkeypatch):
    """Counts the objects that are converted, built or watched one by one."""
    counts = Counter()

    def count(owner, name):
        original = getattr(owner, name)

        def counted(*args):
            counts[name] += 1
            return original(*args)

        monkeypatch.setattr(owner, name, counted)

    count(conversion._ValueWriter, "_tagged")
    count(conversion.Types, "_load_irregular")
    count(edit_watch, "_WatchedPart")
    return counts


CHANGES = [
    lambda notes: None,
    lambda notes: setattr(notes[50], "seen", 1),
    lambda notes: notes[50].more.append(1),
    lambda notes: notes.append(Note()),
    lambda notes: (notes.pop(0), notes.append(Note())),
    lambda notes: notes.reverse(),
]


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_converts_only_what_it_edits(calls, change):
    expected = memory()
    change(expected.notes)
    with Harness(types=CLASSES) as harness, harness.hw.agent("a") as agent:
        with agent.change() as state:
            state.data["memory"] = memory()
        before = agent._document["data"]["memory"][2][1]
        calls.clear()
        with agent.change() as state:
            change(state.data["memory"].notes)
        assert calls.total() < 10
        after = agent._document["data"]["memory"][2][1]
        assert len(set(map(id, after)) - set(map(id, before))) <= 1
        assert harness.state("a").data["memory"] == expected


@pytest.mark.parametrize("change", CHANGES)
def test_a_turn_converts_only_what_it_edits(calls, change):
    @headwater.function(types=CLASSES)
    def chat(ctx, task):
        if not ctx.messages:
            ctx.messages, ctx.data["memory"] = memory().notes, memory()
            return headwater.AGAIN
        ctx.receive("say")
        change(ctx.messages)
        change(ctx.data["memory"].notes)
        return headwater.AGAIN

    expected = memory()
    change(expected.notes)
    with Harness(chat) as harness:
        harness.start("a", kind=chat)
        calls.clear()
        harness.send("a", "hello", topic="say")
        assert calls.total() < 10
        state = harness.state("a")
        assert (state.messages, state.data["memory"]) == (expected.notes, expected)


@pytest.mark.parametrize(
    ("part_of", "change"),
    [
        (lambda memory: memory, lambda memory: memory.notes[7].more.clear()),
        (lambda memory: memory.notes, list.pop),
        (lambda memory: memory.notes[7], lambda note: setattr(note, "seen", 1)),
        (lambda memory: memory.notes[7].more, list.pop),
        (lambda memory: memory.tags, lambda names: names.add("late")),
    ],
)
def test_a_late_edit_of_any_part_that_the_program_keeps_is_refused(part_of, change):
    with Harness(types=CLASSES) as harness, harness.hw.agent("a") as agent:
        with agent.change() as state:
            state.data["memory"] = memory(10)
        with agent.change() as state:
            kept = part_of(state.data["memory"])
        change(kept)
        del kept
        with pytest.raises(ChangeRejected, match="edited outside"), agent.change() as state:
            state.step += 1


@pytest.mark.parametrize("added", [["x" * 5000] * 3, [None] * 50_000, [[0] * 5000] * 5000])
def test_an_edit_that_is_too_large_is_refused_as_a_new_value_is(added):
    types = TYPES.limited(10_000)
    old, _ = types.store(Plain([Plain([]), Plain([]), Plain([])]))
    value = types.load(old)
    for index, part in enumerate(value.more):
        part.more += added[index::3]
    with pytest.raises(TooLarge) as expected:
        types.store(value, ("data",))
    with pytest.raises(TooLarge) as raised:
        revised(types, old, value, ("data",))
    assert str(raised.value) == str(expected.value)


@pytest.mark.parametrize("depth", range(90, 97))
def test_the_limit_on_depth_is_that_of_a_new_value(depth):
    old, _ = TYPES.store(Plain([{"a": Plain()}]))
    value = TYPES.load(old)
    for _ in range(depth):
        value.more[0]["a"].more = [value.more[0]["a"].more]
    expected = outcome(lambda: TYPES.store(value, ("data",))[1])
    assert outcome(lambda: pack(revised(TYPES, old, value, ("data",)))) == expected
