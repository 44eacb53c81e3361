"""The command that shows the audit log."""

from __future__ import annotations

import json
import signal
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

import headwater
from headwater import Client, Config, Fenced
from headwater.cli import cli
from headwater.fleet.clients import FleetProducer
from headwater.fleet.failures.audit import audit
from tests.support.processes import environment, eventually, programs
from tests.support.rivals import encoder, inject
from tests.support.sessions import append

pytestmark = pytest.mark.kafka


def run(config: Config, *arguments: str) -> Result:
    """`headwater audit`, in this process."""
    result = CliRunner().invoke(cli, ["audit", *arguments], env=environment(config))
    assert result.exit_code == 0, result.output
    return result


def shown(config: Config, *arguments: str) -> list[dict[str, Any]]:
    """The records that the command prints as JSON."""
    found: list[dict[str, Any]] = json.loads(run(config, "--json", *arguments).stdout)
    return found


@pytest.fixture(scope="module")
def sender(hw: Client) -> FleetProducer:
    """Writes audit records as services do."""
    return FleetProducer(hw.config)


def put(sender: FleetProducer, action: str, component: str, **fields: Any) -> None:
    sender.settle(audit(sender, "tester", action, component, **fields))


def test_a_fenced_session_and_a_restore_are_in_the_audit(hw: Client) -> None:
    """With the epoch that replaced the session, and with the reason that a person gave."""
    session = hw.open("fenced")
    append(session, "kept")
    head = hw.recover("fenced").head
    inject(hw.config, hw.partitions, "fenced", encoder(head, epoch=head.epoch + 1).claim(0))
    with pytest.raises(Fenced), session.change(level=headwater.STRONG) as state:
        state.messages.append("too late")
    eventually(lambda: bool(shown(hw.config, "--agent", "fenced")), 10, "the audit record")
    (record,) = shown(hw.config, "--agent", "fenced")
    assert (record["action"], record["component"]) == ("session.fenced", "agent:fenced")
    assert f"(epoch {head.epoch + 1})" in record["message"]

    with hw.agent("restored") as agent:
        append(agent, "one")
        append(agent, "two")
    command = ["restore", "restored", "1", "--yes", "--reason", "a bad prompt"]
    assert CliRunner().invoke(cli, command, env=environment(hw.config)).exit_code == 0
    (record,) = shown(hw.config, "--component", "agent:restored")
    assert (record["action"], record["reason"]) == ("agent.restored", "a bad prompt")
    assert "(reason: a bad prompt), by user:" in run(hw.config, "--agent", "restored").stdout


def test_filters_and_times(hw: Client, sender: FleetProducer) -> None:
    """By component, failure, agents in the details, and the time in the log."""
    put(sender, "step.done", "node:a", failure_id="f-12", detail={"failed": {"w-1": "no"}})
    put(sender, "step.done", "node:b", failure_id="f-34", detail={"agents": ["w-2"]})
    assert [r["component"] for r in shown(hw.config, "--failure", "f-1")] == ["node:a"]
    assert [r["component"] for r in shown(hw.config, "--agent", "w-2")] == ["node:b"]
    assert [r["failure_id"] for r in shown(hw.config, "--component", "node:b")] == ["f-34"]
    since = datetime.now(UTC) + timedelta(milliseconds=2)  # the log has whole milliseconds
    eventually(lambda: datetime.now(UTC) > since, 1, "the time from which records are shown")
    put(sender, "late", "node:c")
    assert [r["action"] for r in shown(hw.config, "--since", since.isoformat())] == ["late"]
    assert len(shown(hw.config, "--since", "1h")) == len(shown(hw.config)) >= 3
    wrong = CliRunner().invoke(cli, ["audit", "--since", "soon"], env=environment(hw.config))
    assert wrong.exit_code == 2 and "write 1h" in wrong.stderr


def test_following_prints_new_records_until_it_is_interrupted(
    hw: Client, sender: FleetProducer, tmp_path: Path
) -> None:
    """One JSON object a line, at once; Ctrl-C ends it without a traceback."""
    put(sender, "before", "node:follow")
    with programs(hw.config, tmp_path) as started:
        options = ["audit", "--follow", "--json", "--component", "node:follow"]
        program = started.start("audit", "headwater", options)
        eventually(lambda: '"before"' in program.tail(), 30, "the old record")
        put(sender, "after", "node:follow")
        eventually(lambda: '"after"' in program.tail(), 10, "the new record")
        program.send_signal(signal.SIGINT)
        program.await_status(130)
        lines = program.tail().splitlines()
        assert [json.loads(line)["action"] for line in lines[:2]] == ["before", "after"]
        assert "".join(lines[2:]) == "headwater: interrupted"
