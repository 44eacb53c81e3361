"""Rows are valid JSON for any state, and fit their schema."""

import json
import math

import jsonschema
import pytest

from headwater import ConfigError, Unprovable
from headwater.recovery.state_stream.items import StateItem
from headwater.state.tagged import from_tagged
from headwater.testing import Harness
from streams.feed.rows import DEFAULT_FIELDS, as_fields, encode_row, row_schema


def item_with(**data):
    with Harness() as harness:
        with harness.hw.agent("a") as agent, agent.change() as state:
            state.data.update(data)
            state.tool_contexts["search"] = "private"
        (item,) = harness.hw.states(group="g", timeout=0)
    return item


def row_of(item, fields=DEFAULT_FIELDS):
    value, error = encode_row(item, fields)
    row = json.loads(value.decode(), parse_constant=pytest.fail)
    jsonschema.validate(row, row_schema(fields))
    assert row["error"] == error
    return row


@pytest.mark.parametrize("value", ["é\ud800", 2**70, math.inf, b"\xff", {1}, (1,), {"$ref": "x"}])
def test_values_that_json_lacks_come_back(value):
    assert from_tagged(row_of(item_with(x=value))["state"]["data"]) == {"x": value}


def test_tool_contexts_are_left_out_unless_they_are_chosen():
    assert "private" not in str(row_of(item_with()))
    state = row_of(item_with(), as_fields([" tool_contexts, step,", "step"]))["state"]
    assert state == {"step": 0, "tool_contexts": {"search": "private"}}


def test_only_the_chosen_fields_count_towards_the_limit():
    item = item_with(text="é" * 460_000)
    assert (row_of(item)["error"], row_of(item)["state"]) == ("too_large", None)
    assert row_of(item, ["step"])["state"] == {"step": 0}


def test_a_row_does_not_quote_its_error():
    row = row_of(StateItem(agent_id="a", version=-1, error=Unprovable("secret")))
    assert (row["error"], row["version"]) == ("unprovable", None)
    assert "secret" not in str(row)


@pytest.mark.parametrize("given", ["", "steps", "data.plan"])
def test_unknown_fields_are_refused(given):
    with pytest.raises(ConfigError, match="execution_history"):
        as_fields([given])
