"""The status of a life: the function that decides it, and a Harness."""

import pytest
from msgspec.structs import replace

from headwater import AgentNotFound, ConfigError, HostedAgent, LifeStatus, Wait
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import (
    AgentMode,
    AgentReport,
    Heartbeat,
    NodeMode,
    ProcessRole,
    Route,
    RouteStatus,
)
from headwater.fleet.routes.derivation import FAILED_REASON
from headwater.fleet.routes.status import STATUSES, as_statuses, needs_state, situation_of
from headwater.log.fold import genesis
from headwater.log.lifecycle.entry import NO_LIFE, LifeEntry
from headwater.testing import Harness
from tests.support.living import Chat, Echo, Search

FREE = genesis("a")
HELD = replace(FREE, nonce=b"1")
STARTED = LifeEntry(has_start=True)
REOPENED = replace(STARTED, status="RUNNING", reopened=3)


def route(status="RUNNING", epoch=1):
    return Route(agent_id="a", kind="K", node_id="n", epoch=epoch, status=RouteStatus(status))


def owner(state="RUNNING", restarts=0, *, role=ProcessRole.NODE, mode=NodeMode.RUNNING):
    beat = Heartbeat(
        node_id="n", incarnation=b"", sequence=0, lease_ms=1, sent_at=0, role=role, mode=mode
    )
    process = NodeProcess("n", b"", 0, 0.0, 0.0, beat)
    if state:
        report = AgentReport(agent_id="a", kind="K", state=AgentMode(state), restarts=restarts)
        process.agents["a"] = report
    return process


CASES = [
    ("idle", FREE, NO_LIFE, None, None),
    ("owned", HELD, NO_LIFE, None, owner(role=ProcessRole.CLIENT)),
    ("owned", HELD, STARTED, route(), owner(role=ProcessRole.CLIENT)),
    ("owned", HELD, STARTED, route("STOPPED"), owner(role=ProcessRole.CLIENT)),
    ("owned", HELD, STARTED, route("PAUSED"), owner(role=ProcessRole.CLIENT)),
    ("owner gone", HELD, NO_LIFE, None, None),
    ("pending", FREE, STARTED, route(), None),
    ("pending", FREE, STARTED, None, None),
    ("pending", FREE, replace(STARTED, born_epoch=1), route("DONE"), None),  # of a deleted agent
    ("running", HELD, STARTED, route(), owner()),
    ("running", HELD, NO_LIFE, route(), owner("")),
    ("running", HELD, STARTED, route(), owner("DONE")),  # it may have failed
    ("waiting", HELD, STARTED, route(), owner("WAITING")),
    ("failing", HELD, STARTED, route(), owner("BACKING_OFF", 1)),
    ("failing", HELD, STARTED, route(), owner("RUNNING", 2)),
    ("read only", HELD, STARTED, route(), owner("READ_ONLY")),
    ("down", HELD, STARTED, route(), None),
    ("down", HELD, STARTED, route(), owner(mode=NodeMode.FENCED)),
    ("paused", HELD, STARTED, route("PAUSED"), None),
    ("paused", HELD, STARTED, route(), owner("PAUSED", 3)),
    ("stopped", FREE, STARTED, route("STOPPED"), None),
    ("stopped", FREE, replace(STARTED, born_epoch=1), route("STOPPED", 0), None),  # from a backup
    ("stopped", FREE, STARTED, route("DONE"), None),  # restored
    ("stopped", FREE, replace(STARTED, status="DONE", reopened=3), route("DONE"), None),
    ("pending", FREE, REOPENED, route("DONE"), None),
    ("pending", HELD, REOPENED, route("DONE"), owner(role=ProcessRole.CLIENT)),
    ("running", HELD, REOPENED, route("DONE"), owner()),
    ("pending", replace(FREE, epoch=2), replace(REOPENED, has_start=False), route("DONE"), None),
    ("done", replace(FREE, epoch=1), replace(REOPENED, has_start=False), route("DONE"), None),
    ("quarantined", HELD, STARTED, route("QUARANTINED"), None),
    ("done", FREE, NO_LIFE, route("DONE"), None),
    ("done", HELD, replace(STARTED, outcome="done"), route(), None),
    ("failed", FREE, replace(STARTED, outcome="failed"), route("DONE"), None),
    ("failed", FREE, NO_LIFE, replace(route("DONE"), reason=FAILED_REASON), None),
    ("failed", FREE, replace(STARTED, outcome="failed"), None, None),
]


@pytest.mark.parametrize("case", CASES, ids=lambda case: case[0])
def test_the_log_comes_before_the_route_and_the_route_before_heartbeats(case):
    assert STATUSES[situation_of(*case[1:])] is LifeStatus(case[0])


def test_a_state_is_needed_only_if_the_entry_does_not_explain_the_route():
    assert needs_state(NO_LIFE, route("DONE")) and needs_state(STARTED, route("DONE"))
    assert needs_state(NO_LIFE, route())  # of format 3
    assert needs_state(LifeEntry(kind="K", status="RUNNING", owed=("review",)), route())
    assert not needs_state(replace(STARTED, outcome="done"), route("DONE"))
    assert not needs_state(LifeEntry(kind="K", status="DONE"), route("DONE"))
    assert not needs_state(STARTED, route()) and not needs_state(NO_LIFE, None)


def test_a_filter_is_one_status_or_several():
    assert as_statuses("Owner-Gone") == {"owner gone"}
    assert as_statuses([LifeStatus.DONE, "read_only"]) == {"done", "read only"}
    for wrong in ("finished", "", 3, b"done", ["done", None]):
        with pytest.raises(ConfigError, match="status must be one of pending, running"):
            as_statuses(wrong)


class Flaky(HostedAgent):
    max_attempts = 2

    def step(self, agent):
        if agent.state.task == "raise":
            raise ValueError("no key")
        return Wait()


def test_a_harness_has_the_statuses_of_a_node():
    with Harness(Chat, Echo, Search, Flaky, retry=True) as harness:
        harness.start("echo", kind=Echo, run=False)
        assert harness.status("echo") == "pending"
        harness.start("flaky", kind=Flaky, task="raise", labels={"user": "u1"})
        assert (harness.status("echo"), harness.hw.status("flaky")) == ("waiting", "failing")
        harness.crash()
        assert harness.status("echo") == "pending"
        harness.start("chat", kind=Chat, task=2, labels={"user": "u1"})
        for text in ("fail", "raise"):
            harness.send("chat", {"id": text, "text": text}, topic="user")
        harness.advance("1m")
        assert harness.call("own", lambda _: harness.status("own")) == "owned"
        assert {name: harness.status(name) for name in harness.agents()} == {
            "echo": "waiting", "flaky": "paused", "chat": "done", "fail": "failed",
            "raise": "failed", "own": "idle",
        }  # fmt: skip
        assert harness.agents(status="failed") == ["fail", "raise"]
        assert harness.agents(status=["done", "failed"], labels={"user": "u1"}) == ["chat"]
        with pytest.raises(AgentNotFound):
            harness.status("none")
