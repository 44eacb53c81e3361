"""Commands are executed once, in order for each agent, and all are answered."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

import pytest

from consumers.retention.erasure_traces import redact_audit
from headwater.concurrency.clock import wall_ms
from headwater.errors import ConfigError
from headwater.fleet.failures.audit import audit_record
from headwater.fleet.records import AgentResult, Command, CommandAgent, CommandKind, CommandReply
from headwater.node import command_queue
from headwater.node.background import TaskPool
from headwater.node.command_queue import CommandQueue, ReplyStream
from headwater.node.commands import failed
from tests.support.processes import eventually


class FakeOutbox:
    """Keeps replies and audit records."""

    def __init__(self) -> None:
        self.replies: list[CommandReply] = []
        self.audits: list[tuple[str, dict[str, Any]]] = []

    def reply(self, reply: CommandReply) -> None:
        self.replies.append(reply)

    def audit(self, action: str, **detail: Any) -> None:
        self.audits.append((action, detail))


class FakeExecutor:
    """Records commands, and blocks those whose id is in ``gates`` until the gate is set."""

    def __init__(self) -> None:
        self.started: list[str] = []
        self.gates: dict[str, threading.Event] = {}

    def __call__(self, command: Command, reply: ReplyStream) -> None:
        self.started.append(command.command_id)
        if (gate := self.gates.get(command.command_id)) is not None:
            gate.wait(30)
        for each in command.agents:
            reply.add(AgentResult(agent_id=each.agent_id, ok=True, version=7))
        if command.reason == "refuse":
            raise ConfigError("no")
        if command.reason == "bug":
            raise KeyError("x")


class Stage:
    """A command queue with a fake executor."""

    def __init__(self) -> None:
        self.outbox = FakeOutbox()
        self.executor = FakeExecutor()
        self.tasks = TaskPool(8)
        outbox: Any = self.outbox
        self.queue = CommandQueue("n1", outbox, self.executor, int, self.tasks)

    def add(self, command_id: str, *agents: str, **fields: Any) -> None:
        settings: dict[str, Any] = {"node_id": "n1", "kind": CommandKind.STOP, "issued_at": 0}
        about = [CommandAgent(agent_id=agent) for agent in agents]
        self.queue.add(Command(command_id=command_id, agents=about, **settings | fields))

    def block(self, command_id: str) -> threading.Event:
        gate = self.executor.gates[command_id] = threading.Event()
        return gate

    def finals(self) -> list[str]:
        return [reply.command_id for reply in self.outbox.replies if reply.final]

    def started(self, *expected: str) -> None:
        """Check that these commands have started, in this order, and no others."""
        ids = self.executor.started
        eventually(lambda: len(ids) >= len(expected), 10, f"{expected} have started")
        assert ids == list(expected)


@pytest.fixture
def stage() -> Iterator[Stage]:
    made = Stage()
    yield made
    for gate in made.executor.gates.values():
        gate.set()
    made.tasks.stop()


def test_a_repeated_command_is_answered_again_but_not_executed(stage: Stage) -> None:
    stage.add("c", "a")
    eventually(lambda: stage.finals() == ["c"], 10, "it is answered")
    stage.add("c", "a")
    assert stage.finals() == ["c", "c"]
    assert stage.outbox.replies[0].results == stage.outbox.replies[1].results
    assert stage.executor.started == ["c"]


def test_commands_finished_by_the_previous_process_are_not_executed(stage: Stage) -> None:
    """One that it had not finished is executed again."""
    done = CommandReply(command_id="done", node_id="n1", results=[], final=True)
    partial = CommandReply(command_id="partial", node_id="n1", results=[], final=False)
    other = CommandReply(command_id="other", node_id="n2", results=[], final=True)
    stage.queue.restore([done, partial, other])
    for name in ("done", "partial", "other"):
        stage.add(name, "a")
    eventually(lambda: len(stage.finals()) == 3, 10, "all are answered")
    assert sorted(stage.executor.started) == ["other", "partial"]


def test_reading_the_topic_again_repeats_no_command(stage: Stage) -> None:
    """The reader starts again after an outage of the brokers."""
    gate = stage.block("open")
    stage.add("done", "a")
    stage.add("open", "b")
    eventually(lambda: stage.finals() == ["done"] and len(stage.executor.started) == 2, 10, "begun")
    stage.queue.restore(stage.outbox.replies)
    stage.add("done", "a")
    stage.add("open", "b")
    assert [len(r.results) for r in stage.outbox.replies if r.final] == [1, 1]
    gate.set()
    eventually(lambda: stage.finals().count("open") == 1, 10, "it is done")
    assert sorted(stage.executor.started) == ["done", "open"]


def test_commands_about_one_agent_keep_their_order(stage: Stage) -> None:
    """Commands about other agents run in parallel."""
    gate = stage.block("1")
    stage.add("1", "a", "b")
    stage.started("1")
    stage.add("2", "b")
    stage.add("3", "c")
    stage.started("1", "3")
    gate.set()
    stage.started("1", "3", "2")


def test_a_command_about_all_agents_keeps_its_place(stage: Stage) -> None:
    """It follows all earlier commands, and precedes all later ones."""
    gate, all_agents = stage.block("1"), stage.block("all")
    stage.add("1", "a")
    stage.started("1")
    stage.add("all")
    stage.add("2", "b")
    gate.set()
    stage.started("1", "all")
    all_agents.set()
    stage.started("1", "all", "2")


def test_commands_about_the_node_itself_do_not_wait_for_claims(stage: Stage) -> None:
    """Among themselves they keep their order."""
    stage.block("1")
    stage.add("1", "a", kind=CommandKind.START)
    stage.started("1")
    gate = stage.block("ro")
    stage.add("ro", kind=CommandKind.READ_ONLY)
    stage.add("rw", kind=CommandKind.READ_WRITE)
    stage.started("1", "ro")
    gate.set()
    stage.started("1", "ro", "rw")


def test_expired_commands_are_refused(stage: Stage) -> None:
    """Commands to other nodes are ignored."""
    stage.add("theirs", "a", node_id="n2")
    stage.add("old", "a", expires_at=wall_ms() - 1)
    stage.add("new", "a", expires_at=wall_ms() + 60_000)
    eventually(lambda: len(stage.finals()) == 2, 10, "both are answered")
    assert stage.executor.started == ["new"]
    (old,) = [r for r in stage.outbox.replies if r.command_id == "old"]
    assert not old.ok
    assert "expired" in old.error


@pytest.mark.parametrize(("reason", "text"), [("refuse", "no"), ("bug", "KeyError")])
def test_errors_are_in_the_reply_and_the_audit(stage: Stage, reason: str, text: str) -> None:
    """The next command is executed."""
    stage.add("c", "a", reason=reason)
    stage.add("d", "a")
    eventually(lambda: len(stage.finals()) == 2, 10, "both are answered")
    eventually(lambda: len(stage.outbox.audits) >= 2, 10, "both are in the audit")
    reply = stage.outbox.replies[0]
    assert not reply.ok
    assert text in reply.error
    assert [action for action, _ in stage.outbox.audits] == ["command.failed", "command.done"]


def test_an_erasure_removes_the_reason_of_a_command_about_the_agent(stage: Stage) -> None:
    """The audit record is about the node."""
    stage.add("c", "a", "b", reason="canary")
    eventually(lambda: stage.outbox.audits, 10, "it is in the audit")
    [(action, detail)] = stage.outbox.audits
    texts = {name: detail.pop(name) for name in ("message", "reason")}
    record = audit_record("node:n1", action, "node:n1", detail=detail, **texts)
    assert redact_audit({"a": record.at - 1, "c": record.at}, record.encode()) == record.encode()
    redacted = redact_audit({"b": record.at}, record.encode())
    assert b"canary" not in redacted and b"STOP" in redacted
    assert redact_audit({"b": record.at}, redacted) == redacted


def test_regular_checks_are_not_in_the_audit(stage: Stage) -> None:
    """Those of a recovery are."""
    stage.add("regular", "a", kind=CommandKind.VERIFY)
    stage.add("of a recovery", "a", kind=CommandKind.VERIFY, failure_id="f")
    assert stage.queue.wait_idle(10)
    assert [each["command_id"] for _, each in stage.outbox.audits] == ["of a recovery"]


def test_results_are_sent_in_replies_that_fit_into_a_message() -> None:
    """Each flush sends the results since the last one."""
    outbox = FakeOutbox()
    reply = ReplyStream(outbox, "n1", "c")  # type: ignore[arg-type]
    reply.flush()
    assert not outbox.replies
    names = [f"{number:05d}".ljust(250, "x") for number in range(10_000)]
    for name in names:
        reply.add(
            failed(name, "é" * 5000) if name == names[0] else AgentResult(agent_id=name, ok=True)
        )
    reply.flush()
    reply.add(AgentResult(agent_id="last", ok=True))
    reply.finish()
    replies = outbox.replies
    assert [each.agent_id for r in replies for each in r.results] == [*names, "last"]
    assert max(len(r.encode()) for r in replies) < 500_000
    assert [r.final for r in replies] == [False] * (len(replies) - 1) + [True]
    assert not replies[-1].ok


def test_the_results_of_a_start_are_gathered(monkeypatch):
    stage, now_s = Stage(), 0.0
    monkeypatch.setattr(command_queue, "suspended_clock", lambda: now_s)
    gate = stage.block("c")
    stage.add("c", "a", kind=CommandKind.START)
    for number in range(1, 9):
        now_s = number / 16
        stage.queue._replies["c"].add(AgentResult(agent_id=str(number), ok=True))
        stage.queue.flush()
    sizes = [len(reply.results) for reply in stage.outbox.replies]
    gate.set()
    assert sizes == [4, 4]
