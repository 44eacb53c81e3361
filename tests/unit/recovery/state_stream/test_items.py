"""What the log says of an agent becomes its item."""

import pytest
from msgspec.structs import replace

from headwater.log.fold import genesis
from headwater.log.lifecycle.entry import LOST_LIFE, LifeEntry
from headwater.recovery.state_stream.items import item_for

HEAD = replace(genesis("a"), sequence=9, version=7)
STARTED = LifeEntry(kind="k", status="RUNNING", has_start=True)


@pytest.mark.parametrize(
    ("fields", "lifecycle"),
    [
        ({}, "active"),
        ({"status": "PAUSED"}, "paused"),
        ({"status": "QUARANTINED"}, "quarantined"),
        ({"is_cancelled": True}, "cancelling"),
        ({"outcome": "done"}, "done"),
        ({"outcome": "failed"}, "failed"),
        ({"outcome": "failed", "is_cancelled": True}, "cancelled"),
        ({"status": "DONE"}, "stopped"),
        ({"status": "DONE", "has_start": False}, "done"),
    ],
)
def test_lifecycles(fields, lifecycle):
    assert item_for(HEAD, replace(STARTED, **fields), ()).lifecycle == lifecycle


def test_a_damaged_life_is_an_error_and_never_a_deletion():
    item = item_for(HEAD, LOST_LIFE, {"k"})
    assert (item.version, item.deleted) == (7, False)
    assert "damaged" in str(item.error)


def test_another_kind_is_a_deletion_only_if_the_id_may_have_had_this_one():
    assert item_for(HEAD, STARTED, {"other"}) is None
    assert item_for(HEAD, LifeEntry(), {"other"}) is None
    for fields in ({"born_version": 3}, {"has_start": False}):
        item = item_for(HEAD, replace(STARTED, **fields), {"other"})
        assert (item.version, item.deleted, item.state) == (7, True, None)
