"""An edit is stored, or refused."""

import asyncio
import dataclasses
import gc
import json
import threading
import weakref
from collections import defaultdict
from dataclasses import dataclass, field

import pytest
from pydantic import BaseModel

import headwater
from headwater import ChangeRejected, Done, HostedAgent, UnsupportedValue, Wait, plain
from headwater.producer.sessions import edit_watch
from headwater.testing import Harness


class Plan(BaseModel):
    goal: str = ""
    todo: list[str] = []


@dataclass(slots=True)
class Note:
    text: str = ""
    tags: list = field(default_factory=list)


@dataclass(eq=False)
class Member:
    name: str


TYPES = [Plan, Note, Member]


@pytest.fixture
def hw():
    with Harness(types=TYPES) as harness:
        yield harness.hw


@pytest.fixture
def agent(hw):
    with hw.agent("a") as agent:
        with agent.change() as state:
            state.data.update(plan=Plan(), note=Note(), pair=("tool", {"status": "running"}))
            state.data.update(members={Member("ann")}, todo=[{"n": 1}, {"n": 2}], done=[])
            state.messages.append({"plan": Plan()})
        yield agent


def stored(hw, agent_id="a"):
    return hw.recover(agent_id).state


def next_change(agent):
    with agent.change() as state:
        state.step += 1


def patch_bytes(agent, edit):
    with agent.change() as state:
        edit(state)
        return len(state._recorder.patch())


# Inside a change.


def test_an_inserted_value_is_the_one_that_the_state_shows(hw, agent):
    with agent.change() as state:
        state.messages.append(item := {})
        item["x"] = 1
        state.messages[-1]["y"] = 2
        assert state.messages[-1] is item
        assert agent.state.messages[-1] == agent.copy().messages[-1] == {"x": 1, "y": 2}
        assert {"x": 1, "y": 2} in state.messages
    assert stored(hw).messages[-1] == {"x": 1, "y": 2}


def test_an_edit_through_a_tuple_counts(hw, agent):
    with agent.change() as state:
        state.data["pair"][1]["status"] = "done"
    assert stored(hw).data["pair"] == ("tool", {"status": "done"})


def test_an_item_is_edited_after_it_was_moved(hw, agent):
    with agent.change() as state:
        first = state.data["todo"][0]
        popped = state.data["todo"].pop(0)
        state.data["done"].append(first)
        first["by"], popped["at"] = "ann", 9
    assert stored(hw).data["done"] == [{"n": 1, "by": "ann", "at": 9}]
    assert json.dumps(popped) == '{"n": 1, "by": "ann", "at": 9}'


def test_a_copy_in_a_change_is_shallow(hw, agent):
    with agent.change() as state:
        for item in state.data["todo"].copy():
            item["seen"] = True
        plain(state.data["todo"])[0]["seen"] = False
    assert [each["seen"] for each in stored(hw).data["todo"]] == [True, True]


def test_an_assigned_field_keeps_the_behaviour_of_its_class(hw, agent):
    with agent.change() as state:
        state.data = groups = defaultdict(list)
        groups["a"].append(1)
        state.data["b"].append(2)
    assert stored(hw).data == {"a": [1], "b": [2]}


def test_an_unsupported_edit_stores_nothing_unless_its_value_was_removed(hw, agent):
    with pytest.raises(UnsupportedValue, match=r"messages\[1\]\.x"), agent.change() as state:
        state.messages.append(item := {})
        item["x"] = object()
    with agent.change() as state:
        state.messages.append(item := {})
        item["x"] = object()
        del state.messages[-1]
    assert len(stored(hw).messages) == 1


@pytest.mark.parametrize("add", [lambda s, each: s.add(each), lambda s, each: s.update([each])])
def test_an_edit_of_an_object_in_a_set_is_refused(hw, agent, add):
    with pytest.raises(ChangeRejected, match="members"), agent.change() as state:
        add(state.data["members"], bob := Member("bob"))
        bob.name = "rob"
    assert len(stored(hw).data["members"]) == 1


def test_a_value_that_contains_itself_is_refused(agent):
    with pytest.raises(UnsupportedValue, match="contains itself"), agent.change() as state:
        state.data["before"] = state.data
    assert "before" not in agent.state.data


def test_a_part_of_a_read_only_state_is_inserted_as_a_copy(hw, agent):
    with agent.change() as state:
        state.data["done"] = agent.state.data["todo"]
        state.data["done"].clear()
    assert (stored(hw).data["done"], len(stored(hw).data["todo"])) == ([], 2)


def test_an_own_dict_as_tool_contexts_keeps_the_entries_of_headwater(hw, agent):
    hw.send("a", "hello")
    with agent.change() as state:
        state.tool_contexts = contexts = {}
        assert [each.payload for each in state.inbox.take()] == ["hello"]
        state.attach("b")
        contexts["mine"] = 1
    assert (stored(hw).tool_contexts["mine"], hw.inbox("a")) == (1, [])
    assert agent.state.attached == {"b": False}


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_an_item_moves_between_the_agents_of_a_transaction(hw, agent, order):
    with hw.transaction() as tx:
        states = {name: tx.change(agent if name == "a" else name) for name in order}
        item = states["a"].data["todo"][0]
        states["b"].messages.append({"item": item})
        del states["a"].data["todo"][0]
        item["notes"] = notes = []
        notes.append("moved")
    assert stored(hw, "b").messages == [{"item": {"n": 1, "notes": ["moved"]}}]
    assert stored(hw).data["todo"] == [{"n": 2}]


@pytest.mark.parametrize("remove", ["pop", "__delitem__"])
def test_an_item_moves_out_of_a_change_that_ends_first(hw, agent, remove):
    with hw.agent("b") as other, other.change() as outer:
        with agent.change() as inner:
            outer.messages.append(inner.data["todo"][0])
            getattr(inner.data["todo"], remove)(0)
        assert outer.messages[0] == {"n": 1}
    assert stored(hw, "b").messages == [{"n": 1}]


def test_an_async_change_stores_the_edit_of_an_inserted_value(hw):
    async def add():
        async with headwater.AsyncClient(hw).agent("b") as agent, agent.change() as state:
            state.messages.append(item := {})
            item["x"] = 1

    asyncio.run(add())
    assert stored(hw, "b").messages == [{"x": 1}]


def test_a_shared_state_stores_the_edit_of_an_inserted_value(hw):
    def add(data):
        data["first"] = item = {}
        item["x"] = 1
        return data.setdefault("list", mine)

    board, mine = hw.shared("board"), []
    board.update(add)
    mine.append("not in the state")
    board.write(other=1)
    assert board.read() == {"first": {"x": 1}, "list": [], "other": 1}


def slide(state):
    state.messages.append(item := {})
    del state.messages[0]
    item["x"] = 1


def assign_and_edit(state):
    state.messages = messages = [*state.messages, {}]
    messages[-1]["x"] = 1
    messages[500]["x"] = 1
    messages.append({})


def merge_and_edit(state):
    state.data = {**state.data, "k": 1}
    state.data["large"].append(1)


def add_in_place(state):
    state.messages += [item := {}]
    item["x"] = 1


@pytest.mark.parametrize("edit", [slide, assign_and_edit, merge_and_edit, add_in_place])
def test_a_change_with_aliases_costs_what_it_modifies(agent, edit):
    with agent.change() as state:
        state.messages = [{"text": f"{n:100}"} for n in range(1000)]
        state.data["large"] = list(range(10_000))
    assert patch_bytes(agent, edit) < 120


def test_a_large_value_that_is_edited_after_its_insertion_is_sent_once(agent):
    def insert(state):
        state.data["new"] = value = {"text": "x" * 10_000}
        value["n"] = 1

    assert patch_bytes(agent, insert) < 10_100


# Outside of a change.

EDITS = {
    "data.plan": lambda state: state.data["plan"].todo.append("tea"),
    "data.note": lambda state: setattr(state.data["note"], "text", "tea"),
    "data.pair": lambda state: state.data["pair"][1].clear(),
    "data.members": lambda state: setattr(next(iter(state.data["members"])), "name", "bob"),
    "messages": lambda state: dict(state.messages[0].items())["plan"].todo.append("tea"),
}


@pytest.mark.parametrize("place", EDITS)
def test_the_next_change_refuses_an_edit_once(hw, agent, place):
    EDITS[place](agent.state)
    with pytest.raises(ChangeRejected, match=f"a value from {place}"):
        next_change(agent)
    assert stored(hw).step == 0
    next_change(agent)


@pytest.mark.parametrize("claim", ["wait", None])
@pytest.mark.parametrize("place", EDITS)
def test_the_release_refuses_an_edit(hw, agent, place, claim):
    agent.release()
    with pytest.raises(ChangeRejected, match=place), hw.agent("a", claim=claim) as again:
        EDITS[place](again.state)
    hw.open("a", claim="refuse").release()


def test_an_async_release_refuses_an_edit(hw, agent):
    async def edit():
        async with headwater.AsyncClient(hw).agent("a") as again:
            again.state.data["plan"].goal = "tea"

    agent.release()
    with pytest.raises(ChangeRejected, match=r"data\.plan"):
        asyncio.run(edit())


def test_a_transaction_refuses_an_edit(hw, agent):
    agent.state.data["plan"].goal = "tea"
    with pytest.raises(ChangeRejected, match=r"data\.plan"), hw.transaction() as tx:
        tx.change(agent).step = 1
    assert stored(hw).step == 0


def test_a_part_that_is_held_over_several_changes_is_still_watched(agent):
    todo = agent.state.data["plan"].todo
    for _ in range(3):
        next_change(agent)
    todo.append("tea")
    del todo
    with pytest.raises(ChangeRejected), agent.change():
        pass


@pytest.mark.parametrize(
    "read", [lambda s: s.data["plan"].todo, lambda s: s.data.setdefault("new", [])]
)
def test_what_an_earlier_change_has_returned_is_watched(agent, read):
    with agent.change() as state:
        items = read(state)
    items.append("tea")
    with pytest.raises(ChangeRejected):
        next_change(agent)


def insert_reply(state):
    state.messages.append(reply := {"content": ""})
    return reply


def insert_part(state):
    state.messages.append({"parts": [part := {}]})
    return part


def move_popped(state):
    state.data["done"].append(item := state.data["todo"].pop(0))
    return item


@pytest.mark.parametrize("between", [0, 3])
@pytest.mark.parametrize("insert", [insert_reply, insert_part, move_popped])
def test_a_later_change_refuses_an_edit_of_an_inserted_value(hw, agent, insert, between):
    with agent.change() as state:
        item = insert(state)
    for _ in range(between):
        item["mine"] = item.get("mine", 0) + 1
        next_change(agent)
    with pytest.raises(ChangeRejected, match="read or inserted it"), agent.change():
        item["content"] = "hi"
    with agent.change() as state:
        item["content"] = "hello"
        state.data["last"] = item
    assert stored(hw).data["last"]["content"] == "hello"


def test_what_the_program_has_inserted_and_dropped_is_not_watched(agent):
    with agent.change() as state:
        state.messages.append({"parts": [{"plan": Plan()}, ([],)]})
    with agent.change():
        assert (agent._watch.parts, agent._watch.inserted) == ({}, [])


def test_a_shared_state_in_a_transaction_stores_a_later_edit(hw):
    board, ticket = hw.shared("board"), {}
    board.write(open=[], plan=Plan())

    def add(data):
        data["open"].append(ticket)
        data["plan"].goal = "tea"

    with hw.transaction() as tx:
        board.update(add, transaction=tx)
        ticket["owner"] = "ann"
    assert hw.shared("board").read() == {"open": [{"owner": "ann"}], "plan": Plan(goal="tea")}
    assert hw.shared("board").write(plan=None) == ("plan",)


def test_a_view_that_an_earlier_change_has_moved_is_refused(agent):
    with agent.change() as state:
        state.data["done"].append(item := state.data["todo"][0])
        del state.data["todo"][0]
    with pytest.raises(ChangeRejected, match="an earlier change"), agent.change():
        item["x"] = 1


@pytest.mark.parametrize(
    "wrap", [lambda plan: plan, lambda plan: [plan], lambda plan: plan.model_copy()]
)
def test_an_edit_that_is_assigned_is_stored(hw, agent, wrap):
    plan = agent.state.data["plan"]
    for item in ("tea", "milk"):
        plan.todo.append(item)
        with agent.effect("ask", key=item) as effect:
            effect.run(str)
        with agent.change() as state:
            state.data["plan"] = wrap(plan)
    assert "todo=['tea', 'milk']" in repr(stored(hw).data["plan"])


def test_an_edit_that_replace_stores_is_accepted(hw, agent):
    whole, plan = agent.copy(), agent.state.data["plan"]
    plan.goal, whole.data["plan"] = "tea", plan
    agent.replace(whole)
    next_change(agent)
    assert stored(hw).data["plan"].goal == "tea"


def test_an_edit_that_a_failed_change_had_assigned_is_not_refused_again(agent):
    plan = agent.state.data["plan"]
    plan.goal = "tea"
    with pytest.raises(KeyError), agent.change() as state:
        state.data["plan"] = plan
        raise KeyError
    next_change(agent)
    assert agent.state.data["plan"].goal == ""


def test_the_programs_own_objects_and_copies_are_not_watched(hw, agent):
    with agent.change() as state:
        state.data["mine"] = mine = Plan()
        assert state.data["note"].text == ""
        popped = state.data.pop("note")
    for each in (mine, plain(agent.state.data["plan"]), agent.copy().data["plan"]):
        each.todo.append("tea")
    popped.text = "tea"
    next_change(agent)
    assert "tea" not in repr(stored(hw))


def test_another_threads_change_leaves_time_to_assign_an_edit(hw, agent):
    plan = agent.state.data["plan"]
    plan.goal = "tea"
    (other := threading.Thread(target=next_change, args=[agent])).start()
    other.join()
    with agent.change() as state:
        state.data["plan"] = plan
    assert (stored(hw).step, stored(hw).data["plan"].goal) == (1, "tea")


def test_the_edit_of_a_thread_that_has_dropped_its_object_is_refused(agent):
    (other := threading.Thread(target=EDITS["data.plan"], args=[agent.state])).start()
    other.join()
    with pytest.raises(ChangeRejected):
        next_change(agent)


def test_an_object_that_the_program_has_dropped_is_freed(agent):
    reference = weakref.ref(agent.state.data["plan"])
    next_change(agent)
    gc.collect()
    assert (reference(), agent._watch.parts) == (None, {})


def test_reading_without_changes_keeps_little_and_forgets_no_edit(agent):
    agent.state.data["plan"].goal = "tea"
    for _ in range(12_000):
        assert agent.state.data["note"].text == ""
    assert len(agent._watch.parts) < 11_000
    with pytest.raises(ChangeRejected, match=r"data\.plan"):
        next_change(agent)


def test_many_held_objects_are_compared_by_few_changes_and_by_the_release(agent, monkeypatch):
    with agent.change() as state:
        state.messages = [Note() for _ in range(1000)]
    notes, asked = list(agent.state.messages), []
    next_change(agent)
    fields = dataclasses.fields
    monkeypatch.setattr(dataclasses, "fields", lambda each: asked.append(1) or fields(each))
    for _ in range(20):
        next_change(agent)
    assert len(asked) <= 2000
    notes[500].text = "tea"
    with pytest.raises(ChangeRejected, match=r"messages\[500\]"):
        agent.release()


def test_few_changes_count_the_references_of_held_objects(agent, monkeypatch):
    notes = [Note() for _ in range(100)]
    with agent.change() as state:
        state.messages = notes
    next_change(agent)
    counted, count = [], edit_watch._unreachable
    monkeypatch.setattr(edit_watch, "_unreachable", lambda parts: counted.append(1) or count(parts))
    for _ in range(20):
        next_change(agent)
    assert len(counted) <= 2
    del notes, state
    for _ in range(20):
        next_change(agent)
    assert not agent._watch.parts


@pytest.mark.parametrize("result", [Done(), Wait(), None])
def test_a_step_that_edits_outside_of_a_change_fails(result):
    class Planner(HostedAgent):
        types = (Plan,)

        def step(self, agent):
            agent.state.task.todo.append("tea")
            return result

    with Harness(Planner) as harness, pytest.raises(ChangeRejected, match="a value from task"):
        harness.start("a", kind=Planner, task=Plan())


def test_a_step_that_fails_before_it_assigns_its_edit_is_repeated():
    class Planner(HostedAgent):
        types = (Plan,)

        def step(self, agent):
            plan = agent.state.task
            plan.todo.append("tea")
            if failures:
                raise failures.pop()
            with agent.change() as state:
                state.task = plan
            return Done(plan.todo)

    failures = [ConnectionError()]
    with Harness(Planner, retry=True) as harness:
        harness.start("a", kind=Planner, task=Plan())
        harness.advance("1m")
        assert (harness.result("a"), len(harness.errors)) == (["tea"], 1)
