"""A view that the program has assigned to a field of a Pydantic model."""

from typing import Any

import pytest
from pydantic import BaseModel

import headwater
from headwater.testing import Harness


class Plan(BaseModel):
    steps: list[str] = []
    extra: Any = None


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")  # a view is not a `list`
def test_the_model_can_be_dumped_in_the_change_and_after_it() -> None:
    expected = '{"steps":["read","write"],"extra":{"pages":[1]}}'
    with Harness(types=[Plan]) as harness, harness.hw.agent("a") as agent:
        with agent.change() as state:
            state.data.update(plan=Plan(), steps=["read"], extra={"pages": [1]})
        with agent.change() as state:
            plan = state.data["plan"]
            plan.steps, plan.extra = state.data["steps"], state.data["extra"]
            state.data["steps"].append("write")
            assert plan.model_dump_json() == expected
        assert plan.model_dump_json() == expected
        assert agent.state.data["plan"].model_dump_json() == expected


def test_a_read_only_view_is_dumped_as_a_plain_value() -> None:
    with Harness() as harness, harness.hw.agent("a") as agent:
        with agent.change() as state:
            state.data["pages"] = [1]
        plan = Plan(extra=agent.state.data)
        assert plan.model_dump_json() == '{"steps":[],"extra":{"pages":[1]}}'
        assert type(plan.model_dump()["extra"]["pages"]) is list


def test_a_later_edit_of_that_field_does_not_change_the_list_that_was_assigned() -> None:
    """The two are separate values once their change has ended."""
    with Harness(types=[Plan]) as harness, harness.hw.agent("a") as agent:
        with agent.change() as state:
            state.data.update(plan=Plan(), steps=["read"])
        with agent.change() as state:
            plan = state.data["plan"]
            plan.steps = state.data["steps"]
        with pytest.raises(headwater.ChangeRejected), agent.change():
            plan.steps.append("write")
        assert agent.state.data["steps"] == ["read"]
