"""The state of nodes from their heartbeats, which may be partial, late or from a new process."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from headwater.fleet.nodes import NodeProcess, NodeTable, ReceivedHeartbeat
from headwater.fleet.records import (
    AgentMode,
    AgentReport,
    Heartbeat,
    KindReport,
    NodeMode,
    ProcessRole,
)


def beat(sequence: int, incarnation: bytes = b"1" * 16, **fields: Any) -> ReceivedHeartbeat:
    """A heartbeat of node n, read at its sequence in seconds."""
    fields = {"role": ProcessRole.NODE, **fields}
    record = Heartbeat(
        node_id="n", incarnation=incarnation, sequence=sequence, lease_ms=600, sent_at=0, **fields
    )  # fmt: skip
    return ReceivedHeartbeat(record=record, partition=0, offset=sequence, read_s=float(sequence))


def agent(name: str, **fields: Any) -> AgentReport:
    return AgentReport(agent_id=name, kind="K", **fields)


def test_a_partial_heartbeat_updates_the_agents_that_it_lists() -> None:
    """Others stay; those reported as gone are removed."""
    nodes = NodeTable()
    nodes.take(
        beat(1, agents_complete=True, agents=[agent("a"), agent("b")], kinds=[KindReport(kind="K")])
    )
    nodes.take(beat(2, agents=[agent("b", step=7), agent("c")]))
    node = nodes.latest["n"]
    assert {name: a.step for name, a in node.agents.items()} == {"a": 0, "b": 7, "c": 0}
    assert set(node.kinds) == {"K"}
    nodes.take(beat(3, agents=[agent("a", state=AgentMode.GONE)]))
    assert set(node.agents) == {"b", "c"}
    nodes.take(beat(4, agents_complete=True, agents=[agent("c")]))
    assert set(node.agents) == {"c"} and not node.kinds
    assert (node.first_s, node.read_s, node.lease_s) == (1.0, 4.0, 0.6)


def test_a_new_process_replaces_the_previous_one() -> None:
    """A late heartbeat of the old process does not bring it back."""
    nodes = NodeTable()
    nodes.take(beat(1, b"1" * 16, agents_complete=True, agents=[agent("a")]))
    nodes.take(beat(2, b"2" * 16))
    nodes.take(beat(3, b"1" * 16))
    assert nodes.latest["n"].incarnation == b"2" * 16
    assert set(nodes.previous["n"].agents) == {"a"}


def test_probes_are_not_heartbeats() -> None:
    nodes = NodeTable()
    nodes.take(beat(1, kind="PROBE"))
    assert not nodes.latest


def test_several_heartbeats_list_the_agents_of_a_large_node() -> None:
    """Each lists a range of ids, and leaves the others as they are."""
    nodes = NodeTable()

    def listed(sequence: int, after: str, through: str, *names: str) -> list[str]:
        agents = [agent(name) for name in names]
        nodes.take(
            beat(sequence, agents_complete=True, agents_after=after, agents_through=through,
                 agents=agents)
        )  # fmt: skip
        return sorted(nodes.latest["n"].agents)

    assert listed(1, "", "b", "a", "b") == ["a", "b"]
    assert not nodes.latest["n"].all_listed
    assert listed(2, "b", "", "c", "d") == ["a", "b", "c", "d"]
    assert nodes.latest["n"].all_listed
    assert listed(3, "", "b", "b") == ["b", "c", "d"]
    assert listed(4, "b", "c", "c") == ["b", "c", "d"]
    assert listed(5, "c", "") == ["b", "c"]


def test_after_a_lost_heartbeat_the_list_starts_again() -> None:
    """All agents count as listed only after a list without a gap."""
    nodes = NodeTable()
    for sequence, after, through in ((1, "", "b"), (3, "c", ""), (4, "", "b"), (5, "b", "")):
        nodes.take(beat(sequence, agents_complete=True, agents_after=after, agents_through=through))
        assert nodes.latest["n"].all_listed == (sequence == 5)


def test_clients_and_services_are_kept_until_they_stop() -> None:
    """Several may have one name. One that was killed is forgotten once others start much later."""
    nodes = NodeTable()
    one, two, three = b"1" * 16, b"2" * 16, b"3" * 16
    nodes.take(beat(1, one, role=ProcessRole.CLIENT, agents_complete=True, agents=[agent("a")]))
    nodes.take(beat(2, two, role=ProcessRole.COMPACTOR))
    assert set(nodes.others) == {one, two} and not nodes.latest
    assert set(nodes.others[one].agents) == {"a"}
    nodes.take(beat(3, two, role=ProcessRole.COMPACTOR, mode=NodeMode.STOPPED))
    assert set(nodes.others) == {one}
    nodes.take(beat(5000, three, role=ProcessRole.CLIENT))
    assert set(nodes.others) == {three}


def test_only_agents_that_do_not_wait_are_busy():
    def take(after, through, **states):
        reports = [
            AgentReport(agent_id=name, kind="K", state=each) for name, each in states.items()
        ]
        listed = {"agents_complete": True, "agents_after": after, "agents_through": through}
        process.take(replace(process.beat, agents=reports, **listed), 0.0)
        return sorted(process.agents), sorted(process.busy)

    first = Heartbeat(node_id="n", incarnation=bytes(16), sequence=0, lease_ms=1, sent_at=0)
    process = NodeProcess("n", bytes(16), 0, 0, 0, first)
    running, waiting = AgentMode.RUNNING, AgentMode.WAITING
    assert take("", "", a=running, b=waiting, c=running) == (["a", "b", "c"], ["a", "c"])
    assert take("", "b", b=running) == (["b", "c"], ["b", "c"])
    assert take("b", "", c=waiting, d=running) == (["b", "c", "d"], ["b", "d"])
    assert take("c", "") == (["b", "c"], ["b"])


def test_a_range_of_waiting_agents_copies_no_table() -> None:
    """A table whose keys change is replaced, because another thread may be iterating over it."""
    nodes, waiting = NodeTable(), [agent(name, state=AgentMode.WAITING) for name in "abcde"]
    nodes.take(beat(1, agents_complete=True, agents=[*waiting, agent("f")]))
    node, span = nodes.latest["n"], {"agents_after": "a", "agents_through": "c"}
    table = node.agents
    failing = replace(waiting[2], restarts=3)
    nodes.take(beat(2, agents_complete=True, agents=[waiting[1], failing], **span))
    assert node.agents is table
    assert (table["c"].restarts, set(node.busy)) == (3, {"c", "f"})
    nodes.take(beat(3, agents_complete=True, agents=[agent("bb")], **span))
    assert (set(node.agents), set(node.busy)) == ({"a", "bb", "d", "e", "f"}, {"bb", "f"})
    assert set(table) == set("abcdef")
    nodes.take(beat(4, agents_complete=True, **span))
    assert set(node.agents) == set("adef")
