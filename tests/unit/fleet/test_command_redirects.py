"""Commands follow agents that move."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from headwater import Config, Unavailable
from headwater.fleet import command_redirects
from headwater.fleet.command_redirects import CommandPursuit
from headwater.fleet.records import (
    AgentResult,
    Command,
    CommandAgent,
    CommandKind,
    CommandReply,
    Route,
    RouteStatus,
)
from headwater.node.commands import absent


def route(agent_id, node_id, epoch, **fields):
    return Route(agent_id=agent_id, kind="K", node_id=node_id, epoch=epoch, **fields)


def sent(*agents, kind=CommandKind.STOP, **arguments):
    named = [CommandAgent(agent_id=each) for each in agents]
    command = Command(
        command_id="c", node_id="n1", kind=kind, agents=named, arguments=arguments, issued_at=1
    )
    table = {each: route(each, "n1", 1) for each in agents}
    return command, table, CommandPursuit([command], table)


def reply(command, *results):
    return CommandReply(command_id=command.command_id, node_id=command.node_id, results=[*results])


def outcome(pursuit):
    return [(each.agent_id, each.node_id, each.ok) for each in pursuit.outcome()]


@pytest.mark.parametrize("arrives_on", ["n2", "n1"])
def test_a_command_waits_for_an_agent_between_nodes(arrives_on):
    command, table, pursuit = sent("stays", "moves")
    pursuit.take(reply(command, AgentResult(agent_id="stays", ok=True), absent("moves")))
    assert not pursuit.is_over(table) and not pursuit.redirect(table)
    table["moves"] = route("moves", arrives_on, 2)
    (again,) = pursuit.redirect(table)
    assert not pursuit.is_over(table) and not pursuit.redirect(table)
    pursuit.take(reply(again, AgentResult(agent_id="moves", ok=True)))
    assert pursuit.is_over(table)
    assert outcome(pursuit) == [("stays", "n1", True), ("moves", arrives_on, True)]


def test_a_command_follows_the_agent_of_a_dead_node():
    _, table, pursuit = sent("a")
    table["a"] = route("a", "n2", 2)
    (again,) = pursuit.redirect(table)
    pursuit.take(reply(again, AgentResult(agent_id="a", ok=True)))
    assert pursuit.is_over(table) and outcome(pursuit) == [("a", "n2", True)]


def test_only_absent_agents_are_looked_up_and_again_after_an_outage(monkeypatch):
    command, table, _ = sent("stays", "moves")
    replies = [reply(command, AgentResult(agent_id="stays", ok=True), absent("moves"))]
    control = Mock(
        read=lambda _: [replies.pop() for _ in list(replies)],
        send=lambda again: replies.append(reply(again, AgentResult(agent_id="moves", ok=True))),
    )
    routes = Mock(side_effect=[Unavailable("no leader"), [route("moves", "n2", 2)]])
    monkeypatch.setattr(
        command_redirects, "own_directory", lambda _: nullcontext(Mock(routes=routes))
    )
    found = command_redirects.follow(
        Config(bootstrap_servers="localhost:1"), control, [command], table, 60
    )
    assert [(each.node_id, each.ok) for each in found] == [("n1", True), ("n2", True)]
    routes.assert_called_with(["moves"])


def test_a_migration_does_not_follow_itself():
    _, _, pursuit = sent("a", kind=CommandKind.MIGRATE, target="n2")
    assert not pursuit.redirect({"a": route("a", "n2", 2)})


def test_a_stopped_agent_is_not_waited_for():
    command, _, pursuit = sent("a")
    pursuit.take(reply(command, absent("a")))
    assert pursuit.is_over({"a": route("a", "n1", 1, status=RouteStatus.STOPPED)})
    assert outcome(pursuit) == [("a", "n1", False)]
