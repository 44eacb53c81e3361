"""Older code keeps the fields that newer code has stored, or its change is refused."""

import asyncio
import copy
import dataclasses
from dataclasses import dataclass
from typing import NamedTuple

import msgspec
import pytest
from pydantic import BaseModel

import headwater
from headwater.client.migrations import upgrade_session
from headwater.errors import ChangeRejected
from headwater.state.drafts import dropped_fields
from headwater.state.values import unknown_fields
from headwater.state.values.objects import StoredObject, name_of
from headwater.testing import Harness

pytestmark = pytest.mark.slow


@dataclass
class Ordinary:
    goal: str


@dataclass(slots=True)
class Slotted:
    goal: str


@dataclass(frozen=True, slots=True)
class Frozen:
    goal: str


class Struct(msgspec.Struct):
    goal: str


class Named(NamedTuple):
    goal: str


class Model(BaseModel):
    goal: str


class Open(BaseModel, extra="allow"):
    goal: str


@dataclass
class Holder:
    plan: object


MUTABLE = [Ordinary, Slotted, Struct, Model]
CLASSES = [*MUTABLE, Frozen, Named]
TYPES = [*CLASSES, Open, Holder]


def newer(cls, goal="river", budget=900):
    """An object as it is stored by code whose class also has a budget."""
    return StoredObject(name_of(cls), {"goal": goal, "budget": budget})


def budgets(harness, agent_id="a"):
    """All stored budgets, in order."""

    def found(stored):
        if type(stored) is dict:
            return found(list(stored.values()))
        if type(stored) not in (list, tuple, set):
            return []
        own = [stored[stored.index("budget") + 1]] if "budget" in stored else []
        return own + [budget for each in stored for budget in found(each)]

    document = harness.hw.recover(agent_id).agent.document
    return found([document["data"], document["messages"]])


@pytest.fixture
def harness():
    unknown_fields.OUTDATED_CLASSES.clear()  # as in a new process
    with Harness(types=TYPES) as harness:
        yield harness


def change(harness, edit):
    with harness.hw.agent("a") as agent, agent.change() as state:
        edit(state)


def renewed(plan):
    """As `dataclasses.replace` and its relatives do it."""
    return type(plan)(goal=plan.goal + "!")


@pytest.mark.parametrize("cls", MUTABLE)
def test_an_edit_in_place_keeps_the_field(harness, cls):
    change(harness, lambda state: state.data.update(plan=newer(cls)))
    change(harness, lambda state: setattr(state.data["plan"], "goal", "delta"))
    assert (harness.state("a").data["plan"].goal, budgets(harness)) == ("delta", [900])


def assign(state):
    state.data["plan"] = renewed(state.data["plan"])


def without_claim(harness, edit):
    with harness.hw.agent("a", claim=None) as agent, agent.change() as state:
        edit(state)


def in_task(harness, edit):
    async def run():
        async with headwater.AsyncClient(harness.hw).agent("a") as agent, agent.change() as state:
            edit(state)

    asyncio.run(run())


def in_transaction(harness, edit):
    with harness.hw.transaction() as tx:
        edit(tx.change("a"))


def by_replace(harness, edit):
    with harness.hw.agent("a") as agent:
        edit(whole := agent.copy())
        agent.replace(whole)


def in_function(harness, edit):
    @headwater.function(types=TYPES)
    def planner(ctx):
        edit(ctx)

    harness.deploy(planner)
    harness.start("a", kind=planner)


@pytest.fixture(params=[change, without_claim, in_task, in_transaction, by_replace, in_function])
def write(request, harness):
    """Makes an edit through each entry."""
    return lambda edit: request.param(harness, edit)


def fill(harness, cls):
    """Four objects with a budget, and one that older code has stored."""

    def edit(state):
        state.data.update(plan=newer(cls), other=[], holder=Holder([newer(cls, "sea", 7)]))
        state.messages.extend([cls(goal="old"), newer(cls, "b", 1), newer(cls, "a", 2)])

    change(harness, edit)
    return budgets(harness)


def move(state):
    state.messages.append(state.data.pop("plan"))


def copy_all(state):
    state.data = headwater.plain(state.data)


def merge(state):
    state.data = {**state.data, "count": 1}


def reorder(state):
    state.messages.sort(key=lambda plan: plan.goal)


def slice_all(state):
    state.messages = [*state.messages[1:], state.messages[0]]


def add_and_remove(state):
    state.data["other"].append(state.data["plan"])
    state.data["other"].clear()


def edit_all(state):
    for plan in [state.data["plan"], *state.data["holder"].plan, *state.messages]:
        plan.goal += "!"


def edit_and_move(state):
    edit_all(state)
    move(state)


KEEPING = [move, copy_all, merge, reorder, slice_all, add_and_remove]


@pytest.mark.parametrize(
    ("cls", "edit"),
    [
        *((cls, edit) for cls in (Ordinary, Frozen) for edit in KEEPING),
        *((cls, move) for cls in (Struct, Named, Model)),
        *((cls, edit_all) for cls in MUTABLE),
        (Slotted, edit_and_move),
    ],
)
def test_objects_that_were_read_keep_their_fields_beside_a_new_one(harness, write, cls, edit):
    stored = fill(harness, cls)
    write(lambda state: (edit(state), state.messages.append(cls(goal="new"))))
    assert sorted(budgets(harness)) == sorted(stored)
    assert harness.state("a").messages[-1].goal == "new"


def filter_and_renew(state):
    state.messages = [renewed(plan) for plan in state.messages if plan.goal == "a"]


def renew_elsewhere(state):
    state.messages.append(renewed(state.data.pop("plan")))


def renew_within(state):
    state.data["holder"].plan[0] = renewed(state.data["holder"].plan[0])


def renew_in_merge(state):
    state.data = {**state.data, "plan": renewed(state.data["plan"])}


def renew_after_insertion(state):
    state.data["other"] = made = []
    made.append(renewed(state.messages[-1]))
    del state.messages[-1]


def renew_and_clear(state):
    state.data["other"].append(renewed(state.messages[-1]))
    state.messages.clear()


def renew_a_plain_copy(state):
    state.data["plan"] = headwater.plain(renewed(state.data["plan"]))


def renew_beside_an_equal_budget(state):
    assign(state)
    state.messages.append(newer(type(state.data["plan"]), "lake"))


def put_unrelated(state):
    state.data["plan"] = type(state.data["plan"])(goal="unrelated")


DROPPING = [
    filter_and_renew,
    renew_elsewhere,
    renew_within,
    renew_in_merge,
    renew_after_insertion,
    renew_and_clear,
    renew_a_plain_copy,
    renew_beside_an_equal_budget,
    put_unrelated,
]


@pytest.mark.parametrize(
    ("cls", "edit"), [*((cls, assign) for cls in CLASSES), *((Frozen, edit) for edit in DROPPING)]
)
def test_a_new_object_cannot_replace_one_with_unknown_fields(harness, write, cls, edit):
    stored = fill(harness, cls)
    with pytest.raises(ChangeRejected, match=rf"{cls.__name__} .*'budget'.* in place.* migration"):
        write(edit)
    assert budgets(harness) == stored


def test_nor_in_a_set(harness):
    def edit(state):
        state.data["plans"] ^= {Frozen("river"), Frozen("delta")}

    change(harness, lambda state: state.data.update(plans={newer(Frozen)}))
    change(harness, lambda state: state.data["plans"].add(Frozen("sea")))
    with pytest.raises(ChangeRejected, match="'budget'"):
        change(harness, edit)
    assert budgets(harness) == [900]


def test_nor_in_a_shared_state(harness):
    board = harness.hw.shared("a")
    board.write(plan=newer(Frozen))
    with pytest.raises(ChangeRejected, match="'budget'"):
        board.write(plan=renewed(board.read()["plan"]))
    with pytest.raises(ChangeRejected, match="'budget'"):
        board.update(lambda data: data.update(plan=renewed(data["plan"])))
    assert budgets(harness) == [900]


def test_nor_as_a_published_value(harness):
    def edit(ctx):
        ctx.publish(plan=None, other=[])
        with pytest.raises(ChangeRejected, match="'budget'"):
            ctx.publish(other=[Frozen("delta")])

    fill(harness, Frozen)
    in_function(harness, edit)
    assert harness.state("a").data["other"] == []


@pytest.mark.parametrize("cls", [Ordinary, Model])
def test_a_copy_that_has_the_field_may_replace_its_original(harness, write, cls):
    def edit(state):
        state.data["plan"] = made = copy.copy(state.data["plan"])
        made.goal = "delta"

    change(harness, lambda state: state.data.update(plan=newer(cls)))
    write(edit)
    assert (harness.state("a").data["plan"].goal, budgets(harness)) == ("delta", [900])


def test_an_object_may_be_removed_while_another_is_edited(harness, write):
    def edit(state):
        state.messages.pop(0)
        state.messages[0].goal = "next"

    change(harness, lambda state: state.messages.extend([newer(Slotted), Slotted("sea")]))
    write(edit)
    assert harness.state("a").messages == [Slotted("next")]


def test_an_object_that_is_added_in_a_later_change_inherits_nothing(harness):
    change(harness, lambda state: state.data.update(plan=newer(Frozen)))
    change(harness, lambda state: state.data.pop("plan"))
    change(harness, lambda state: state.data.update(plan=Frozen("unrelated")))
    assert budgets(harness) == []


def test_the_check_looks_only_at_what_the_change_touches(harness, monkeypatch):
    def edit(state):
        state.data = {**state.data, "count": 1}
        state.data["plans"][5].goal = "delta"
        state.data["plans"].append(Slotted("new"))

    change(harness, lambda s: s.data.update(plans=[newer(Slotted, str(n)) for n in range(1000)]))
    items, opened = dropped_fields._items, []
    monkeypatch.setattr(dropped_fields, "_items", lambda part: opened.append(part) or items(part))
    change(harness, edit)
    assert 0 < len(opened) < 50


def test_a_field_that_is_stored_as_json_stays_so(harness):
    url = '"https://example.com/"'
    plan = StoredObject(name_of(Model), {"goal": "river", "link": url}, as_json=("link",))
    change(harness, lambda state: state.data.update(plan=plan))
    change(harness, lambda state: setattr(state.data["plan"], "goal", "delta"))
    stored = harness.hw.recover("a").agent.document["data"]["plan"]
    assert stored[2:] == (("goal", "delta", "link", url), (), ("link",))


@pytest.mark.parametrize(
    ("cls", "edit"),
    [
        (Slotted, lambda state: state.data.update(plan=Frozen(state.data["plan"].goal))),
        (Open, assign),
        (Ordinary, lambda state: delattr(state.data["plan"], "budget")),
    ],
)
def test_a_field_may_go_if_its_class_or_the_program_says_so(harness, cls, edit):
    change(harness, lambda state: state.data.update(plan=newer(cls)))
    change(harness, edit)
    assert budgets(harness) == []


@pytest.mark.parametrize("claim", ["wait", None])
def test_a_migration_can_drop_a_field(claim):
    migrations = headwater.Migrations()

    @migrations.upgrade(from_version=1)
    def drop_budget(state):
        state.data["plan"] = dataclasses.replace(state.data["plan"])

    with Harness(types=TYPES) as harness:
        change(harness, lambda state: state.data.update(plan=newer(Slotted)))
        with harness.hw.agent("a", claim=claim) as agent:
            upgrade_session(agent, migrations)
        assert budgets(harness) == []


def test_the_notes_of_objects_that_were_dropped_are_freed(harness):
    change(harness, lambda state: state.data.update(plan=newer(Slotted)))
    with harness.hw.agent("a") as agent:
        kept = agent.state.data["plan"]
        for _ in range(50):
            assert {agent.state.data["plan"].goal for _ in range(100)} == {"river"}
            with agent.change() as state:
                state.step += 1
        assert (len(agent._watch.parts), len(unknown_fields._read.by_id) < 2000) == (1, True)
        with agent.change() as state:
            state.messages.append(kept)
    assert budgets(harness) == [900, 900]
