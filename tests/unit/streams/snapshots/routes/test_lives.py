"""Acts fold into life entries, and entries decide what ``routes`` should hold."""

import pytest
from msgspec.structs import replace

from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes.derivation import RecordedRoutes, derived_routes, labels_record
from headwater.fleet.routes.table import LABELS
from headwater.log.fold import genesis
from headwater.log.large_patches import decode_large, encode_large
from headwater.log.lifecycle.entry import (
    NO_LIFE,
    DeletionNote,
    Duty,
    LifeNote,
    StatusNote,
    after_deletion,
    after_note,
    after_patch,
    after_release,
    after_restore,
)
from headwater.state.patch import REMOVE, SET, decode_patch, encode_patch
from headwater.state.runtime.entries import RUNTIME

PATH = ["tool_contexts", RUNTIME]
START = {"kind": "Chat", "labels": {"user": "ann"}, "parent": "p", "topic": "children", "epoch": 0}
OWNER, OTHER = b"o" * 16, b"x" * 16
HEAD = replace(genesis("a"), epoch=5, sequence=9, version=7, incarnation=OWNER)
STARTED = after_patch(NO_LIFE, [(SET, [*PATH, "start"], START)])


def stop(epoch, *, by_owner=False, at=10):
    status = StatusNote(kind="Chat", status="STOPPED", epoch=epoch, by_owner=by_owner)
    return LifeNote(at=at, status=status)


def route(status, epoch, at, node_id="n1"):
    fields = {"status": RouteStatus(status), "epoch": epoch, "updated_at": at}
    return Route(agent_id="a", kind="Chat", node_id=node_id, **fields)


def test_a_caller_that_completes_its_acts_leaves_nothing_owed():
    life = after_patch(STARTED, [(SET, [*PATH, "outbox", "c"], [{}, "task"])])
    life = after_patch(life, [(SET, [*PATH, "next"], {"error": "no"})])
    assert (life.owed, life.outcome, life.labels) == (
        ("spawn", "report"),
        "failed",
        {"user": "ann"},
    )
    assert not after_patch(
        life, [(REMOVE, [*PATH, "outbox"]), (SET, [*PATH, "reported"], True)]
    ).owed


def test_the_summary_of_a_large_patch_has_its_acts_and_none_of_its_content():
    runtime = {"start": START, "next": {"value": "private"}, "outbox": {"c": [{}, "private"]}}
    ops = [(SET, ["tool_contexts"], {RUNTIME: runtime})]
    summary = decode_large(encode_large(encode_patch(ops), [0]), 1).summary
    assert after_patch(NO_LIFE, decode_patch(summary)) == after_patch(NO_LIFE, ops) != NO_LIFE
    assert b"private" not in summary


@pytest.mark.parametrize("op", [7, (), (SET,), (SET, [*PATH, "start"], 1), (SET, PATH, "text")])
def test_a_foreign_operation_is_no_act(op):
    assert after_patch(STARTED, [op]) == STARTED


@pytest.mark.parametrize(
    ("life", "note", "writer", "status"),
    [
        (STARTED, stop(5), OTHER, "STOPPED"),
        (STARTED, stop(4, by_owner=True), OWNER, "STOPPED"),
        (STARTED, stop(4, by_owner=True), OTHER, "RUNNING"),
        (replace(STARTED, born_epoch=4), stop(4), OTHER, "RUNNING"),
        (replace(STARTED, epoch=5), stop(4), OTHER, "RUNNING"),
        (replace(STARTED, status_at=10), replace(stop(5), is_imported=True), OTHER, "RUNNING"),
    ],
)
def test_a_note_of_a_fenced_owner_or_an_earlier_life_is_void(life, note, writer, status):
    assert after_note(life, note, HEAD, writer).status == status


def test_a_deletion_is_owed_only_for_the_head_that_it_names_and_an_erasure_is_not_downgraded():
    def noted(version, epoch):
        note = LifeNote(at=1, deletion=DeletionNote(version=version, epoch=epoch, how=Duty.ERASE))
        return after_note(STARTED, note, HEAD, OWNER)

    assert [noted(*place).owed for place in ((6, 5), (7, 4), (7, 5))] == [(), (), ("erase",)]
    assert after_deletion(noted(7, 5), 8, 6, 2, erases=False).owed == ("erase",)
    erased = after_deletion(noted(7, 5), 8, 6, 2, erases=True)
    assert not (erased.owed or any(derived_routes("a", erased, 6).values()))


def test_a_finished_agent_that_is_restored_waits_for_a_start():
    done = after_release(after_patch(STARTED, [(SET, [*PATH, "next"], {"value": 1})]))
    life = after_restore(done, [(SET, ["tool_contexts"], {RUNTIME: {"start": START}})])
    assert (life.outcome, derived_routes("a", life, 5)["a"].status) == ("", "DONE")


def recorded(*records):
    found = RecordedRoutes()
    found.take(LABELS + "a", labels_record("a", {"user": "ann"}), is_derived=True, at=0)
    for each, is_derived in records:
        found.take("a", each, is_derived=is_derived, at=0)
    return found


def test_a_late_route_does_not_undo_a_stop():
    life, stopped = after_note(STARTED, stop(5), HEAD, OTHER), route("STOPPED", 5, 10, "")
    assert recorded((stopped, False)).settle("a", life)
    late = recorded((stopped, False), (route("RUNNING", 4, 99), False))
    assert not (late.settle("a", life) or late.unseen(life, HEAD))
    assert late.corrections(life, HEAD) == {"a": stopped}
    claimed = recorded((stopped, False), (route("RUNNING", 6, 99), True))
    assert not claimed.unseen(life, HEAD)
    corrected = claimed.corrections(life, HEAD)["a"]
    assert (corrected.status, corrected.epoch) == ("STOPPED", 6)


def test_an_act_of_format_3_is_imported_although_a_derived_record_has_replaced_it():
    found = recorded((route("PAUSED", 5, 20), False), (route("RUNNING", 5, 21), True))
    found.take(LABELS + "a", None, is_derived=False, at=30)
    life = STARTED
    for note in found.unseen(life, HEAD):
        life = after_note(life, note, HEAD, OTHER)
    assert (life.status, life.labels, found.unseen(life, HEAD)) == ("PAUSED", {}, [])


def test_a_start_leaves_a_noted_deletion_in_its_life():
    note = LifeNote(at=1, deletion=DeletionNote(version=7, epoch=5, how="erase"))
    noted = after_note(NO_LIFE, note, HEAD, OWNER)
    life = after_patch(noted, [(SET, [*PATH, "start"], {**START, "epoch": 5})])
    assert (life.kind, life.owed) == ("Chat", ("erase",))
    assert life.has_epoch(life.deletion_epoch)
