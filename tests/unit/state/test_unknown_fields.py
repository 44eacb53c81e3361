"""Older code keeps the fields that newer code has stored."""

import dataclasses
from dataclasses import dataclass
from typing import NamedTuple

import msgspec
import pytest
from pydantic import BaseModel

import headwater
from headwater.client.migrations import upgrade_session
from headwater.state import unknown_fields
from headwater.state.objects import StoredObject, name_of
from headwater.testing import Harness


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
        if type(stored) not in (list, tuple):
            return []
        own = [stored[stored.index("budget") + 1]] if "budget" in stored else []
        return own + [budget for each in stored for budget in found(each)]

    document = harness.hw.recover(agent_id).agent.document
    return found([document["data"], document["messages"]])


@pytest.fixture
def harness():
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


def move(state):
    state.messages.append(state.data.pop("plan"))


def assign(state):
    state.data["plan"] = renewed(state.data["plan"])


def assign_twice(state):
    assign(state)
    assign(state)


def merge(state):
    state.data = {**state.data, "plan": renewed(state.data["plan"])}


def update(state):
    state.data.update(plan=renewed(state.data["plan"]))


def assign_plain_copy(state):
    state.data = headwater.plain(state.data)


@pytest.mark.parametrize("edit", [move, assign, assign_twice, merge, update, assign_plain_copy])
@pytest.mark.parametrize("cls", CLASSES)
def test_a_moved_or_renewed_object_keeps_the_field(harness, cls, edit):
    change(harness, lambda state: state.data.update(other=[], plan=newer(cls)))
    change(harness, edit)
    assert budgets(harness) == [900]


@pytest.mark.parametrize("cls", CLASSES)
def test_a_renewed_object_within_another_keeps_the_field(harness, cls):
    def edit(state):
        state.data["holder"].plan = renewed(state.data["holder"].plan)

    change(harness, lambda state: state.data.update(holder=Holder(newer(cls))))
    change(harness, edit)
    assert (harness.state("a").data["holder"].plan.goal, budgets(harness)) == ("river!", [900])


@pytest.mark.parametrize(
    ("made", "expected"),
    [
        (lambda plans: [renewed(each) for each in plans], [1, 2, 3]),
        (lambda plans: [plans[0], renewed(plans[1]), plans[2], Frozen("new")], [1, 2, 3]),
        (lambda plans: [*plans[1:], Frozen("new")], [2, 3]),
        (lambda plans: plans[::-1], [3, 2, 1]),
    ],
)
def test_a_field_stays_with_its_item_of_a_list(harness, made, expected):
    change(harness, lambda s: s.messages.extend(newer(Frozen, str(n), n) for n in (1, 2, 3)))
    change(harness, lambda state: setattr(state, "messages", made(list(state.messages))))
    assert budgets(harness) == expected


@pytest.mark.parametrize("cls", CLASSES)
def test_replace_keeps_the_field(harness, cls):
    change(harness, lambda state: state.data.update(same=newer(cls, budget=1), plan=newer(cls)))
    with harness.hw.agent("a") as agent:
        whole = harness.hw.get("a").state
        assign(whole)
        agent.replace(whole)
    assert (harness.state("a").data["plan"].goal, budgets(harness)) == ("river!", [1, 900])


@pytest.mark.parametrize("cls", CLASSES)
def test_a_function_keeps_the_field(cls):
    @headwater.function(types=TYPES)
    def planner(ctx):
        assign(ctx)
        ctx.messages.append(ctx.messages.pop(0))

    with Harness(planner) as harness:
        change(harness, lambda state: state.data.update(plan=newer(cls)))
        change(
            harness, lambda state: state.messages.extend([newer(cls, "a", 1), newer(cls, "b", 2)])
        )
        harness.start("a", kind=planner)
        assert (harness.state("a").data["plan"].goal, budgets(harness)) == ("river!", [900, 2, 1])


def test_a_field_that_is_stored_as_json_stays_so(harness):
    url = '"https://example.com/"'
    plan = StoredObject(name_of(Model), {"goal": "river", "link": url}, as_json=("link",))
    change(harness, lambda state: state.data.update(plan=plan))
    change(harness, lambda state: setattr(state.data["plan"], "goal", "delta"))
    stored = harness.hw.recover("a").agent.document["data"]["plan"]
    assert stored[2:] == (("goal", "delta", "link", url), (), ("link",))


def remove_first(state):
    state.data["plan"] = renewed(state.data.pop("plan"))


@pytest.mark.parametrize(
    ("cls", "edit"),
    [
        (Slotted, lambda state: state.data.update(plan=Slotted("unrelated"))),
        (Slotted, lambda state: state.data.update(plan=Frozen(state.data["plan"].goal))),
        (Slotted, remove_first),
        (Open, assign),
        (Ordinary, lambda state: delattr(state.data["plan"], "budget")),
    ],
)
def test_an_unrelated_object_inherits_nothing(harness, cls, edit):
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
        assert (len(agent._watch.parts), len(unknown_fields._of_objects.by_id) < 2000) == (1, True)
        with agent.change() as state:
            state.messages.append(kept)
    assert budgets(harness) == [900, 900]
