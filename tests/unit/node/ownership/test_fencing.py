"""A node stops its agents when its lease expires, saves their states, and resumes later."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from headwater.config import Config
from headwater.encryption import Keyring, new_key
from headwater.encryption.exports import decrypt_export
from headwater.errors import HeadwaterError, Unavailable
from headwater.log.snapshots.exports import decode_export
from headwater.node.background import TaskPool
from headwater.node.hosted import HostedAgent, kind_of
from headwater.node.ownership.fencing import LeaseGuard, save_session
from headwater.node.steps.agent_run import AgentRun
from headwater.producer.ownership.lease import LeaseClock
from headwater.state.model import AgentState, new_document
from headwater.state.runtime.ledger import LedgerEntries
from headwater.tiers.files import open_files
from tests.support.processes import eventually
from tests.support.wiring import new_slot
from tests.unit.node.steps.test_agent_slot import ManualClock


class Worker(HostedAgent):
    def step(self, agent: Any) -> None:
        """Nothing."""


class FakeSession:
    """A session that has made a change."""

    session_id = "s"
    _hash = bytes(32)
    _sequence = 3
    _document = new_document()
    _peek_ledger = staticmethod(lambda: (LedgerEntries({}), 0))
    epoch, version, size_bytes = 1, 3, 10

    def __init__(self, agent_id: str) -> None:
        self.agent_id = agent_id
        self.invalidated: list[HeadwaterError] = []

    def _copy_document(self):
        return AgentState(
            self.agent_id, session_id="s", status="working", data={"n": 3}
        ).to_document()

    def _invalidate(self, error: HeadwaterError) -> None:
        self.invalidated.append(error)

    def _checkpoint_at(self, *args: Any) -> Any:
        from headwater.producer.sessions.working_copy import WorkingCopy

        self._who = SimpleNamespace(request_id=None)
        self._context = SimpleNamespace(lease=SimpleNamespace(node_id="n1"))
        return WorkingCopy._checkpoint_at(self, *args)  # type: ignore[arg-type]


class FakeHost:
    """A host with two agents."""

    def __init__(self) -> None:
        self.fenced = self.read_only = False
        self.slots = {name: new_slot(name, kind_of(Worker)) for name in ("a", "b")}
        self.audits: list[str] = []
        self.outbox = SimpleNamespace(audit=lambda action, **_: self.audits.append(action))
        self.sessions = {name: FakeSession(name) for name in self.slots}
        for name, slot in self.slots.items():
            slot.start_run(AgentRun(self.sessions[name], Worker, None))  # type: ignore[arg-type]

    def abandon_all(self, error: HeadwaterError) -> list[Any]:
        runs = [run for slot in self.slots.values() if (run := slot.abandon()) is not None]
        for run in runs:
            run.session._invalidate(error)
        return [run.session for run in runs]


class Stage:
    """A lease guard, and a lease with a manual clock."""

    def __init__(self, directory: Path, key: str | None = None) -> None:
        self.clock = ManualClock()
        self.lease = SimpleNamespace(
            clock=LeaseClock(0.6, self.clock), lease_ms=600, node_id="n1", strained=False
        )
        self.lease.config = Config(bootstrap_servers="nowhere:9092", encryption_key=key)
        self.host = FakeHost()
        self.resumed: list[int] = []
        self.tier = open_files(str(directory))
        lease: Any = self.lease
        host: Any = self.host
        self.guard = LeaseGuard(lease, host, TaskPool(1), self.tier, self.resumed.append)

    def beat(self, took_s: float = 0.0) -> None:
        sent_s = self.clock.now_s
        self.clock.now_s += took_s
        self.lease.clock.acknowledged(sent_s)

    def at(self, seconds: float) -> None:
        self.clock.now_s += seconds
        self.guard.check()


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    return Stage(tmp_path)


def test_a_node_is_not_fenced_before_its_first_lease(stage: Stage) -> None:
    stage.at(5)
    assert not stage.host.fenced
    assert stage.host.audits == []


@pytest.mark.parametrize(("stall_s", "is_advised"), [(20, True), (31, False)])
def test_a_longer_lease_is_advised_only_if_it_is_allowed(stage, caplog, stall_s, is_advised):
    stage.beat()
    stage.at(0)
    stage.host.slots["a"].stepping = True
    stage.at(stall_s)
    assert "held the GIL" in caplog.text
    assert ("raise `lease`" in caplog.text) == is_advised


def test_when_the_lease_expires_all_agents_stop_and_are_saved(stage: Stage) -> None:
    """Sessions are invalidated at once; their states are on the node's disk soon after."""
    stage.beat()
    stage.at(0.5)
    assert not stage.host.fenced
    stage.at(0.1)
    assert stage.host.fenced
    assert all(session.invalidated for session in stage.host.sessions.values())
    eventually(lambda: "node.emergency" in stage.host.audits, 10, "the states are saved")
    keys = [entry.key for entry in stage.tier.scan("emergency/")]
    assert [key.split("/")[1] for key in keys] == ["a", "b"]
    checkpoint, document = decode_export(stage.tier.get(keys[0]) or b"")
    assert (checkpoint.agent_id, checkpoint.version, checkpoint.type) == ("a", 3, "emergency")
    assert document["data"] == {"n": 3}


def test_a_read_only_node_saves_no_emergency_checkpoints(stage: Stage) -> None:
    """A network partition may isolate it: other nodes may have its agents by now."""
    stage.host.read_only = True
    stage.beat()
    stage.at(0.5)
    stage.at(0.1)
    assert stage.host.fenced
    assert stage.host.audits == ["node.fenced"]
    assert list(stage.tier.scan("emergency/")) == []


def test_the_node_resumes_with_a_lease_that_will_last(stage: Stage) -> None:
    """Not if a late acknowledgement leaves little of the lease."""
    stage.beat()
    stage.at(0.0)
    stage.at(1.0)
    stage.beat(took_s=0.55)
    stage.at(0.0)
    assert stage.host.fenced
    stage.beat(took_s=0.1)
    stage.at(0.0)
    assert not stage.host.fenced
    assert len(stage.resumed) == 1


def test_the_node_does_not_resume_while_heartbeats_are_slow(stage: Stage) -> None:
    """All its agents would start at once, and load the brokers further."""
    stage.beat()
    stage.at(0.0)
    stage.at(1.0)
    stage.lease.strained = True
    stage.beat()
    stage.at(0.0)
    assert stage.host.fenced
    stage.lease.strained = False
    stage.at(0.0)
    assert not stage.host.fenced


def test_the_node_resumes_with_a_lease_that_has_held_for_long(stage: Stage) -> None:
    """Though heartbeats are always slow: the brokers may be far away."""
    stage.beat()
    stage.at(0.0)
    stage.at(1.0)
    stage.lease.strained = True
    for _ in range(60):
        stage.beat()
        stage.at(0.1)
    assert stage.host.fenced
    for _ in range(10):
        stage.beat()
        stage.at(0.1)
    assert not stage.host.fenced


def test_no_state_is_saved_once_the_log_is_available_again(stage: Stage) -> None:
    stage.beat()
    stage.at(0.0)
    stage.clock.now_s += 1.0
    stage.beat()
    tasks: list[Any] = []
    stage.guard._tasks = SimpleNamespace(submit=tasks.append)  # type: ignore[assignment]
    stage.guard.check()
    assert not stage.host.fenced
    tasks[0]()
    assert stage.host.audits == ["node.fenced", "node.emergency"]
    assert list(stage.tier.scan("emergency/")) == []


def test_a_lease_that_expired_during_a_suspension_stops_all_agents(stage: Stage) -> None:
    """The process may find a new lease, but its claims belong to the old one."""
    stage.beat()
    stage.at(0.0)
    stage.clock.now_s += 5
    stage.beat()
    stage.guard.check()
    assert all(session.invalidated for session in stage.host.sessions.values())
    assert not stage.host.fenced
    assert stage.resumed
    stage.at(0.1)
    assert stage.host.audits.count("node.fenced") == 1


def test_emergency_files_are_encrypted(tmp_path: Path) -> None:
    stage = Stage(tmp_path, key := new_key())
    stage.host.fenced = True
    stage.guard._save_all(stage.tier, [FakeSession("a")])  # type: ignore[list-item]
    (data,) = (file.read_bytes() for file in tmp_path.rglob("*.value"))
    assert b"working" not in data
    assert decode_export(decrypt_export(Keyring(key), data))[1]["status"] == "working"


def test_only_the_last_files_of_an_agent_are_kept(tmp_path: Path) -> None:
    """A node that loses its lease repeatedly does not fill its disk."""
    tier, session = open_files(str(tmp_path)), FakeSession("a")
    for version in range(6):
        session.version = version
        assert save_session(tier, session, "why")  # type: ignore[arg-type]
    names = [entry.key.rpartition("-")[2] for entry in tier.scan("emergency/a/")]
    assert sorted(names) == ["3", "4", "5"]
    assert save_session(tier, FakeSession("a/b"), "why")  # type: ignore[arg-type]
    assert save_session(tier, session, "why")  # type: ignore[arg-type]
    assert len(list(tier.scan("emergency/a/"))) == 4


def test_a_full_disk_is_logged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A state that changes during the copy is copied again."""
    tier, session = open_files(str(tmp_path)), FakeSession("a")
    tries = iter([RuntimeError("dictionary changed size during iteration"), None])
    plain = session._copy_document

    def copy():
        if (error := next(tries, None)) is not None:
            raise error
        return plain()

    session._copy_document = copy  # type: ignore[method-assign]
    assert save_session(tier, session, "why")  # type: ignore[arg-type]

    def full(key: str, sealed: bytes) -> None:
        raise Unavailable("no space left on device")

    monkeypatch.setattr(tier, "put", full)
    assert not save_session(tier, session, "why")  # type: ignore[arg-type]


def test_a_stall_during_a_step_is_explained_and_an_outage_is_not(tmp_path):
    for checks in (1, 50):
        stage = Stage(tmp_path)
        stage.host.read_only = True
        busy, idle = stage.host.slots.values()
        stage.beat()
        stage.at(0)
        busy.begin_step(busy.run)
        for _ in range(checks):
            stage.at(5 / checks)
        assert stage.host.fenced and not idle.last_error
        assert ("GIL" in busy.last_error and "subprocess" in busy.last_error) == (checks == 1)
