"""A recovered state is the caller's own copy, of which only the fields in use are made."""

import copy
import dataclasses
import pickle

import msgspec
import pydantic
import pytest

import headwater
from headwater import AgentState
from headwater.log.fold import apply_stored
from headwater.state.patch import APPEND, encode_patch
from headwater.state.values.conversion import Types
from headwater.testing import Harness

EXPECTED = AgentState("a", "s", step=1, task=[1], data={"k": {"n": [2]}}, messages=[{"m": 3}])


@pytest.fixture
def hw():
    with Harness() as harness:
        with harness.hw.agent("a", session="s") as agent, agent.change() as state:
            for name in ("step", "task", "data", "messages"):
                setattr(state, name, getattr(EXPECTED, name))
        yield harness.hw


@pytest.mark.parametrize(
    "read",
    [
        lambda hw: hw.recover("a"),
        lambda hw: hw.get("a"),
        lambda hw: hw.at("a", 1),
        lambda hw: next(hw.watch("a")),
    ],
)
def test_only_the_fields_in_use_are_copied(hw, monkeypatch, read):
    found, loaded, load = read(hw), [], Types.load
    monkeypatch.setattr("headwater.state.model.copy_and_pack", pytest.fail)
    monkeypatch.setattr(Types, "load", lambda self, part: loaded.append(part) or load(self, part))
    state = found.state
    assert (state.step, loaded) == (1, [])
    assert state.task is state.task and loaded == [[1]]

    state.data["k"]["n"].append("edited")
    state.messages[0].clear()
    assert state.data == {"k": {"n": [2, "edited"]}}
    assert found.state == read(hw).state == EXPECTED != state


@pytest.mark.parametrize(
    "use",
    [
        repr,
        type,
        copy.copy,
        copy.deepcopy,
        copy.replace,
        dataclasses.asdict,
        msgspec.json.encode,
        pydantic.TypeAdapter(AgentState).dump_json,
        AgentState.to_document,
        headwater.plain,
        lambda state: Types.any().store(state),
        lambda state: pickle.loads(pickle.dumps(state)),
        lambda state: b"uncopied" in pickle.dumps(state),
        lambda state: hasattr(state, "missing"),
    ],
)
def test_it_is_like_any_other_state(hw, use):
    assert use(hw.recover("a").state) == use(EXPECTED)


def test_later_changes_do_not_reach_it(hw):
    found = hw.recover("a")
    state = found.state
    apply_stored(found.agent, encode_patch([(APPEND, ["data", "k", "n"], 4)]))
    assert state == EXPECTED != found.state

    with hw.agent("a", session="s") as agent:
        state = agent.recovered.state
        with agent.change() as draft:
            draft.data["k"]["n"].append(4)
    assert state == EXPECTED


def test_an_assignment_replaces_a_field_that_was_not_read(hw):
    state = hw.recover("a").state
    state.messages = []
    assert state == dataclasses.replace(EXPECTED, messages=[])
