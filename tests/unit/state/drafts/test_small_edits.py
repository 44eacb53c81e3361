"""Every usual edit writes about what it modifies, through every way to change a state."""

import random
from dataclasses import dataclass, replace
from datetime import UTC, datetime

import pytest
from pydantic import BaseModel

import headwater
from headwater.log.records import parse
from headwater.producer.sessions import abstract_session, working_copy
from headwater.state.diff import diff_values
from headwater.state.json_patch import json_value
from headwater.state.patch import encode_patch, patch_format
from headwater.state.values.conversion import Types
from headwater.testing import Harness
from headwater.testing.cluster import MemoryCluster
from tests.support import outside_reader
from tests.support.pages import applied

pytestmark = pytest.mark.slow

SIZE = 300
MOST_BYTES = 1500
"""For all events of one edit, with a turn's own 900. Each value has 7,000 or more."""


@dataclass
class Plan:
    steps: list
    round: int = 0


class Note(BaseModel):
    text: str
    seen: int = 0
    at: datetime = datetime(2030, 1, 1, tzinfo=UTC)


class Memory(BaseModel):
    notes: list[Note]
    urls: set[str] = set()


def words():
    rng = random.Random(1)
    return [rng.randbytes(12).hex() for _ in range(SIZE)]


def rows():
    return [{"n": n, "text": text} for n, text in enumerate(words())]


def scores():
    rng = random.Random(1)
    return [rng.choice([0.0, 0.5, 1.0]) for _ in range(3 * SIZE)]


def memory():
    return Memory(notes=[Note(text=text) for text in words()], urls=set(words()))


def by_key():
    return {text: {"n": n} for n, text in enumerate(words())}


def text():
    return "".join(words())


def assigning(make):
    return lambda data: data.__setitem__("v", make(data["v"]))


def in_place(edit):
    return lambda data: edit(data["v"])


def sort_after_append(items):
    items.append({"n": 7.5, "text": "new"})
    items.sort(key=lambda item: item["n"])


def filter_in_place(items):
    items[:] = [item for item in items if item["n"] % 100 != 50]


NEW = {"n": -1, "text": "new"}
IN_ANY_FORMAT = {
    "append": (rows, in_place(lambda v: v.append(dict(NEW)))),
    "window": (rows, assigning(lambda v: [*v[1:], dict(NEW)])),
    "window of copies": (rows, assigning(lambda v: [*headwater.plain(v)[2:], dict(NEW)])),
    "window of texts": (words, assigning(lambda v: [*v[1:], "new"])),
    "window of repeated values": (scores, assigning(lambda v: [*v[5:], 1.0, 0.0, 0.5, 0.5, 0.0])),
    "filter": (rows, assigning(lambda v: [each for each in v if each["n"] % 100 != 50])),
    "filter in place": (rows, in_place(filter_in_place)),
    "map": (rows, assigning(lambda v: [{**e, "done": True} if e["n"] == 9 else e for e in v])),
    "sort": (rows, in_place(sort_after_append)),
    "merge": (by_key, assigning(lambda v: {**v, "new": 1})),
    "merge of copies": (by_key, lambda data: data.update(v=headwater.plain(data["v"]) | {"k": 1})),
    "growing text": (text, assigning(lambda v: v + "more")),
}
IN_FORMAT_5 = {
    "reverse": (rows, in_place(lambda v: v.reverse())),
    "sorted": (
        rows,
        assigning(lambda v: sorted(v, key=lambda each: -each["n"])),
    ),
    "first key": (by_key, assigning(lambda v: {"new": 1, **v})),
    "set.add": (lambda: set(words()), in_place(lambda v: v.add("new"))),
    "set.update": (lambda: set(words()), in_place(lambda v: v.update(["a", "b"]))),
    "set.discard": (lambda: set(words()), in_place(lambda v: v.discard(words()[3]))),
    "set difference": (lambda: set(words()), in_place(lambda v: v.difference_update(words()[:2]))),
    "set union": (lambda: set(words()), assigning(lambda v: v | {"new"})),
    "frozenset": (lambda: frozenset(words()), assigning(lambda v: v | {"new"})),
    "tuple": (lambda: tuple(words()), assigning(lambda v: (*v[1:], "new"))),
    "window of a text": (text, assigning(lambda v: v[10:] + "0123456789")),
    "around a text": (text, assigning(lambda v: f"<{v}>")),
    "both ends of a text": (text, assigning(lambda v: v[3:-3])),
    "inside a text": (text, assigning(lambda v: v[:900] + "new" + v[910:])),
    "growing bytes": (lambda: text().encode(), assigning(lambda v: v + b"more")),
    "dataclass": (lambda: Plan(rows()), in_place(lambda v: v.steps.append(dict(NEW)))),
    "dataclasses.replace": (lambda: Plan(rows()), assigning(lambda v: replace(v, round=1))),
    "model field": (memory, in_place(lambda v: setattr(v.notes[150], "seen", 1))),
    "model item": (memory, in_place(lambda v: v.notes.append(Note(text="new")))),
    "model set": (memory, in_place(lambda v: v.urls.add("new"))),
    "model_copy": (memory, assigning(lambda v: v.model_copy(update={"notes": v.notes[1:]}))),
}
EDITS = IN_ANY_FORMAT | IN_FORMAT_5
TYPES = [Plan, Memory]


# Each way stores the first value, yields, makes the edit, and yields the recovered value.


def by_session(first, edit):
    with Harness(types=TYPES) as harness, harness.hw.agent("a") as agent:
        with agent.change() as state:
            state.data["v"] = first
        yield
        with agent.change() as state:
            edit(state.data)
        yield harness.hw.recover("a").state.data["v"]


def by_replace(first, edit):
    with Harness(types=TYPES) as harness, harness.hw.agent("a") as agent:
        with agent.change() as state:
            state.data["v"] = first
        yield
        edit((copy := agent.copy()).data)
        agent.replace(copy)
        yield harness.hw.recover("a").state.data["v"]


def by_transaction(first, edit):
    with Harness(types=TYPES) as harness:
        with harness.hw.transaction() as tx:
            tx.change("a").data["v"] = first
        yield
        with harness.hw.transaction() as tx:
            edit(tx.change("a").data)
        yield harness.hw.recover("a").state.data["v"]


def by_shared_state(first, edit):
    with Harness(types=TYPES) as harness:
        shared = harness.hw.shared("a")
        shared.write(v=first)
        yield
        shared.update(edit)
        yield harness.hw.recover("a").state.data["v"]


def by_function(first, edit):
    @headwater.function(types=TYPES)
    def editor(ctx):
        if "v" in ctx.data:
            ctx.receive("edit")
            edit(ctx.data)
        else:
            ctx.data["v"] = first
        return headwater.AGAIN

    with Harness(editor) as harness:
        harness.start("a", kind=editor)
        yield
        harness.send("a", None, topic="edit")
        yield harness.hw.recover("a").state.data["v"]


WAYS = [by_session, by_replace, by_transaction, by_shared_state, by_function]


@pytest.fixture
def patches(monkeypatch):
    """The patches that are written to the agent."""
    written, append = [], MemoryCluster.append

    def noting(self, key, value, headers=None):
        if key == b"a":
            written.append(parse(key, value).patch)
        return append(self, key, value, headers)

    monkeypatch.setattr(MemoryCluster, "append", noting)
    return written


def patches_of(name, way, patches):
    make, edit = EDITS[name]
    expected = {"v": make()}
    edit(expected)
    run = way(make(), edit)
    next(run)
    patches.clear()
    assert list(run) == [expected["v"]]
    return patches


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", EDITS)
def test_an_edit_writes_what_it_modifies(name, way, patches):
    assert 0 < sum(map(len, patches_of(name, way, patches))) < MOST_BYTES


@pytest.mark.parametrize("way", [by_session, by_replace])
@pytest.mark.parametrize("name", EDITS)
def test_a_cluster_of_format_4_gets_no_newer_operation(name, way, patches, monkeypatch):
    for module in (abstract_session, working_copy):
        monkeypatch.setattr(module, "data_format", lambda _: 4)
    written = patches_of(name, way, patches)
    assert set(map(patch_format, written)) == {4}
    assert (sum(map(len, written)) < MOST_BYTES) == (name in IN_ANY_FORMAT)


@pytest.mark.parametrize("name", IN_FORMAT_5)
def test_a_watch_gets_json_patch_for_every_edit(name):
    make, edit = EDITS[name]
    with Harness(types=TYPES) as harness, harness.hw.agent("a") as agent:
        with agent.change() as state:
            state.data["v"] = make()
        live = harness.hw.watch("a", after=0)
        shown = applied(None, next(live))
        with agent.change() as state:
            edit(state.data)
        update = next(live)
        assert next(harness.hw.watch("a", after=1)) == update
        assert applied(shown, update) == json_value(harness.hw.recover("a").agent.document)


@pytest.fixture(scope="module")
def schemas():
    return outside_reader.PublishedSchemas()


@pytest.mark.parametrize("name", IN_FORMAT_5)
def test_the_published_schemas_describe_every_edit(name, schemas):
    make, edit = EDITS[name]
    edit(data := {"v": make()})
    types = Types(TYPES)
    (old, packed_old), (new, packed_new) = map(types.store, ({"v": make()}, data))
    patch = encode_patch(diff_values(("data",), old, new, data_format=5))
    state = {"data": outside_reader.unpack(packed_old)}
    outside_reader.apply_patch(state, schemas.decode("events", "patch", "CHANGE", patch))
    got, expected = state["data"]["v"], outside_reader.unpack(packed_new)["v"]
    if "set" in name:  # a set is an array there, in any order
        got, expected = sorted(repr(got)), sorted(repr(expected))
    assert repr(got) == repr(expected)
