"""``headwater SERVICE`` and ``python -m`` start a service with the same arguments."""

import inspect
import subprocess
import sys
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from unittest import mock

import pytest
from click.testing import CliRunner

from consumers.retention.plan import RetentionPolicy
from headwater.cli import cli
from streams.insights.board import Windows

APPS = {
    "compact": "streams.snapshots",
    "insights": "streams.insights",
    "retain": "consumers.retention",
    "detect": "consumers.detectors",
    "heal": "consumers.strategies",
    "backup run": "consumers.backup",
}


@pytest.fixture(autouse=True)
def settings(monkeypatch, tmp_path):
    monkeypatch.setenv("HEADWATER_BOOTSTRAP_SERVERS", "unused")
    monkeypatch.setenv("HEADWATER_NODE_ID", "node")
    monkeypatch.setenv("HEADWATER_BACKUP", str(tmp_path))


def main_of(command):
    return import_module(f"{APPS[command]}.__main__")


def app_of(command):
    return import_module(f"{APPS[command]}.{'supervisor' if command == 'insights' else 'app'}")


def by_module(command, words):
    main = main_of(command)
    with (
        mock.patch.object(app_of(command), "run") as run,
        mock.patch("sys.argv", ["", *words.split()]),
    ):
        assert main.main() == 0
    return run.call_args


def by_command(command, words, code=0):
    with mock.patch.object(app_of(command), "run") as run:
        result = CliRunner().invoke(cli, f"{command} {words}")
    assert result.exit_code == code, result.output
    return run.call_args


def by_both(command, words=""):
    call = by_module(command, words)
    assert call == by_command(command, words)
    return inspect.signature(app_of(command).run).bind(*call.args, **call.kwargs).arguments


@pytest.mark.parametrize("command", APPS)
def test_defaults_are_those_of_the_service(command):
    parameters = inspect.signature(app_of(command).run).parameters
    defaults = {name: each.default for name, each in parameters.items()}
    defaults |= {"grace": RetentionPolicy().grace, "windows": Windows()}
    given = by_both(command)
    for name in given.keys() - {"config", "environ", "to", "chain"}:
        assert given[name] == defaults[name], name


@pytest.mark.parametrize(
    ("command", "words", "name", "value"),
    [
        ("compact", "--strategy budget --rto-ms 2.5", "rto_ms", 2.5),
        ("compact", "--cache-bytes 8MiB", "cache_bytes", 8 << 20),
        ("compact", "--json-stats", "json_stats", True),
        ("retain", "--interval 1m", "interval", timedelta(minutes=1)),
        ("retain", "--grace 0", "grace", timedelta(0)),
        ("detect", "--audit-after 2", "audit_after", timedelta(seconds=2)),
        ("heal", "--notify-command a --notify-command b", "commands", ("a", "b")),
        ("insights", "--window-ms 1000", "windows", Windows(pane_ms=1000)),
        ("insights", "--sliding 5m", "windows", Windows(sliding_ms=300_000, keep_ms=900_000)),
        ("backup run", "--to there", "to", "there"),
    ],
)
def test_flags(command, words, name, value):
    assert by_both(command, words)[name] == value


def test_variables_apply_unless_they_are_empty_or_a_flag_is_given(monkeypatch):
    monkeypatch.setenv("HEADWATER_WEBHOOK", "a b")
    monkeypatch.setenv("HEADWATER_CHAIN_LONGEST", "0")
    monkeypatch.setenv("HEADWATER_CHAIN_SHARE", "")
    assert by_both("heal")["webhooks"] == ("a", "b")
    assert by_both("heal", "--webhook c")["webhooks"] == ("c",)
    assert by_both("compact")["chain"] == {"longest": 0, "share": None, "counted": None}


@pytest.mark.parametrize("flag", ["--history", "--snapshots-keep"])
def test_former_flags_become_settings(flag):
    with pytest.deprecated_call():
        assert by_both("retain", f"{flag} 2h")["config"].snapshots_keep == timedelta(hours=2)


@pytest.mark.parametrize(
    ("command", "words"),
    [("heal", "--attempts x"), ("retain", "--interval soon"), ("insights", "--window 7s")],
)
def test_wrong_values_are_usage_errors(command, words):
    assert by_command(command, words, code=2) is None
    with pytest.raises(SystemExit, match="2"):
        by_module(command, words)


def test_a_module_only_warns_of_a_value_out_of_range(caplog):
    words = "--commit-interval-ms 90000"
    assert by_module("compact", words).kwargs["commit_interval_ms"] == 90_000
    assert "from 1 to 60000" in caplog.text
    assert by_command("compact", words, code=2) is None


def test_modules_need_no_click():
    modules = ", ".join(f"{main_of(c).__name__}, {app_of(c).__name__}" for c in APPS)
    code = f"import sys, {modules}; sys.exit('click' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], cwd=Path(__file__).parents[3], check=False)
    assert done.returncode == 0
