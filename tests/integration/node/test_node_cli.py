"""Commands for nodes and their agents, with a real node."""

from __future__ import annotations

import json
from typing import Any

import pytest
from click.testing import CliRunner, Result

from headwater import Config
from headwater.cli import cli
from headwater.cli.errors import Exit
from headwater.fleet.clients import FleetConsumer
from tests.support.effects import KEY
from tests.support.faulty_agents import inject
from tests.support.fleet import PATIENCE_S
from tests.support.nodes import NodeFleet
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka


def headwater_(config: Config, *words: str) -> Result:
    """Run a command in this process."""
    options = ["--bootstrap-servers", config.bootstrap_servers, "--prefix", config.prefix]
    return CliRunner().invoke(cli, [*options, "--profile", config.profile, *words])


def results(config: Config, *words: str) -> dict[str, dict[str, Any]]:
    """Run a command, and return its JSON by agent."""
    result = headwater_(config, *words, "--json")
    assert result.exit_code == Exit.OK, result.output
    return {each["agent_id"]: each for each in json.loads(result.stdout)}


def test_agents_are_started_paused_resumed_and_stopped(fleet: NodeFleet, config: Config) -> None:
    """The routes follow."""
    started = results(config, "start", "c-1", "c-2", "--kind", "AsyncAgent")
    assert {each["node_id"] for each in started.values()} == {"n1"}
    fleet.await_steps("n1", "c-1", 3)
    assert results(config, "pause", "c-1")["c-1"]["ok"]
    fleet.await_route("c-1", "n1", "PAUSED")
    assert results(config, "resume", "c-1")["c-1"]["ok"]
    assert results(config, "migrate", "c-2", "--to", "n1")["c-2"]["ok"]
    assert results(config, "stop", "c-1", "c-2", "--reason", "enough").keys() == {"c-1", "c-2"}
    fleet.await_route("c-2", "", "STOPPED")
    # A busy machine may have cost the node its lease meanwhile, and with it another epoch.
    assert results(config, "start", "c-1")["c-1"]["epoch"] > started["c-1"]["epoch"]
    results(config, "stop", "c-1")


def test_commands_about_one_agent_follow_neither_routes_nor_heartbeats(
    fleet: NodeFleet, config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A feed reads all partitions of its topic."""
    results(config, "start", "single", "--kind", "AsyncAgent")
    fleet.await_route("single", "n1", "RUNNING")
    followed, follow = set(), FleetConsumer.__init__

    def noting(feed: FleetConsumer, own: Config, topic: str, *more: Any, **options: Any) -> None:
        followed.add(topic)
        follow(feed, own, topic, *more, **options)

    monkeypatch.setattr(FleetConsumer, "__init__", noting)
    for command in ("locate", "pause", "resume", "stop"):
        assert headwater_(config, command, "single").exit_code == Exit.OK
    assert followed == {"replies"}


@pytest.mark.long
def test_an_agent_with_an_undecided_effect_is_stopped_until_a_person_decides_it(
    fleet: NodeFleet, config: Config
) -> None:
    """The failure that reports it ends with the decision, and the agent continues."""
    program = fleet.running_node("sends", "tests.support.effects")
    fleet.start("sends", "e-1:Sends")
    fleet.await_route("e-1", "sends", "STOPPED")

    def reported() -> list[dict[str, Any]]:
        listed = headwater_(config, "failures", "--component", "effects:e-1", "--json")
        return list(json.loads(listed.stdout))

    eventually(lambda: len(reported()) == 1, PATIENCE_S, "it is reported")
    assert reported()[0]["context"] == {"effects": [KEY]}
    decided = headwater_(config, "effects", "confirm", "e-1", KEY, "--result", '"receipt"')
    assert decided.exit_code == Exit.OK, decided.output
    assert reported() == []
    fleet.start("sends", "e-1:Sends")
    fleet.await_route("e-1", "sends", "DONE")
    program.end()


def test_nodes_and_locate_show_where_agents_run(fleet: NodeFleet, config: Config) -> None:
    """As tables and as JSON."""
    results(config, "start", "l-1", "--kind", "AsyncAgent")
    fleet.await_steps("n1", "l-1", 1)
    (shown,) = json.loads(headwater_(config, "nodes", "n1", "--json").stdout)
    assert (shown["mode"], "l-1" in shown["routes"]) == ("RUNNING", True)
    assert {"l-1"} <= {each["agent_id"] for each in shown["heartbeat"]["agents"]}
    assert shown["silent_ms"] <= shown["heartbeat"]["lease_ms"]
    assert shown["heartbeat"]["resources"]["memory_bytes"] > 0
    table = headwater_(config, "nodes").stdout
    assert "n1" in table and "RUNNING" in table and "start one: headwater retain" in table
    assert "l-1" in headwater_(config, "nodes", "--agents").stdout
    missing = headwater_(config, "nodes", "n1", "nobody")
    assert missing.exit_code == Exit.NOT_FOUND and "no such node: nobody" in missing.stderr
    found = json.loads(headwater_(config, "locate", "l-1", "--json").stdout)
    assert (found["node_id"], found["kind"], found["status"]) == ("n1", "AsyncAgent", "RUNNING")
    assert found["address"] == shown["heartbeat"]["address"]
    assert "n1" in headwater_(config, "locate", "l-1").stdout
    assert headwater_(config, "locate", "nobody").exit_code == Exit.NOT_FOUND
    results(config, "stop", "l-1")


@pytest.mark.long
def test_an_agent_that_keeps_making_invalid_states_is_paused_with_the_reason(
    fleet: NodeFleet, config: Config
) -> None:
    """Nodes, routes and audit say why; once it is corrected, it can be resumed."""
    results(config, "start", "i-1", "--kind", "AsyncAgent")
    fleet.await_steps("n1", "i-1", 1)
    inject(fleet.programs.directory, "i-1", "invalid", always=True)
    fleet.await_route("i-1", "n1", "PAUSED")
    why = "step is beyond max_steps"
    assert why in headwater_(config, "locate", "i-1").stdout

    def reported() -> bool:
        lines = headwater_(config, "nodes", "--agents").stdout.splitlines()
        return any({"i-1", "PAUSED"} <= {*line.split()} and why in line for line in lines)

    eventually(reported, PATIENCE_S, "the node reports the pause")
    eventually(
        lambda: bool(fleet.audited("agent.paused", "agent:i-1")), PATIENCE_S, "it is in the audit"
    )
    inject(fleet.programs.directory, "i-1", "finish")
    assert results(config, "resume", "i-1")["i-1"]["ok"]
    fleet.await_route("i-1", "n1", "DONE")


@pytest.mark.long
def test_agents_of_a_dead_node_are_shown_as_down(fleet: NodeFleet, config: Config) -> None:
    """A command to it gets no answer, but a stop needs none."""
    dead = fleet.running_node("n2")
    results(config, "start", "d-1", "--kind", "AsyncAgent", "--node", "n2")
    dead.kill()

    def silent() -> bool:
        return bool(
            json.loads(headwater_(config, "locate", "d-1", "--json").stdout)["node_mode"]
            == "silent"
        )

    eventually(silent, PATIENCE_S, "n2 is silent")
    located = headwater_(config, "locate", "d-1").stdout
    assert "DOWN: node n2 sent its last heartbeat" in located
    assert "DOWN" in headwater_(config, "nodes", "n2", "--agents").stdout
    assert "n2 (gone)" in headwater_(config, "agents").stdout
    stopped = headwater_(config, "stop", "d-1", "--timeout", "1s")
    assert stopped.exit_code == Exit.TIMEOUT
    assert "the node did not answer in time" in stopped.stdout
    assert results(config, "stop", "d-1")["d-1"]["ok"]


@pytest.mark.long
def test_failed_commands_have_different_exit_codes(fleet: NodeFleet, config: Config) -> None:
    """For an unknown agent, an unknown class, an agent that is not running, a node that does not
    answer, and a wrong argument.
    """
    assert headwater_(config, "stop", "nobody").exit_code == Exit.NOT_FOUND
    assert headwater_(config, "start", "nobody").exit_code == Exit.NOT_FOUND
    assert headwater_(config, "start", "x", "--kind", "Nope").exit_code == Exit.FAILED
    results(config, "start", "g-1", "--kind", "AsyncAgent")
    results(config, "stop", "g-1")
    results(config, "stop", "g-1")
    gone = headwater_(config, "pause", "g-1")
    assert gone.exit_code == Exit.FAILED
    assert "no node has" in gone.stderr
    silent = headwater_(config, "node", "command", "nobody", "pause", "--timeout", "1s")
    assert silent.exit_code == Exit.TIMEOUT
    wrong = headwater_(config, "node", "command", "n1", "pause", "--argument", "x")
    assert wrong.exit_code == Exit.USAGE


@pytest.mark.long
def test_node_command_sends_any_command(fleet: NodeFleet, config: Config) -> None:
    """With JSON arguments, for some agents or for all; a dry run sends nothing."""
    results(config, "start", "k-1", "--kind", "ThreadAgent")
    words = ("node", "command", "n1", "throttle", "k-1", "--argument", "rate=2")
    assert headwater_(config, *words, "--dry-run").stdout == ""
    assert results(config, *words)["k-1"]["ok"]
    verified = results(config, "node", "command", "n1", "verify")
    assert len(verified["k-1"]["detail"]["state_hash"]) == 64
    refused = headwater_(config, "node", "command", "n1", "throttle", "--argument", "rate=fast")
    assert refused.exit_code == Exit.FAILED
    assert "rate must be a number" in refused.stdout


def test_a_node_with_an_unknown_module_does_not_start(config: Config) -> None:
    """The error comes before any agent is claimed."""
    missing = headwater_(config, "node", "run", "no_such_module:X", "--no-supervise")
    assert missing.exit_code == Exit.USAGE
    assert "cannot import" in missing.output


def test_a_drained_node_can_stay_without_agents(fleet: NodeFleet, config: Config) -> None:
    """The last test here: the node accepts no agents afterwards."""
    results(config, "start", "z-1", "--kind", "ThreadAgent")
    drained = headwater_(config, "node", "drain", "n1", "--stay", "--json")
    assert drained.exit_code == Exit.FAILED
    outcome = {each["agent_id"]: each["error"] for each in json.loads(drained.stdout)}
    assert outcome["z-1"].startswith("not moved: no ")  # live node, or none that accepts agents
    again = headwater_(config, "start", "z-1", "--node", "n1")
    assert again.exit_code == Exit.FAILED
    assert "DRAINING" in again.stdout
