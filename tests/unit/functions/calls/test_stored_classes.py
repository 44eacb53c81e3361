"""Stored data names Headwater's own classes, so those names must survive a move or a renaming."""

import json
from importlib import import_module

import pytest

from headwater.functions.calls.identity import digests_of
from headwater.producer.effects.call_errors import load_error
from headwater.producer.messages.inbox_writer import AgentBeingDeleted
from headwater.state.values.stored_names import STORED_MODULES
from tests.support.stored_classes import ERRORS, INSTANCES, describe_instance, stored_lineage
from tools.write_fixture import FIXTURES

STORED = json.loads((FIXTURES / "classes-0.12.0.json").read_text())
PRIVATE_ERRORS = json.loads((FIXTURES / "modules-0.12.0.json").read_text())["private_errors"]

WITH_NEW_FIELDS = {"CheckpointPolicies", "CheckpointPolicy", "Config", "RecordedEffect"}
"""These, or a part of them, have gained a field with a default since 0.12.0. That changes the exact
digest, and a call finds its record by the digest of the essence."""


@pytest.mark.parametrize("name", STORED["instances"])
def test_an_instance_keeps_its_stored_name_and_its_call_digests(name):
    stored = STORED["instances"][name]
    found = describe_instance(INSTANCES[name], digests_of)
    assert found["name"] == stored["name"]
    assert found["essence"] == stored["essence"]
    if name not in WITH_NEW_FIELDS:
        assert found["exact"] == stored["exact"]


@pytest.mark.parametrize("name", STORED["errors"])
def test_an_error_keeps_its_lineage_and_is_rebuilt_from_it(name):
    lineage = STORED["errors"][name]
    assert stored_lineage(ERRORS[name]) == lineage
    record = json.dumps({"classes": lineage, "attributes": {}, "args": []})
    assert type(load_error(record)) is ERRORS[name]


@pytest.mark.parametrize("lineage", PRIVATE_ERRORS, ids=lambda lineage: lineage[0])
def test_a_private_subclass_of_a_public_error_is_rebuilt_too(lineage):
    """A call records the class that was raised, and its program catches the public base."""
    module, _, name = lineage[0].partition(":")
    present = {stored: now for now, stored in STORED_MODULES.items()}.get(module, module)
    cls = getattr(import_module(present), name)
    record = json.dumps({"classes": lineage, "attributes": {}, "args": []})
    assert type(load_error(record)) is cls


def test_an_error_whose_class_was_renamed_is_rebuilt():
    lineage = ["headwater.agent.inbox_writer:AgentExpiring", "headwater.errors:AgentNotFound"]
    record = json.dumps({"classes": lineage, "attributes": {}, "args": []})
    assert type(load_error(record)) is AgentBeingDeleted
