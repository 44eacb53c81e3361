"""Warm replicas of agents on a real Kafka: which are kept, how current, and who may have them."""

from __future__ import annotations

import contextlib
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec
import pytest

import headwater
from headwater import AgentNotFound, Client, Config
from headwater.errors import Unavailable, Unprovable, UnsupportedFormat
from headwater.fleet.nodes import FleetNode
from headwater.fleet.records import NodeMode, Route
from headwater.fleet.routes.assignment import Assignment
from headwater.kafka.consume.reader import Reader as KafkaReader
from headwater.node.ownership import replicas
from headwater.node.ownership.replicas import WarmReplicas
from headwater.producer.sessions.session import Session
from headwater.recovery import Recovered
from headwater.recovery.recover import Tail
from tests.support.processes import eventually
from tests.support.sessions import append

pytestmark = pytest.mark.kafka

NAMES = [f"warm-{number}" for number in range(6)]


@dataclass
class Fleet:
    """A fleet that is this node and the one that owns the agents."""

    names: list[str] = field(default_factory=lambda: list(NAMES))

    me: str = ""

    def standbys(self):
        me = FleetNode(node_id=self.me, mode=NodeMode.RUNNING, lease_s=3, kinds={"any"})
        return Assignment([me], 4)

    def route(self, agent_id):
        return next((each for each in self.routes() if each.agent_id == agent_id), None)

    def routes(self) -> Iterator[Route]:
        """All agents are on one node."""
        return (Route(agent_id=name, kind="any", node_id="there") for name in self.names)


@pytest.fixture
def owned(other: Client) -> Iterator[dict[str, Session]]:
    """Agents of another node, new for each test, each with one message of 1 KB."""
    sessions: dict[str, Session] = {}
    for name in NAMES:
        session = other.open(name)
        assert isinstance(session, Session)
        append(session, "x" * 1000)
        sessions[name] = session
    yield sessions
    for name, session in sessions.items():
        session.release()
        with contextlib.suppress(AgentNotFound):
            other.delete(name)


@pytest.fixture
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replicas are read as soon as they are wanted."""
    monkeypatch.setattr(replicas, "_SETTLE_S", 0.0)


@pytest.fixture
def make(hw: Client) -> Iterator[Callable[..., WarmReplicas]]:
    """Makes replicas of the fleet's agents."""
    stop, made = threading.Event(), []
    stop.set()

    def new(limit_bytes: int = 1 << 20) -> WarmReplicas:
        fleet: Any = Fleet(me=hw.node_id)
        made.append(WarmReplicas(hw, fleet, 100, limit_bytes, bool))
        return made[-1]

    yield new
    for each in made:
        each.run(stop)


def await_current(kept: WarmReplicas, owned: dict[str, Session]) -> None:
    """Wait until the replicas are these agents, as their owner has them."""
    versions = {name: session.version for name, session in owned.items()}

    def found() -> dict[str, int]:
        return {name: each.version for name in kept.agent_ids() if (each := kept.get(name))}

    eventually(lambda: found() == versions, 10, lambda: f"{found()} is {versions}")


@pytest.mark.long
def test_replicas_wait_until_takeovers_are_over(
    make: Callable[..., WarmReplicas],
    owned: dict[str, Session],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After a node failure, new replicas are read three seconds later."""
    now_s = 100.0
    monkeypatch.setattr(replicas, "suspended_clock", lambda: now_s)
    kept = make()
    asked: list[list[str]] = []

    def load(_: Any, names: list[str]) -> list[Recovered]:
        asked.append(names)
        return []

    monkeypatch.setattr(replicas.StandbyAgents, "load", load)
    kept._choose()
    now_s += 2.9
    kept._choose()
    assert asked == []
    now_s += 0.2
    kept._choose()
    assert asked == [NAMES]


def test_replicas_follow(
    hw: Client, make: Callable[..., WarmReplicas], owned: dict[str, Session], at_once: None
) -> None:
    """Each is what recovery gives, change for change; a deleted one is forgotten."""
    kept = make()
    kept._choose()
    await_current(kept, owned)
    for number, name in enumerate(NAMES[:4]):
        for _ in range(number):
            append(owned[name], "more")
    await_current(kept, owned)
    for name in NAMES:
        found = kept.get(name)
        assert found is not None and found.state_hash == hw.recover(name).state_hash
    owned[NAMES[0]].release()
    hw.delete(NAMES[0])
    await_current(kept, {name: owned[name] for name in NAMES[1:]})


def test_a_replica_that_was_taken_does_not_change(
    make: Callable[..., WarmReplicas], owned: dict[str, Session], at_once: None
) -> None:
    """It belongs to whoever took it, and the others go on."""
    kept = make()
    kept._choose()
    await_current(kept, owned)
    before = {name: owned[name].version for name in NAMES[:2]}
    taken = kept.take(NAMES[:2])
    for session in owned.values():
        append(session, "more")
    await_current(kept, {name: owned[name] for name in NAMES[2:]})
    assert {name: taken[name].version for name in NAMES if name in taken} == before
    kept._choose()  # it should still have them
    await_current(kept, owned)


@pytest.mark.long
def test_there_is_room_for_so_many(
    make: Callable[..., WarmReplicas],
    owned: dict[str, Session],
    at_once: None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Memory is bounded, and what does not fit is not read again and again."""
    kept = make(limit_bytes=3500)
    kept._choose()
    eventually(lambda: len(kept) >= 3, 10, "three replicas are kept")
    asked: list[list[str]] = []

    def load(_: Any, names: list[str]) -> list[Recovered]:
        asked.append(names)
        return []

    monkeypatch.setattr(replicas.StandbyAgents, "load", load)
    kept._choose()
    assert (len(kept), asked) == (3, [])
    name, *others = kept.agent_ids()
    append(owned[name], "y" * 3000)
    await_current(kept, {name: owned[name] for name in others})


def test_a_takeover_goes_on_from_replicas(
    hw: Client,
    make: Callable[..., WarmReplicas],
    config: Config,
    owned: dict[str, Session],
    at_once: None,
) -> None:
    """Claims of many, in several partitions, with what their replicas lack."""
    kept = make()
    kept._choose()
    await_current(kept, owned)
    for session in owned.values():
        append(session, "behind")
        session.release()
    with headwater.connect(config.with_(node_id="heir")) as heir:
        for each in heir._open_many(NAMES, replicas=kept.take(NAMES)):
            assert each.session is not None, each.error
            assert list(each.session.state.messages)[-1] == "behind"
            append(each.session, "on")
            each.session.release()
    assert {hw.recover(name).state.messages[-1] for name in NAMES} == {"on"}


def test_only_the_state_of_the_log_is_written_again(
    hw: Client, make: Callable[..., WarmReplicas], owned: dict[str, Session], at_once: None
) -> None:
    """Newer changes are read first; a copy with another chain hash is refused."""
    kept, name = make(), NAMES[0]
    kept._choose()
    await_current(kept, owned)
    append(owned[name], "newer")
    owned[name].release()
    copy = kept.get(name)
    assert copy is not None
    head = msgspec.structs.replace(copy.head, hash=bytes(32))
    with pytest.raises(Unprovable, match="chain hash"):
        hw._rewrite(replace(copy, agent=replace(copy.agent, head=head)))
    before, again = hw.recover(name), kept.get(name)
    assert again is not None
    assert hw._rewrite(again) == before.version + 1
    assert hw.recover(name).state_hash == before.state_hash


@pytest.mark.long
def test_an_end_that_lies_further_back_skips_nothing(
    hw: Client, owned: dict[str, Session], monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a failover a leader may give less than its predecessor did: what one agent of a
    partition has read already says nothing of the others.
    """
    by_partition: defaultdict[int, list[str]] = defaultdict(list)
    for number in range(100):
        by_partition[hw._recovery.partition_of(f"more-{number}")].append(f"more-{number}")
    first, second = next(names for names in by_partition.values() if len(names) > 1)[:2]
    with hw.agent(first) as one, hw.agent(second) as two:
        append(one, 1)
        append(two, 1)
        behind = hw.recover(first)
        append(one, 2)
        between = hw.recover(first).next_offset
        append(two, 2)
        ahead = hw.recover(second)
    scan_many = KafkaReader.scan_many

    def shorter(self: KafkaReader, topic: str, spans: dict[int, Any]) -> Iterator[Any]:
        cut = {p: (start, min(between - 1, start)) for p, (start, _) in spans.items()}
        return scan_many(self, topic, cut)

    monkeypatch.setattr(KafkaReader, "scan_many", shorter)
    ((found, other),) = hw._recovery.advance_many([behind, ahead])
    assert other.next_offset == ahead.next_offset
    monkeypatch.undo()
    ((found,),) = hw._recovery.advance_many([found])
    assert found.head.version == 2


@pytest.mark.long
def test_what_is_wrong_with_one_is_not_the_others_affair(
    hw: Client, config: Config, owned: dict[str, Session], monkeypatch: pytest.MonkeyPatch
) -> None:
    """An agent whose records cannot be read fails alone, and can be claimed anew."""
    for session in owned.values():
        session.release()
    bad = NAMES[2]
    with headwater.connect(config.with_(node_id="heir")) as heir:
        follow = heir._recovery.follow

        def failing(tail: Tail) -> Recovered:
            if tail.recovered.agent_id == bad:
                raise UnsupportedFormat("from the future")
            return follow(tail)

        monkeypatch.setattr(heir._recovery, "follow", failing)
        opened = {each.agent_id: each for each in heir.open_many(NAMES)}
        assert {name for name, each in opened.items() if each.error is not None} == {bad}
        assert isinstance(opened[bad].error, UnsupportedFormat)
        monkeypatch.undo()
        (again,) = heir.open_many([bad])
        assert again.session is not None
        for each in [again, *opened.values()]:
            if each.session is not None:
                append(each.session, "on")
                each.session.release()


@pytest.mark.long
def test_replicas_outlast_an_error(
    make: Callable[..., WarmReplicas],
    owned: dict[str, Session],
    at_once: None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """While the brokers do not answer, nothing is read; afterwards, everything."""

    def fail(*_: object) -> Iterator[Recovered]:
        raise Unavailable("no answer")

    kept = make()
    with monkeypatch.context() as broken:
        broken.setattr(replicas.StandbyAgents, "load", fail)
        kept._choose()
    assert not len(kept)
    kept._choose()
    await_current(kept, owned)
