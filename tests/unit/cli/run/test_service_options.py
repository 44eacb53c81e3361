"""The arguments with which ``headwater SERVICE`` starts a service."""

import inspect
from datetime import timedelta
from importlib import import_module
from unittest import mock

import pytest
from click.testing import CliRunner

from consumers.retention.plan import RetentionPolicy
from headwater.cli import cli
from headwater.cli.run.service_options import BY_SERVICE, options_only
from headwater.config.services import VARIABLES
from headwater.process.services import SERVICES
from streams.insights.windows import Windows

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


def app_of(command):
    return import_module(f"{APPS[command]}.{'supervisor' if command == 'insights' else 'app'}")


def by_command(command, words, code=0):
    with mock.patch.object(app_of(command), "run") as run:
        result = CliRunner().invoke(cli, f"{command} {words}")
    assert result.exit_code == code, result.output
    return run.call_args


def arguments_of(command, words=""):
    call = by_command(command, words)
    return inspect.signature(app_of(command).run).bind(*call.args, **call.kwargs).arguments


@pytest.mark.parametrize("command", APPS)
def test_defaults_are_those_of_the_service(command):
    parameters = inspect.signature(app_of(command).run).parameters
    defaults = {name: each.default for name, each in parameters.items()}
    defaults |= {"grace": RetentionPolicy().grace, "windows": Windows()}
    given = arguments_of(command)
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
        ("insights", "--window 1s", "windows", Windows(pane_ms=1000)),
        ("insights", "--sliding 5m", "windows", Windows(sliding_ms=300_000, keep_ms=900_000)),
        ("backup run", "--to there", "to", "there"),
    ],
)
def test_flags(command, words, name, value):
    assert arguments_of(command, words)[name] == value


def test_variables_apply_unless_they_are_empty_or_a_flag_is_given(monkeypatch):
    monkeypatch.setenv("HEADWATER_WEBHOOK", "a b")
    monkeypatch.setenv("HEADWATER_CHAIN_LONGEST", "0")
    monkeypatch.setenv("HEADWATER_CHAIN_SHARE", "")
    assert arguments_of("heal")["webhooks"] == ("a", "b")
    assert arguments_of("heal", "--webhook c")["webhooks"] == ("c",)
    assert arguments_of("compact")["chain"] == {"longest": 0, "share": None, "counted": None}


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("compact", "--commit-interval-ms 90000"),
        ("compact", "--cache-bytes -1"),
        ("compact", "--cache-bytes much"),
        ("compact", "--strategy chain-length --chain-share nan"),
        ("heal", "--attempts x"),
        ("retain", "--interval soon"),
        ("retain", "--interval 0"),
        ("insights", "--window 7s"),
    ],
)
def test_wrong_values_are_usage_errors(command, words):
    assert by_command(command, words, code=2) is None


@pytest.mark.parametrize(
    ("command", "flags"),
    [
        ("compact", "--checkpoint-trigger --checkpoint-interval --checkpoint-steps"),
        ("retain", "--checkpoints-keep --checkpoints-max --compress-after"),
        ("retain", "--snapshots-keep --history"),
        ("prune", "--checkpoints-keep --checkpoints-max --compress-after"),
        ("insights", "--window-ms --sliding-ms"),
    ],
)
def test_a_former_flag_is_refused(command, flags):
    for flag in flags.split():
        result = CliRunner().invoke(cli, f"{command} {flag} 1000")
        assert (result.exit_code, "No such option" in result.output) == (2, True), flag


@pytest.mark.parametrize("command", ["backup run", "backup once"])
@pytest.mark.parametrize("words", ["--to kafka:tier", "--replica KAFKA://host:9092/tier"])
def test_no_backup_to_the_kafka_tier_begins(command, words):
    result = CliRunner().invoke(cli, f"{command} {words}")
    assert (result.exit_code, "can only be read" in result.output) == (2, True)


def test_the_settings_know_every_variable_of_an_option():
    options = [option for name in BY_SERVICE for option in options_only(name).params]
    assert {option.envvar for option in options if option.envvar} == VARIABLES
    assert BY_SERVICE.keys() == SERVICES.keys()
