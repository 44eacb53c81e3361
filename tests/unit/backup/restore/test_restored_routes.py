"""The routes of a restored cluster follow from its states, and from what format 3 has saved."""

import pytest

from headwater.backup.hosted_routes import save_hosted
from headwater.backup.restore.cluster import plan_restore
from headwater.backup.restore.life_entries import read_index, routes_of
from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes.derivation import labels_record
from headwater.log.lifecycle.entry import LIFE_KEY
from headwater.state.patch import SET
from headwater.state.runtime.entries import RUNTIME
from headwater.state.runtime.lifecycle import StartRecord
from tests.support.backup import Bench
from tests.support.compaction import STARTS, Author
from tests.support.rig import Rig

START = {"start": StartRecord("K", {"user": "first"})._asdict()}
CHILD = {"start": StartRecord("K", {}, "parent")._asdict()}
DONE = {"next": {"value": 1, "at": 1}}


def restored(runtime, saved=None, *, is_owned=False, has_lives=True):
    bench, author = Bench(rig := Rig()), Author("a")
    rig.add(
        author, author.claim(), author.change(*STARTS, (SET, ["tool_contexts", RUNTIME], runtime))
    )
    if not is_owned:
        rig.add(author, author.raw("RELEASE"))
    if not has_lives:
        rig.store.index.pop(LIFE_KEY + b"a", None)
    bench.copy(moment=has_lives)
    save_hosted(bench.archive, saved or [])
    plan = plan_restore(bench.archive)
    routes = list(routes_of(plan.view, plan.partitions[0]))
    assert not any(route.node_id for route in routes)
    assert plan.has_routes
    life = read_index(plan.view, plan.partitions[0])[1]["a"]
    return {route.agent_id: route.status for route in routes}, life.labels


@pytest.mark.parametrize(
    ("runtime", "is_owned", "status"),
    [
        (CHILD, True, "RUNNING"),
        (CHILD | DONE, False, "RUNNING"),
        (CHILD | DONE | {"reported": True}, True, "RUNNING"),
        (CHILD | DONE | {"reported": True}, False, None),
    ],
)
def test_a_finished_agent_gets_a_node_while_its_last_step_is_incomplete(runtime, is_owned, status):
    assert restored(runtime, is_owned=is_owned) == ({"a": status} if status else {}, {})


@pytest.mark.parametrize(
    ("runtime", "saved", "status"),
    [
        (START, "STOPPED", "STOPPED"),
        (START, "QUARANTINED", "QUARANTINED"),
        (START, "DONE", "RUNNING"),
        (START | DONE, "RUNNING", None),
        ({}, "DONE", None),
        ({}, "RUNNING", "RUNNING"),
    ],
)
def test_a_route_of_format_3_counts_unless_the_state_contradicts_it(runtime, saved, status):
    route = Route(agent_id="a", kind="K", node_id="n1", status=RouteStatus(saved))
    routes = restored(runtime, [route, labels_record("a", {"user": "later"})], has_lives=False)
    assert routes == ({"a": status} if status else {}, {"user": "later"})


def test_a_saved_act_of_format_3_overrides_the_life_entry():
    stop = Route(
        agent_id="a", kind="K", node_id="", epoch=9, status=RouteStatus.STOPPED, updated_at=5
    )
    no_labels = Route(agent_id="!labels/a", kind="", node_id="", reason="{}", updated_at=5)
    assert restored(START) == ({"a": "RUNNING"}, {"user": "first"})
    assert restored(START, [stop, no_labels]) == ({"a": "STOPPED"}, {})
