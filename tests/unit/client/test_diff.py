"""What ``hw.diff`` and ``headwater diff`` report."""

from dataclasses import dataclass

from headwater.cli.agents.show import difference_lines
from headwater.testing import Harness


def test_a_diff_leaves_out_the_records_of_effects() -> None:
    """The program's own entries in ``tool_contexts`` stay."""
    with Harness() as harness, harness.hw.agent("a") as agent:
        with agent.change() as state:
            state.status = "working"
        with agent.effect("mail", key="mail-1") as effect:
            effect.run(str, 1)
        agent.flush()
        assert not harness.hw.diff("a", 1, agent.version)
        with agent.change() as state:
            state.tool_contexts["browser"] = "open"
        found = harness.hw.diff("a", 1, agent.version)
    assert [place.name for place in found.places] == ["tool_contexts.browser"]


def test_the_line_of_a_set_has_only_the_members_that_differ() -> None:
    with Harness() as harness, harness.hw.agent("a") as agent:
        with agent.change() as state:
            state.data["seen"] = set(range(100))
        with agent.change() as state:
            state.data["seen"].add(100)
        with agent.change() as state:
            state.data["seen"].remove(7)
        added, both = (harness.hw.diff("a", 1, version) for version in (2, 3))
    assert list(difference_lines(added, None)) == [("yellow", "~ data.seen: ... + {100}")]
    assert list(difference_lines(both, None)) == [("yellow", "~ data.seen: ... - {7} + {100}")]


def test_a_member_that_is_replaced_by_an_equal_one_of_another_type_is_shown():
    with Harness() as harness, harness.hw.agent("a") as agent:
        for members in ({1, "a"}, {1.0, "a"}):
            with agent.change() as state:
                state.data["seen"] = members
        found = harness.hw.diff("a", 1, 2)
    assert list(difference_lines(found, None)) == [("yellow", "~ data.seen: ... - {1} + {1.0}")]


@dataclass(frozen=True)
class Seat:
    row: int


def test_the_line_of_a_set_shows_a_member_that_is_an_object():
    with Harness(types=[Seat]) as harness, harness.hw.agent("a") as agent:
        for members in ({Seat(1)}, {Seat(1), Seat(2)}):
            with agent.change() as state:
                state.data["taken"] = members
        found = harness.hw.diff("a", 1, 2)
    assert list(difference_lines(found, None)) == [("yellow", "~ data.taken: ... + {Seat(row=2)}")]
