"""What a client's heartbeats say about its agents."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from headwater.config import Config
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import AgentReport
from headwater.producer.ownership import held_claims
from headwater.producer.ownership.held_claims import Claims
from tests.support.fleetlings import beat


def test_heartbeats_list_the_claims_of_a_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Many agents take several heartbeats; a claim that was given up is not listed again."""
    monkeypatch.setattr(held_claims, "_REPORTED", 2)
    lease: Any = None
    claims = Claims(Config(bootstrap_servers="127.0.0.1:1"), 1, lease)
    first = beat()
    process = NodeProcess(first.node_id, first.incarnation, 0, 0.0, 0.0, first)

    def listed() -> dict[str, str]:
        for sequence in range(3):
            fields = claims.report(True)
            fields["agents"] = [AgentReport.from_record(each) for each in fields["agents"]]
            process.take(beat(sequence=sequence, **fields), 0.0)
        return {agent_id: report.kind for agent_id, report in process.agents.items()}

    claims._live = {
        name.encode(): AgentReport(agent_id=name, kind=name.upper(), epoch=1) for name in "abcde"
    }
    assert listed() == {"a": "A", "b": "B", "c": "C", "d": "D", "e": "E"}
    claims.discard(b"a", b"d")
    assert listed() == {"b": "B", "c": "C", "e": "E"}
    assert claims.report(False) == {}


def test_a_new_claim_with_a_kind_is_listed_before_its_announcement_returns(monkeypatch):
    monkeypatch.setattr(held_claims, "_REPORTED", 2)
    listed: list[str] = []

    def announce(*, wait):
        if wait:
            listed.extend(each["agent_id"] for each in claims.report(True)["agents"])

    lease: Any = SimpleNamespace(announce=announce)
    claims = Claims(Config(bootstrap_servers="127.0.0.1:1"), 1, lease)
    kinds = dict.fromkeys("abcdefghij", "") | dict.fromkeys("vwxyz", "K")
    claims.add({n.encode(): AgentReport(agent_id=n, kind=kind) for n, kind in kinds.items()})
    claims.announce(b"j")
    assert listed == []
    claims.announce(b"z")
    assert set("vwxyz") <= set(listed)
    listed.clear()
    claims.announce(b"v")
    assert listed == []
    claims.close(5)
