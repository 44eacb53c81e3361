"""What the log says of an agent becomes its item."""

import pytest
from msgspec.structs import replace

from headwater.log.fold import genesis
from headwater.log.lifecycle.entry import LOST_LIFE, LifeEntry, LifeNote, StatusNote, after_note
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
    assert item_for(HEAD, replace(STARTED, **fields), 20, ()).lifecycle == lifecycle


def test_a_damaged_life_is_an_error_and_never_a_deletion():
    item = item_for(HEAD, LOST_LIFE, 20, {"k"})
    assert (item.version, item.deleted) == (7, False)
    assert "damaged" in str(item.error)


def test_an_agent_that_never_had_the_kind_has_no_item():
    for life in (STARTED, replace(STARTED, has_start=False), LifeEntry()):
        assert item_for(HEAD, life, 20, {"other"}) is None


def test_an_earlier_deletion_of_an_id_is_older_than_its_present_agent():
    life = replace(STARTED, born_version=3)
    deletion = item_for(HEAD, life, 30, {"other"})
    assert (deletion.version, deletion.deleted, deletion.state) == (3, True, None)
    assert deletion.order < item_for(HEAD, life, 20, {"k"}).order


def test_an_agent_that_changes_its_kind_leaves_only_the_former_one():
    life = LifeEntry()
    for kind in ("first", "second", "second"):
        note = LifeNote(at=1, status=StatusNote(kind=kind, status="RUNNING", epoch=1))
        life = after_note(life, note, HEAD, b"")
    left = item_for(HEAD, life, 20, {"first"})
    assert (left.version, left.deleted, left.kind) == (7, True, "second")
    assert not item_for(HEAD, life, 20, {"second"}).deleted
    assert item_for(HEAD, life, 20, {"third"}) is None
