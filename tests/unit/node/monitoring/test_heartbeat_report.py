"""The contents of a node's heartbeats."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from headwater import Config
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import Heartbeat, NodeMode
from headwater.node.hosted import AgentKind, HostedAgent, kind_of
from headwater.node.limits.queue_places import QueuePlaces
from headwater.node.monitoring.heartbeat_report import HeartbeatReporter
from headwater.node.steps.agent_run import AgentRun
from headwater.node.steps.agent_slot import AgentSlot
from headwater.state.model import new_document
from headwater.state.runtime.ledger import LedgerEntries
from headwater.wire import codec
from tests.support.wiring import new_slot, wiring


class Worker(HostedAgent):
    def step(self, agent: Any) -> None:
        """Nothing."""


class FakeSession:
    _document = new_document()
    _peek_ledger = staticmethod(lambda: (LedgerEntries({}), 0))
    epoch, size_bytes = 2, 100

    def __init__(self, version: int = 5) -> None:
        self.version = version


class FakeHost:
    """The part of a host that heartbeats report."""

    def __init__(self, agents: int, heartbeat: str = "1s") -> None:
        config = Config(bootstrap_servers="nowhere:9092", heartbeat=heartbeat)
        self.client = SimpleNamespace(config=config, lease=SimpleNamespace(strained=False))
        kind: AgentKind = kind_of(Worker)
        self.kinds = self.kinds_by_name = {kind.name: kind}
        self.mode = NodeMode.RUNNING
        self.places = QueuePlaces(None, {}, float, wiring())
        self.removed: list[AgentSlot] = []
        self.changed: set[AgentSlot] = set()
        self.stepped: set[AgentSlot] = set()
        self.slots: dict[str, AgentSlot] = {}
        for number in range(agents):
            self.add(f"a{number}")

    def add(self, agent_id: str) -> AgentSlot:
        """Add an agent."""
        slot = self.slots[agent_id] = new_slot(agent_id, next(iter(self.kinds.values())))
        slot.start_run(AgentRun(FakeSession(), Worker, None))  # type: ignore[arg-type]
        return slot


def beat(reporter: HeartbeatReporter) -> Heartbeat:
    """The next heartbeat, encoded and decoded."""
    own = {
        "node_id": "n", "incarnation": bytes(16), "kind": "BEAT", "sequence": 1,
        "lease_ms": 600, "sent_at": 0,
    }  # fmt: skip
    return Heartbeat.decode(codec("Heartbeat").encode(own | reporter()))


def test_heartbeats_list_changes_at_once_and_all_agents_every_second() -> None:
    host, now = FakeHost(3), [10.0]
    reporter = HeartbeatReporter(host, clock=lambda: now[0])  # type: ignore[arg-type]
    first = beat(reporter)
    assert first.agents_complete
    assert [a.agent_id for a in first.agents] == ["a0", "a1", "a2"]
    assert [k.kind for k in first.kinds] == ["Worker"]
    assert (first.agents[0].epoch, first.agents[0].version) == (2, 5)
    now[0] += 0.2
    host.slots["a1"].set_mode(paused=True)
    host.changed.add(host.slots["a1"])
    lost = host.slots.pop("a2")
    lost.remove()
    host.removed.append(lost)
    second = beat(reporter)
    assert not second.agents_complete
    assert {a.agent_id: a.state.value for a in second.agents} == {"a1": "PAUSED", "a2": "GONE"}
    assert beat(reporter).agents == []
    now[0] += 1
    assert [a.agent_id for a in beat(reporter).agents] == ["a0", "a1"]


def test_a_partial_heartbeat_lists_few_agents_that_only_made_steps() -> None:
    """Otherwise, hundreds of steps would make each heartbeat large."""
    host, now = FakeHost(500), [10.0]
    reporter = HeartbeatReporter(host, clock=lambda: now[0])  # type: ignore[arg-type]
    beat(reporter)
    host.stepped.update(host.slots.values())
    host.changed.add(host.slots["a7"])
    said = {a.agent_id for a in beat(reporter).agents}
    assert "a7" in said
    assert len(said) <= 101


def test_complete_heartbeats_are_rarer_while_heartbeats_are_slow() -> None:
    """They follow two seconds later."""
    host, now = FakeHost(3), [10.0]
    reporter = HeartbeatReporter(host, clock=lambda: now[0])  # type: ignore[arg-type]
    assert beat(reporter).agents_complete
    host.client.lease.strained = True
    now[0] += 1.5
    assert not beat(reporter).agents_complete
    now[0] += 1.5
    assert beat(reporter).agents_complete
    host.client.lease.strained = False
    now[0] += 1.0
    assert beat(reporter).agents_complete


def test_frequent_heartbeats_share_the_listing_of_each_second():
    host, now = FakeHost(1000, "200ms"), [10.0]
    reporter = HeartbeatReporter(host, clock=lambda: now[0])
    process = NodeProcess("n", bytes(16), 0, 0.0, 0.0, None)
    for _ in range(4):
        beats = []
        for _ in range(5):
            beats.append(beat(reporter))
            process.take(beats[-1], now[0])
            now[0] += 0.2
        assert max(len(each.agents) for each in beats) == 250
        assert {agent.agent_id for each in beats for agent in each.agents} == host.slots.keys()
    assert process.all_listed
    assert len(process.agents) == 1000
    host.slots["a999"].step_started_at, host.slots["a999"].step_started_s = 1, -1e6
    assert "a999" in {agent.agent_id for agent in beat(reporter).agents}


def process_after(reporter: HeartbeatReporter, beats: int, now: list[float]) -> NodeProcess:
    """What a reader knows of the node after a number of heartbeats, one a second."""
    process = NodeProcess("n", bytes(16), 0, 0.0, 0.0, beat(reporter))
    process.take(process.beat, 0.0)
    for _ in range(beats - 1):
        now[0] += 1
        process.take(beat(reporter), now[0])
    return process


@pytest.mark.slow
def test_ten_thousand_agents_are_listed_in_several_heartbeats() -> None:
    """With ids of 250 characters and long errors, each heartbeat fits into a message."""
    host, now = FakeHost(0), [10.0]
    for number in range(10_000):
        slot = host.add(f"{number:05d}".ljust(250, "x"))
        slot.abandon(error="é" * 500)
        host.changed.add(slot)
    reporter = HeartbeatReporter(host, clock=lambda: now[0])  # type: ignore[arg-type]
    sizes = [len(beat(reporter).encode()) for _ in range(3)]
    assert max(sizes) < 500_000
    process = process_after(reporter, 60, now)
    assert process.all_listed and process.agents.keys() == host.slots.keys()


def test_a_large_node_reports_new_and_removed_agents_at_once() -> None:
    """In addition to the agents that the heartbeat lists in turn."""
    host, now = FakeHost(0), [10.0]
    for number in range(3000):
        host.add(f"{number:05d}".ljust(250, "x"))
    reporter = HeartbeatReporter(host, clock=lambda: now[0])  # type: ignore[arg-type]
    process = process_after(reporter, 1, now)
    assert not process.all_listed and 500 < len(process.agents) < 2500
    first, last = next(iter(host.slots)), f"{2999:05d}".ljust(250, "x")
    host.removed.append(host.slots.pop(first))
    host.removed[0].remove()
    host.changed.add(host.slots[last])
    now[0] += 1
    process.take(beat(reporter), now[0])
    assert first not in process.agents and last in process.agents


class EmptiedMeanwhile(set[AgentSlot]):
    """A set that another thread empties right after len() was called."""

    def __len__(self) -> int:
        return 1


def test_agents_may_change_while_a_heartbeat_is_built() -> None:
    """Another thread may remove them from the sets of changed agents."""
    host = FakeHost(1)
    reporter = HeartbeatReporter(host, clock=lambda: 0.0)  # type: ignore[arg-type]
    beat(reporter)
    host.changed, host.stepped = EmptiedMeanwhile(), EmptiedMeanwhile()
    assert beat(reporter).agents == []


def test_a_node_counts_only_changes_made_on_it() -> None:
    """Not those before an agent's arrival, but those of agents that were removed since."""
    host, now = FakeHost(2), [10.0]
    reporter = HeartbeatReporter(host, clock=lambda: now[0])  # type: ignore[arg-type]
    slots = list(host.slots.values())
    for slot, version in zip(slots, (9, 6), strict=True):
        assert slot.run is not None
        slot.run.session = FakeSession(version)  # type: ignore[assignment]
    (kind,) = beat(reporter).kinds
    assert (kind.agents, kind.failing, kind.changes) == (2, 0, 5)
    slots[0].run.session = FakeSession(10)  # type: ignore[union-attr]
    host.removed.append(host.slots.pop("a0"))
    now[0] += 1
    (kind,) = beat(reporter).kinds
    assert (kind.agents, kind.failing, kind.changes) == (1, 0, 6)


def test_waiting_agents_are_listed_in_turn_and_busy_ones_always():
    host, now = FakeHost(1000), [0.0]
    for slot in host.slots.values():
        slot.waiting = slot.agent_id != "a500"
    reporter, seen = HeartbeatReporter(host, clock=lambda: now[0]), {}
    for now[0] in (1.0, 2.0, 3.0, 4.0):
        found = beat(reporter)
        assert Heartbeat.decode(found.encode()) == found
        listed = {each.agent_id: (each.state, each.step) for each in found.agents}
        assert len(listed) <= 251 and listed.pop("a500") == ("RUNNING", 0)
        seen |= listed
    assert len(seen) == 999 and set(seen.values()) == {("WAITING", 1)}


def test_an_agent_counts_only_once_it_is_claimed():
    host = FakeHost(2)
    host.slots["wanted"] = new_slot("wanted", host.kinds["Worker"])
    assert beat(HeartbeatReporter(host)).kinds[0].agents == 2
