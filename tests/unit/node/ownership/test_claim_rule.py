"""The one rule for claims, and that nothing claims around it."""

import ast
from pathlib import Path

import pytest
from msgspec.structs import replace

import headwater
from headwater.fleet.records import Route, RouteStatus
from headwater.log.lifecycle.causes import COMMANDED, NEWER_STATE
from headwater.node.ownership.claim_rule import RouteAction, route_action
from tests.unit.node.limits.test_kind_queue import kind

CLAIM, QUEUE, IGNORE = RouteAction
PENDING = Route(agent_id="a", kind="Job", node_id="")


@pytest.mark.parametrize(
    ("changes", "unlimited", "limited"),
    [
        ({}, CLAIM, QUEUE),
        ({"node_id": "n"}, CLAIM, CLAIM),
        ({"status": RouteStatus.PAUSED}, CLAIM, CLAIM),
        ({"cause": COMMANDED}, CLAIM, CLAIM),
        ({"cause": replace(NEWER_STATE, version=1)}, CLAIM, CLAIM),
        ({"cause": replace(NEWER_STATE, version=2)}, IGNORE, IGNORE),
        ({"status": RouteStatus.STOPPED}, IGNORE, IGNORE),
        ({"status": RouteStatus.QUARANTINED}, IGNORE, IGNORE),
        ({"status": RouteStatus.DONE}, IGNORE, IGNORE),
    ],
)
def test_what_a_route_asks_of_a_node(changes, unlimited, limited):
    route = replace(PENDING, **changes)
    assert route_action(route, None) is IGNORE
    assert route_action(route, kind()) is unlimited
    assert route_action(route, kind(max_running=1)) is limited
    assert route_action(route, kind(max_running_per_label={"customer": 1})) is limited


def test_only_commands_and_handovers_claim_without_a_route():
    source = Path(headwater.__file__).parent
    claiming = {
        f"{path.stem}.{function.name}"
        for path in (*source.glob("node/**/*.py"), *source.glob("testing/*.py"))
        for function in ast.walk(ast.parse(path.read_text()))
        if isinstance(function, ast.FunctionDef) and "host.claim(" in ast.unparse(function)
    }
    assert claiming == {"reclaim.claim_routed", "commands._start", "handover.move_to"}
