"""Which agents a node claims without a command."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from headwater.errors import Unprovable
from headwater.fleet.records import NodeMode, Route, RouteStatus
from headwater.log.fold import Head, genesis
from headwater.node.hosted import kind_of
from headwater.node.ownership.reclaim import ORPHANED_AFTER_S, OrphanClaimer
from tests.unit.node.steps.test_agent_slot import Worker

OURS, THEIRS = "n", "m"


class Stage:
    """A node with one route and a manual clock; records which agents it claims."""

    def __init__(self, status: RouteStatus = RouteStatus.RUNNING) -> None:
        self.now_s = 0.0
        self.slots: dict[str, Any] = {}
        self.routes = [Route(agent_id="a", kind="K", node_id=OURS, epoch=3, status=status)]
        self.suspects: set[str] = set()
        self.head = genesis("a")
        self.claimed: list[str] = []
        self.paused: set[str] = set()
        fleet: Any = SimpleNamespace(
            own_routes=lambda: self.routes,
            route=lambda agent_id: next((r for r in self.routes if r.agent_id == agent_id), None),
            may_have_caused_crash=lambda route: route.agent_id in self.suspects,
            await_read=lambda *_: True,
        )
        self.host: Any = SimpleNamespace(
            slots=self.slots,
            kinds_by_name={"K": kind_of(Worker)},
            mode=NodeMode.RUNNING,
            claim=self._claim,
            client=SimpleNamespace(node_id=OURS),
            clock=lambda: self.now_s,
        )
        self.followed: list[str] = []
        self.orphans = OrphanClaimer(self.host, fleet)
        self.orphans._head_of = lambda _: self.head
        self.orphans.follow = lambda agent_id, _: self.followed.append(agent_id)

    def _claim(self, wanted: dict[str, Any], _: float, **options: Any) -> Iterator[Any]:
        self.claimed += wanted
        self.paused |= set(options["paused"])
        return iter(())

    def after(self, seconds: float) -> list[str]:
        """The agents claimed after this time, with a check every five seconds."""
        for _ in range(round(seconds / 5)):
            self.now_s += 5
            self.orphans.check()
        return self.claimed


def owned(by: str) -> Head:
    """A head with an owner."""
    return msgspec.structs.replace(genesis("a"), epoch=3, nonce=b"n" * 16, node_id=by)


def test_an_orphaned_agent_is_claimed_after_30_seconds() -> None:
    """Before that, it may be in the middle of a move. A claim that fails is repeated."""
    stage = Stage()
    assert stage.after(ORPHANED_AFTER_S) == []
    assert stage.after(5) == ["a"]
    assert stage.after(ORPHANED_AFTER_S - 5) == ["a"]
    assert stage.after(5) == ["a", "a"]


def test_agents_that_are_not_orphaned_are_left_alone() -> None:
    """One that the node has, one that another process owns, and one that should not run."""
    here, theirs, stopped = Stage(), Stage(), Stage(RouteStatus.STOPPED)
    here.slots["a"] = None
    theirs.head = owned(THEIRS)
    for stage in (here, theirs, stopped):
        assert stage.after(3 * ORPHANED_AFTER_S) == []


def test_an_agent_of_this_node_that_another_process_owns_is_followed_until_it_is_free() -> None:
    stage = Stage()
    stage.head = owned(THEIRS)
    assert (stage.after(ORPHANED_AFTER_S + 5), stage.followed) == ([], ["a"])


def test_an_agent_that_cannot_be_recovered_keeps_no_other_from_being_claimed() -> None:
    stage = Stage()
    stage.routes.append(msgspec.structs.replace(stage.routes[0], agent_id="b"))

    def read_head(agent_id: str) -> Head:
        if agent_id == "a":
            raise Unprovable("nothing proves a state")
        return genesis(agent_id)

    stage.orphans._head_of = read_head
    assert stage.after(ORPHANED_AFTER_S + 5) == ["b"]


def test_a_draining_node_claims_no_orphans() -> None:
    stage = Stage()
    stage.host.mode = NodeMode.DRAINING
    assert stage.after(3 * ORPHANED_AFTER_S) == []


def test_an_agent_whose_release_was_lost_is_claimed() -> None:
    """The log still names this node as the owner."""
    stage = Stage()
    stage.head = owned(OURS)
    assert stage.after(ORPHANED_AFTER_S + 5) == ["a"]


@pytest.mark.parametrize("change", ["new epoch", "back here"])
def test_the_wait_starts_again_when_the_agent_had_an_owner(change: str) -> None:
    stage = Stage()
    stage.after(ORPHANED_AFTER_S - 5)
    if change == "new epoch":
        stage.routes = [Route(agent_id="a", kind="K", node_id=OURS, epoch=4)]
    else:
        stage.slots["a"] = None
        stage.after(5)
        stage.slots.clear()
    assert stage.after(ORPHANED_AFTER_S) == []
    assert stage.after(5) == ["a"]


def test_at_start_a_node_claims_the_agents_of_its_previous_process() -> None:
    """Except those that may have crashed it, and those that should not run."""
    stage = Stage()
    stage.routes += [
        Route(agent_id="b", kind="K", node_id=OURS, status=RouteStatus.PAUSED),
        Route(agent_id="c", kind="K", node_id=OURS, status=RouteStatus.STOPPED),
        Route(agent_id="d", kind="K", node_id=OURS),
    ]
    stage.suspects = {"d"}
    stage.orphans.claim_at_start(threading.Event())
    assert stage.claimed == ["a", "b"]
    assert stage.paused == set()  # the pause of a route is read again after the claim


@pytest.mark.parametrize(("owner", "claimed"), [("", ["a"]), (OURS, []), (THEIRS, [])])
def test_a_lost_agent_is_claimed_if_it_has_no_owner(owner: str, claimed: list[str]) -> None:
    """A release in doubt took effect after all; the agent keeps its pause."""
    stage = Stage()
    if owner:
        stage.head = owned(owner)
    slot: Any = SimpleNamespace(agent_id="a", paused=True, pause_reason="", pause_cause=None)
    stage.orphans.claim_lost(slot)
    assert stage.claimed == claimed
    assert stage.paused == set(claimed)


def test_a_node_logs_why_it_does_not_run_an_orphan_of_a_kind_that_it_lacks(caplog):
    stage = Stage()
    stage.host.kinds_by_name = {}
    assert stage.after(ORPHANED_AFTER_S + 5) == []
    assert "this node lacks their kind 'K': a;" in caplog.text
