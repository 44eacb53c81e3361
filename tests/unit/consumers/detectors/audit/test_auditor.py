"""What the audit of states reports, and what it does not."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
import pytest

from consumers.detectors.audit import auditor
from consumers.detectors.audit.auditor import StateAuditor
from consumers.detectors.data_inconsistency import AuditScope, agrees, copy_differs, reported_hashes
from consumers.detectors.failure_log import FailureTable
from consumers.detectors.node_failure import process_failure, unseen_nodes
from consumers.detectors.state_corruption import (
    StatusChange,
    TransitionHistory,
    agent_of,
    corrupt_state,
    is_declared,
    validate_snapshot,
)
from headwater.concurrency.clock import wall_ms
from headwater.concurrency.loops import GuardedTask
from headwater.config import Config
from headwater.errors import ConfigError, Unavailable, UndecodableRecord
from headwater.fleet.commands import CommandResult
from headwater.fleet.records import (
    FailureType,
    Heartbeat,
    KindReport,
    ProcessRole,
    Route,
    Severity,
)
from headwater.fleet.routes.table import RouteTable
from headwater.log.fold import new_agent
from headwater.log.snapshots.chunks import seal
from headwater.log.snapshots.encoding import Snapshot
from headwater.log.snapshots.full_and_incremental import full_snapshot, snapshot_key
from headwater.state.values.codec import pack
from tests.support.damage import flipped


def full(**fields: Any) -> Snapshot:
    """A full snapshot of an agent whose document has these fields."""
    agent = new_agent("a")
    agent.document |= {"session_id": "s", "status": "working"} | fields
    return full_snapshot(agent, events_offset=0, node_id="c", created_at=0)


def no_chunks(offsets: Sequence[int]) -> dict[int, bytes]:
    """None of these snapshots is stored in several records."""
    return {}


def test_a_valid_snapshot_has_no_problem() -> None:
    """Nor has that of an agent that was only claimed."""
    assert validate_snapshot(seal(full()).value(), no_chunks) == ""
    new = full_snapshot(new_agent("a"), events_offset=0, node_id="c", created_at=0)
    assert validate_snapshot(seal(new).value(), no_chunks) == ""


def test_a_restored_state_that_breaks_a_rule_is_not_corrupt() -> None:
    """Its bytes are as they were written: repairing it would make the same state again."""
    assert validate_snapshot(seal(full(step=3, max_steps=2)).value(), no_chunks) == ""


def test_the_agent_of_a_snapshot_is_in_its_key() -> None:
    assert agent_of(snapshot_key("a", 1, 2).encode()) == "a"


@pytest.mark.parametrize(
    ("snapshot", "what"),
    [
        (full(step="3"), "step must be int"),
        (full(data=[]), "data must be dict"),
        (msgspec.structs.replace(full(), state_hash=bytes(32)), "another hash"),
        (msgspec.structs.replace(full(), kind="INCREMENTAL", payload=b"\xc1"), "checksum"),
    ],
)
def test_an_invalid_snapshot_has_a_reason(snapshot: Snapshot, what: str) -> None:
    """Structure, hash, checksum."""
    assert what in validate_snapshot(seal(snapshot).value(), no_chunks)


def test_every_flipped_bit_is_detected() -> None:
    """By the checksum; a truncated record cannot be decoded."""
    value = seal(full(data={"x": "y" * 50})).value()
    assert "checksum" in validate_snapshot(flipped(value), no_chunks)
    assert validate_snapshot(value[: len(value) // 2], no_chunks) != ""
    broken = msgspec.structs.replace(full(), payload=pack([1]))
    assert validate_snapshot(seal(broken).value(), no_chunks) != ""


def test_only_declared_transitions_are_valid() -> None:
    """A status that is only declared as a successor is final; a new agent's status may change to
    any.
    """
    ways = {"thinking": ["acting", "done"], "acting": ["thinking"]}
    assert is_declared({}, "a", "b")
    assert is_declared(ways, "new", "acting")
    assert is_declared(ways, "thinking", "done")
    assert is_declared(ways, "done", "done")
    assert not is_declared(ways, "acting", "done")
    assert not is_declared(ways, "done", "thinking")


@pytest.mark.parametrize(
    ("writer", "made_at", "forbidden"),
    [
        (b"old", 150, False),
        (b"new", 150, True),
        (b"unknown", 250, False),
        (b"client", 50, False),
        (b"client", 150, False),
        (b"client", 250, True),
        (None, 250, True),
    ],
)
def test_a_change_is_judged_by_the_transitions_of_its_time(writer, made_at, forbidden):
    """Two releases overlap from 100 to 200."""
    history = TransitionHistory()

    def beat(name, at, **fields):
        history.take(
            Heartbeat(node_id="n", incarnation=name, sequence=1, lease_ms=1, sent_at=at, **fields)
        )

    for name, after, times in ((b"old", "paid", (0, 200)), (b"new", "review", (100, 300))):
        kinds = [KindReport(kind="Order", transitions={"cart": [after]})]
        for at in times:
            beat(name, at, role=ProcessRole.NODE, kinds=kinds)
    beat(b"client", 0)
    change = StatusChange(version=2, before="cart", after="paid", writer=writer, made_at=made_at)
    assert history.forbids("Order", change) is forbidden


def test_a_copy_is_compared_with_the_replay() -> None:
    """A version that the replay lacks proves nothing."""
    result = CommandResult(
        agent_id="a", node_id="n", ok=True, version=4, detail={"state_hash": "ff"}
    )
    refused = CommandResult(agent_id="b", node_id="n", ok=False, error="it is not on this node")
    (answer,) = reported_hashes([result, refused])
    assert agrees(answer, {}) is None
    assert agrees(answer, {4: frozenset({"ff"})})
    assert agrees(answer, {4: frozenset({"ee"})}) is False
    finding = copy_differs(answer, {4: frozenset({"ee"})}, 0)
    assert (finding.type, finding.subject) == (FailureType.DATA_INCONSISTENCY, "owner")


def test_a_node_without_heartbeats_has_failed_once_its_own_lease_has_expired() -> None:
    """Its routes say how long that is: it may send heartbeats more rarely than the detector."""
    routes = RouteTable()
    routes.take("a", Route(agent_id="a", kind="K", node_id="n", epoch=1, lease_ms=30_000))
    assert list(unseen_nodes(routes, (), FailureTable().last, 29.0)) == []
    assert len(list(unseen_nodes(routes, (), FailureTable().last, 31.0))) == 1


def test_a_failure_is_reported_once() -> None:
    """Unless it becomes more severe."""
    table, routes = FailureTable(), RouteTable()
    routes.take("a", Route(agent_id="a", kind="K", node_id="n", epoch=1))
    (finding,) = unseen_nodes(routes, (), table.last, 1.0)
    assert not table.includes(finding)
    event = finding.event(0, "d")
    table.take(event)
    assert table.includes(finding)
    worse = msgspec.structs.replace
    assert not table.includes(type(finding)(**_fields(finding) | {"severity": Severity.CRITICAL}))
    table.take(worse(event, resolved=True))
    assert table.includes(finding)
    (another,) = unseen_nodes(routes, (), table.last, 1.0)
    assert another.failure_id != finding.failure_id
    assert not table.includes(another)
    assert list(unseen_nodes(routes, {"n"}, table.last, 1.0)) == []
    table.take(another.event(0, "d"))
    table.take(worse(event, resolved=True))
    assert [e.failure_id for e in table.open(FailureType.NODE_FAILURE)] == [another.failure_id]


def _fields(finding: Any) -> dict[str, Any]:
    return {name: getattr(finding, name) for name in finding.__dataclass_fields__}


def test_an_error_in_one_detector_does_not_stop_the_others(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """It is logged once. Configuration errors are raised."""

    def fail(argument: Any) -> None:
        raise argument

    guarded = GuardedTask("it", fail)
    guarded(ValueError("x"))
    guarded(ValueError("x"))
    assert guarded.errors == 2
    assert [r.levelname for r in caplog.records if r.levelname == "ERROR"] == ["ERROR"]
    with pytest.raises(ConfigError):
        guarded(ConfigError("no"))


def test_an_agent_that_cannot_be_checked_keeps_no_other_from_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A damaged index entry is reported; a partition without a leader is read again later."""
    looked: set[str] = set()
    damaged = UndecodableRecord("bad entry")

    def lookup(partition: int, key: bytes) -> tuple[None, int]:
        looked.add(key.decode())
        if key == b"damaged":
            raise damaged
        if key == b"away":
            raise Unavailable("no leader")
        return None, 0

    nothing: Any = None
    monkeypatch.setattr(auditor, "verify", lambda *_: iter(()))
    audits = StateAuditor(Config(bootstrap_servers="127.0.0.1:1"), 1, nothing)
    monkeypatch.setattr(audits, "_routed_kind", lambda _: "")
    monkeypatch.setattr(audits._recovery, "lookup", lookup)
    audits.scope = AuditScope(partitions=frozenset({0}))
    audits._suspects = dict.fromkeys(["away", "damaged", "sound"], float("inf"))
    try:
        audits._recheck(nothing)
    finally:
        audits._recovery.close()
    assert looked == {"away", "damaged", "sound"}
    (found,) = audits.findings(FailureType.STATE_CORRUPTION)
    assert found.component == "agent:damaged" and "bad entry" in found.description


def test_failures_end_though_their_detectors_clock_was_ahead(monkeypatch):
    tomorrow_ms = wall_ms() + 86_400_000
    beat = Heartbeat(
        node_id="c", incarnation=b"1", sequence=1, lease_ms=1, sent_at=0, role=ProcessRole.CLIENT
    )
    client = process_failure(beat, 5.0, owned={"a": ""}).event(tomorrow_ms, "d")
    state, later = (corrupt_state("a", (n,), "broken", 0).event(tomorrow_ms, "d") for n in "12")
    audits = StateAuditor(Config(bootstrap_servers="127.0.0.1:1"), 1, lambda _: None)
    audits.scope = AuditScope(open_failures=(state,), client_failures=(client,))
    monkeypatch.setattr(auditor, "owned_heads", lambda *_: {})
    assert not audits.is_over(client) and not audits.is_over(state)
    audits._check_owner(client)
    audits._mark_correct("a", state.subject)
    audits._recovery.close()
    assert audits.is_over(client) and audits.is_over(state)
    assert not audits.is_over(later)
