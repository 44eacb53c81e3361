"""``headwater checkpoint policy``: shows the configured policies, and needs no Kafka."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from headwater.cli import cli
from headwater.cli.errors import Exit


@pytest.fixture
def configured(tmp_path: Path) -> list[str]:
    """The command, with a configuration file."""
    file = tmp_path / "headwater.toml"
    file.write_text(
        '[checkpoints]\nmax_kept = 5\n[checkpoints."scratch-*"]\nenabled = false\nkeep = "36h"\n'
    )
    return ["--config", str(file), "checkpoint", "policy"]


def test_policies_are_shown_by_pattern_and_by_agent(configured: list[str]) -> None:
    shown = CliRunner().invoke(cli, configured)
    assert [line.split() for line in shown.stdout.splitlines()] == [
        ["AGENTS", "TRIGGER", "INTERVAL", "STEPS", "KEEP", "MAX", "MANUAL", "COMPRESS", "CODEC"],
        ["scratch-*", "off", "5m", "10", "36h", "5", "keep,max_kept", "1h", "by-size"],
        ["*", "time", "5m", "10", "7d", "5", "max_kept", "1h", "by-size"],
    ]
    (found,) = json.loads(CliRunner().invoke(cli, [*configured, "scratch-7", "--json"]).stdout)
    assert found == {
        "agents": "scratch-7",
        "enabled": False,
        "trigger": "time",
        "interval_s": 300,
        "every_steps": 10,
        "keep_s": 129_600,
        "max_kept": 5,
        "limits_on_requested": ["keep", "max_kept"],
        "compress_after_s": 3600,
        "compression": "by-size",
    }


def test_a_wrong_setting_is_named_with_its_table(configured: list[str]) -> None:
    Path(configured[1]).write_text('[checkpoints."a-*"]\ntrigger = "moon"\n')
    result = CliRunner().invoke(cli, configured)
    assert result.exit_code == Exit.USAGE
    assert '[checkpoints."a-*"] trigger must be one of time, state, step, hybrid' in result.stderr


def test_the_policy_of_an_agent_says_that_its_own_settings_are_left_out(configured):
    assert "--own" in CliRunner().invoke(cli, [*configured, "a"]).stderr
