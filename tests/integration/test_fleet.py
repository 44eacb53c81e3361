"""The fleet on a real Kafka: feeds, commands and replies, the audit, and where agents are."""

from __future__ import annotations

import threading
from contextlib import closing
from datetime import timedelta

import pytest

from headwater import AgentNotFound, Client, Config
from headwater.errors import ConfigError
from headwater.fleet.clients import FleetConsumer, FleetProducer, decoded
from headwater.fleet.commands import CommandClient
from headwater.fleet.failures.audit import audit, read_audit
from headwater.fleet.nodes import HeartbeatFeed
from headwater.fleet.records import Command, CommandKind, CommandReply, Route
from headwater.kafka import clients
from headwater.kafka.consume.shared_consumer import SharedConsumer
from headwater.kafka.topics.setup import connect_fleet
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka


@pytest.fixture(scope="module")
def fleet(hw: Client, config: Config) -> Config:
    """The settings, once the fleet's topics are there."""
    connect_fleet(config)
    return config


def test_a_feed_starts_where_it_is_told(fleet: Config) -> None:
    """At the beginning, at the end, or at a time; what no release can read is passed over."""
    sender = FleetProducer(fleet)
    first = Route(agent_id="early", kind="K", node_id="n", epoch=1)
    sender.put("routes", "early", first)
    end = FleetConsumer(fleet, "routes", "end")
    sender.put("routes", "late", Route(agent_id="late", kind="K", node_id="n", epoch=1))
    everything = FleetConsumer(fleet, "routes")
    names = {(m.key() or b"").decode() for m in everything.read_all()}
    assert {"early", "late"} <= names and everything.caught_up
    seen: set[str] = set()
    while "late" not in seen:
        seen |= {(m.key() or b"").decode() for m in end.read(1.0)}
    assert "early" not in seen
    (message,) = [m for m in FleetConsumer(fleet, "routes").read_all() if m.key() == b"early"]
    assert decoded(Route, message) == first
    assert decoded(Command, message) is None
    for feed in (end, everything):
        feed.close()
    sender.close()


def test_a_feed_that_is_not_read_delays_no_other_and_loses_nothing(fleet):
    def keys(feed, count):
        found = []
        eventually(lambda: found.extend(feed.read(0.1)) or len(found) >= count, 60, "records")
        return [message.key().decode() for message in found]

    with (
        closing(SharedConsumer(fleet, clients.FOLLOWING, queued_bytes=1)) as via,
        closing(FleetProducer(fleet)) as sender,
    ):
        slow = FleetConsumer(fleet, "escalations", "end", via)
        via.start()
        sender.put("escalations", "first", None)
        eventually(lambda: via._paused, 60, "the full queue pauses its topic")
        quick = FleetConsumer(fleet, "metrics", "end", via)
        for key in "abc":
            sender.put("escalations", key, None)
        sender.put("metrics", "quick", None)
        assert keys(quick, 1) == ["quick"]
        assert keys(slow, 1) == ["first"]
        assert keys(slow, 3) == ["a", "b", "c"]


def test_every_feed_raises_the_error_of_its_shared_consumer(fleet):
    with closing(SharedConsumer(fleet, {"no.such.property": 1})) as via:
        early = FleetConsumer(fleet, "metrics", "end", via)
        via.start()
        with pytest.raises(ConfigError):
            early.read(60)
        with pytest.raises(ConfigError):
            FleetConsumer(fleet, "routes", "end", via).read(0)


def test_commands_are_answered(fleet: Config) -> None:
    """Whoever asks waits for the final reply of each command, and hears of those before it."""
    feed, control, sender = (
        FleetConsumer(fleet, "commands", "end"),
        CommandClient(fleet, "test"),
        FleetProducer(fleet),
    )

    def obey() -> None:
        while True:
            for message in feed.read(0.1):
                command = decoded(Command, message)
                assert command is not None
                for final in (False, True):
                    reply = CommandReply(
                        command_id=command.command_id, node_id=command.node_id, final=final
                    )
                    sender.put("replies", command.node_id, reply)
                return

    node = threading.Thread(target=obey)
    node.start()
    command = control.command("n", CommandKind.PAUSE, [("a", "")], {"x": 1}, reason="why")
    assert control.wait([command], 0.2) == {command.command_id: []}
    control.send(command)
    heard: list[CommandReply] = []
    replies = control.wait([command], 20, heard.append)[command.command_id]
    assert [r.final for r in replies] == [False, True] and heard == replies
    node.join()
    for each in (feed, control, sender):
        each.close()


def test_the_audit_is_read_in_order(fleet: Config) -> None:
    """What was written comes back in the order in which it was, with its details."""
    sender = FleetProducer(fleet)
    for number in range(5):
        audit(sender, "user:me", "acknowledged", "node:n", failure_id="f", detail={"n": number})
    sender.close()
    found = [r for r in read_audit(fleet) if r.failure_id == "f"]
    assert [r.detail["n"] for r in found] == list(range(5))
    assert all(r.actor == "user:me" for r in found)


def test_where_an_agent_is(fleet: Config, hw: Client) -> None:
    """A node's route is found as soon as it is there, and changes are told to who follows."""
    with pytest.raises(AgentNotFound, match="no node"):
        hw.locate("located")
    sender = FleetProducer(fleet)
    for epoch, node in ((1, "n1"), (2, "n2")):
        route = Route(agent_id="located", kind="K", node_id=node, epoch=epoch)
        sender.put("routes", "located", route)
        assert hw.locate("located") == route
    sender.put("routes", "located", Route(agent_id="located", kind="K", node_id="n1", epoch=1))
    assert hw.locate("located").node_id == "n2"
    following = hw.routes(follow=True, timeout=timedelta(seconds=20))
    assert "located" in [next(following).agent_id for _ in range(len(list(hw.routes())))]
    sender.put("routes", "located", Route(agent_id="located", kind="K", node_id="n3", epoch=3))
    assert next(following).node_id == "n3"
    following.close()  # type: ignore[attr-defined]
    sender.close()


def test_the_pulse_knows_who_beats(fleet: Config, hw: Client) -> None:
    """A process that owns agents sends heartbeats with its lease and its agents; probes follow
    them.
    """
    pulse, incarnation = HeartbeatFeed(fleet), hw.lease.incarnation
    with hw.agent("beating", kind="K"):
        while incarnation not in pulse.others or not pulse.others[incarnation].agents:
            pulse.read(0.5)
        process = pulse.others[incarnation]
        offset = hw.lease.send_probe(process.partition)
        while pulse.positions[process.partition] <= offset:
            pulse.read(0.5)
    assert (process.node_id, process.beat.role, process.lease_s) == ("here", "CLIENT", 0.6)
    assert process.agents["beating"].kind == "K"
    assert hw.lease.round_trip_s is not None
    pulse.close()
