"""`hw.states` on the Harness."""

import pytest

import headwater
from headwater.testing import Harness


@headwater.loop
def counter(agent, task):
    while agent.state.step < task:
        with agent.change() as state:
            state.step += 1


@pytest.fixture
def harness():
    with Harness(counter) as made:
        yield made


def drain(harness, group="g", **options):
    items = harness.hw.states(group=group, timeout=0, **options)
    return [(e.agent_id, e.lifecycle, e.labels, e.state and e.state.step) for e in items]


def test_a_group_gets_each_change_once(harness):
    hw = harness.hw
    hw.start("a", kind=counter, task=3)
    with hw.agent("own") as agent, agent.change() as state:
        state.step = 7
    assert drain(harness) == [("a", "done", {}, 3), ("own", "active", {}, 7)]
    assert drain(harness, kind=counter) == [("a", "done", {}, 3)]
    with hw.agent("own"):
        assert drain(harness) == []
    hw.set_labels("own", {"x": "y"})
    hw.delete("a")
    assert drain(harness) == [("own", "active", {"x": "y"}, 7), ("a", None, {}, None)]
    assert drain(harness, kind=counter) == [("a", None, {}, None)]


def test_an_item_that_was_not_handled_is_repeated(harness):
    for name in "abc":
        harness.hw.start(name, kind=counter, task=1)
    for item in harness.hw.states(group="g"):
        if item.agent_id == "b":
            break
    assert [name for name, *_ in drain(harness)] == ["b", "c"]


def test_a_reader_that_would_wait_for_ever_fails_the_test(harness):
    with pytest.raises(AssertionError, match="for ever"):
        list(harness.hw.states(group="g"))
