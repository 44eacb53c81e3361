"""Results and exit codes of commands that nodes execute."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace as Fake

import pytest
from click.testing import CliRunner

from headwater import AgentCancelled, AgentNotFound
from headwater.cli.agents import control, messages
from headwater.cli.agents.control import print_results
from headwater.cli.errors import Exit
from headwater.cli.fleet.nodes import _print_location
from headwater.fleet.commands import CommandResult, command_results
from headwater.fleet.records import (
    AgentResult,
    Command,
    CommandAgent,
    CommandKind,
    CommandReply,
    Route,
)


def command(*agents: str) -> Command:
    """A command to a node, for these agents or for all."""
    return Command(
        command_id="c",
        node_id="n1",
        kind=CommandKind.PAUSE,
        agents=[CommandAgent(agent_id=agent, kind="") for agent in agents],
        issued_by="test",
        issued_at=0,
    )


def reply(*agents: str, final: bool = True, error: str = "") -> CommandReply:
    """The node's reply, with success for these agents."""
    return CommandReply(
        command_id="c",
        node_id="n1",
        final=final,
        ok=not error,
        error=error,
        results=[AgentResult(agent_id=agent, ok=True) for agent in agents],
        replied_at=0,
    )


@pytest.mark.parametrize(
    ("agents", "replies", "code", "said"),
    [
        (("a",), [reply("a")], Exit.OK, "ok"),
        ((), [reply()], Exit.OK, "no agents that this applies to"),
        ((), [], Exit.TIMEOUT, "did not answer in time"),
        (("a", "b"), [reply("a", final=False)], Exit.TIMEOUT, "did not answer in time"),
        (("a", "b"), [reply("a")], Exit.FAILED, "did not report a result for this agent"),
        (("a",), [reply()], Exit.FAILED, "did not report a result for this agent"),
        (("a",), [reply(error="it is frozen")], Exit.FAILED, "it is frozen"),
    ],
)
def test_a_missing_reply_or_result_is_a_failure(
    agents: tuple[str, ...],
    replies: list[CommandReply],
    code: Exit,
    said: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Only agents that the node reports as successful count as such."""
    results = list(command_results(command(*agents), replies))
    assert print_results(results, as_json=False) == code
    printed = capsys.readouterr()
    assert said in printed.out + printed.err


@pytest.mark.parametrize(
    ("reason", "ending"),
    [("", "'K'"), ("its state has version 2, and", "'K' and knows version 2 of its state")],
)
def test_locate_says_what_an_agent_without_a_node_waits_for(capsys, reason, ending):
    route = Route(agent_id="a", kind="K", node_id="", reason=reason)
    _print_location(route, {}, as_json=False)
    assert f"PENDING: it waits for a node that runs kind {ending}\n" in capsys.readouterr().out


@pytest.mark.parametrize(("kind", "known"), [("Done", True), ("Unused", True), ("Nope", False)])
def test_waking_a_kind_without_agents_or_nodes_is_an_error(monkeypatch, kind, known):
    client = Fake(
        config=None, wake=lambda kind: [], agents=lambda kind, limit: ["a"] * (kind == "Done")
    )
    monkeypatch.setattr("headwater.connect", lambda *_, **__: nullcontext(client))
    monkeypatch.setattr(control, "load_config", list)
    monkeypatch.setattr(control, "read_processes", lambda _: [Fake(process=Fake(kinds=["Unused"]))])
    error = CliRunner().invoke(control.wake, ["--kind", kind, "--yes"]).exception
    assert error is None if known else isinstance(error, AgentNotFound)


def test_a_cancelled_agent_fails_a_redelivery_after_the_others_were_served(monkeypatch):
    def redeliver(name):
        if name == "a":
            raise AgentCancelled(name, "")
        return [7]

    monkeypatch.setattr(messages, "connected", lambda: nullcontext(Fake(redeliver=redeliver)))
    monkeypatch.setattr(messages, "audit_request", lambda *_: None)
    run = CliRunner().invoke(messages.redeliver, ["a", "b", "--yes"])
    assert "b: message 7 is delivered again" in run.output
    assert "never runs again: 'a'" in str(run.exception)


@pytest.mark.parametrize("message", ["1", "99"])
def test_redelivering_a_message_that_does_not_exist_is_an_error(monkeypatch, message):
    client = Fake(inbox=lambda _: [Fake(id=1)], redeliver=lambda *_: [])
    monkeypatch.setattr(messages, "connected", lambda: nullcontext(client))
    error = CliRunner().invoke(messages.redeliver, ["a", "--message", message, "--yes"]).exception
    assert error is None if message == "1" else isinstance(error, AgentNotFound)


def test_a_version_that_no_node_has_reported_is_not_shown_as_0(capsys):
    unknown = CommandResult(agent_id="a", node_id="", ok=True)
    new = CommandResult(agent_id="b", node_id="n", ok=True, epoch=1)
    print_results([unknown, new], as_json=False)
    _, *rows = map(str.split, capsys.readouterr().out.splitlines())
    assert rows == [["a", "-", "-", "-", "ok"], ["b", "n", "1", "0", "ok"]]
