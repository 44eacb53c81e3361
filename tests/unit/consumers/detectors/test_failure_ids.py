"""A failure's id is readable without the key, so it must not depend on an agent's content."""

from __future__ import annotations

from types import SimpleNamespace

from consumers.detectors.audit.auditor import StateAuditor
from consumers.detectors.state_corruption import StatusChange, undeclared_transition
from headwater.config import Config


def test_the_id_of_an_undeclared_transition_has_its_version_and_no_status():
    def id_of(version: int, before: str, after: str) -> str:
        change = StatusChange(version=version, before=before, after=after)
        return undeclared_transition("a", change, 0, "Screening").failure_id

    assert id_of(2, "new", "positive") == id_of(2, "old", "negative") != id_of(3, "new", "positive")


def test_the_id_of_a_corrupt_chain_has_its_offsets_and_no_hash(monkeypatch):
    audits = StateAuditor(Config(bootstrap_servers="127.0.0.1:1"), 1, lambda _: None)

    def mark_of(chain_hash: bytes, *offsets: int) -> tuple[str, ...]:
        pointers = [SimpleNamespace(offset=each) for each in offsets]
        entry = SimpleNamespace(snapshots=pointers, snapshot_hash=chain_hash)
        monkeypatch.setattr(audits._recovery, "lookup", lambda *_: (entry, 0))
        return audits._chain_mark("a")

    try:
        assert mark_of(b"1", 5, 7) == mark_of(b"2", 5, 7) != mark_of(b"1", 5, 7, 9)
    finally:
        audits._recovery.close()
