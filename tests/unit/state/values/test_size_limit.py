"""Oversized values are refused before they are copied, also if they repeat one part."""

from __future__ import annotations

import tracemalloc
from collections import OrderedDict, deque
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from itertools import repeat
from typing import Any
from uuid import UUID

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

import headwater
from headwater import AgentState, TooLarge, UnsupportedValue
from headwater.producer.effects.call_errors import dump_error
from headwater.producer.effects.call_inputs import CallInputs
from headwater.producer.publish.markers import new_note
from headwater.state.drafts.draft import Recorder
from headwater.state.values.codec import pack
from headwater.state.values.conversion import Types
from headwater.testing import Harness

LIMIT = 64 << 20


@dataclass
class Pair:
    left: Any
    right: Any


class Model(pydantic.BaseModel):
    value: Any


TYPES = Types([Pair, Model], max_bytes=LIMIT)


def doubled(join=lambda part: [part, part], times=30, part=None):
    for _ in range(times):
        part = join(part)
    return part


HUGE = {
    "lists": doubled,
    "tuples": lambda: doubled(lambda part: (part, part)),
    "dicts": lambda: doubled(lambda part: {"a": part, 1: part}),
    "subclasses": lambda: doubled(lambda part: OrderedDict(a=part, b=part)),
    "objects": lambda: doubled(lambda part: Pair(part, part)),
    "a field stored as JSON": lambda: Model(value=deque([doubled()])),
    "wide": lambda: doubled(lambda part: [part] * 1000, 4),
    "numbers": lambda: [list(range(100_000))] * 1000,
    "scalars": lambda: [[None, 1, "é", 0.5] * 100] * 100_000,
    "rows": lambda: [{"role": "user", "content": "hello 123456", "n": [1]}] * 3_000_000,
}


@pytest.mark.long
@pytest.mark.parametrize("name", HUGE)
def test_a_huge_value_is_refused_without_a_copy(name):
    value = HUGE[name]()
    tracemalloc.start()
    try:
        with pytest.raises(TooLarge) as refused:
            TYPES.store({"small": 1, "large": value}, ("data",))
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert (refused.value.limit_bytes, refused.value.path[:2]) == (LIMIT, ("data", "large"))
    assert peak_bytes < LIMIT // 8


SPECIAL = [
    datetime(1, 1, 1, tzinfo=UTC), datetime.fromisoformat("2026-01-01"), date.min, time(),
    timedelta(), UUID(int=0), Decimal(1), "\ud83d", {1, "a"}, {1: 2}, Model(value=1), None, True,
]  # fmt: skip
VALUES = st.recursive(
    st.sampled_from(SPECIAL) | st.integers() | st.floats() | st.text() | st.binary(),
    lambda parts: (
        st.lists(parts, max_size=3).map(lambda items: items * 9)
        | st.dictionaries(st.text(), parts)
        | st.builds(Pair, parts, parts)
    ),
    max_leaves=6,
)


@given(VALUES)
def test_nothing_that_fits_is_refused(value):
    measure = TYPES.new_measure()
    measure.add(value, 0)
    assert 0 < measure.size_bytes <= len(TYPES.store(value)[1])


@pytest.mark.parametrize("row", [["abcdefgh"], [(1,)], [1 << 70]])
def test_a_value_of_many_items_that_fits_is_copied(row):
    value = [row] * 60_000
    stored, packed = TYPES.limited(1 << 20).store(value)
    assert stored == value and packed == pack(value)
    assert len({id(row), id(stored[0]), id(stored[1])}) == 3


def test_a_long_list_that_contains_itself_is_cyclic():
    value: list[Any] = [None] * 100_000
    value.append(value)
    with pytest.raises(UnsupportedValue, match=r"\[100000\] cannot be stored.*cyclic"):
        TYPES.store(value)


ENTRIES = dict.fromkeys(map(str, range(80)), "x" * (1 << 20))


@pytest.mark.parametrize(
    "change",
    [
        lambda state: state.data.update(ENTRIES),
        lambda state: setattr(state, "data", {**state.data, **ENTRIES}),
        lambda state: state.messages.extend(repeat("x" * 1000)),
        lambda state: state.messages.__imul__(10**12),
    ],
)
def test_parts_that_fit_only_alone_are_refused(change):
    before = AgentState("a", data={"kept": []}, messages=["x" * 1000])
    recorder = Recorder(before.to_document(), types=TYPES)
    with pytest.raises(TooLarge, match=f"limit of {LIMIT:,}"):
        change(recorder.view)
    assert recorder.document == before.to_document()


class Waiting(headwater.HostedAgent):
    def step(self, agent):
        return headwater.Wait("never")


@pytest.mark.parametrize(
    ("call", "limit"),
    [
        (lambda h, value: h.start("b", kind=Waiting, task=value), LIMIT),
        (lambda h, value: h.send("a", value), 1 << 20),
        (lambda h, value: new_note("manual", "", {"k": value}), 64 << 10),
        (lambda h, value: headwater.plain(value), 1 << 30),
        (lambda h, value: AgentState("a", task=value).to_document(), 1 << 30),
    ],
)
def test_the_error_names_the_limit_that_applies(call, limit):
    with Harness(Waiting) as harness:
        harness.start("a", kind=Waiting)
        with pytest.raises(TooLarge, match=f"limit of {limit:,}"):
            call(harness, doubled())


def test_what_only_describes_a_huge_value_does_not_expand_it():
    value, error = doubled(lambda part: [part] * 100, 10), ValueError("refused")
    error.body, error.code = value, 7
    assert '"attributes": {"code": 7}' in dump_error(error)
    assert headwater.Failed(value).reason.startswith("[[[")
    assert CallInputs(partial(len, value), lambda: None, False).changed() == ()


def test_a_copy_that_is_not_stored_may_exceed_any_state():
    parts = ["x" * (1 << 20)] * 100
    state = AgentState("a", messages=parts)
    assert len(headwater.plain(parts)) == len(state.to_document()["messages"]) == 100
    assert state != AgentState("a")


@pytest.mark.long
def test_the_largest_state_may_repeat_one_part():
    types, rows = Types(max_bytes=80 << 20), [{"text": "x" * 1000, "at": [1.5, -200]}] * 81_000
    document = AgentState("a", messages=rows).to_document(types)
    assert 79 << 20 < len(pack(document)) < 80 << 20
    assert len(headwater.plain(AgentState.from_document("a", document))["messages"]) == len(rows)


def test_only_the_last_upgrade_must_fit_the_limit():
    migrations = headwater.Migrations()
    migrations.upgrade(from_version=1)(lambda state: state.data.update(text="x" * 20_000))
    migrations.upgrade(from_version=2)(lambda state: state.data.update(text="short"))
    with Harness(Waiting, max_state_bytes=10_000) as harness:
        harness.start("a", kind=Waiting)
        found = harness.hw.recover("a")
    assert migrations.upgraded(found).state.data["text"] == "short"
