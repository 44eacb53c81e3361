"""The Kafka that `headwater up` uses, and the services that it can run."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import click
import pytest
from click.testing import CliRunner

from headwater import Config
from headwater.cli import cli
from headwater.cli.fleet import metrics
from headwater.cli.run.local import backup_address, existing_kafka
from headwater.cli.setup import doctor
from headwater.fleet.processes import live_by_role
from headwater.fleet.records import ProcessRole
from headwater.local import data_dir
from headwater.local.layout import make_directory, new_id, write_cluster
from headwater.local_machine.kafka_clusters import BrokerNode, Cluster, write_running
from headwater.local_machine.process import Identity, began_at
from headwater.process.services import missing_services

BROKERS = tuple(BrokerNode(id=n, port=29_090 + n, controller_port=29_190 + n) for n in (1, 2, 3))
ADDRESS = ",".join(each.address for each in BROKERS)


@pytest.fixture(autouse=True)
def local_kafka(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A local Kafka of three brokers that seems to run: its processes are this one."""
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.delenv("HEADWATER_BOOTSTRAP_SERVERS", raising=False)
    directory = data_dir(3)
    make_directory(directory)
    write_cluster(directory, Cluster(cluster_id=new_id(), nodes=BROKERS), {})
    this = Identity(pid=os.getpid(), began=began_at(os.getpid()) or "")
    write_running(directory, dict.fromkeys((1, 2, 3), this))


def chosen(*options: str, brokers: int | None = None, temporary: bool = False) -> str | None:
    """The Kafka that `headwater OPTIONS up` would use; None if it would start one."""
    with click.Context(cli) as ctx:
        cli.parse_args(ctx, [*options, "up"])
        return existing_kafka(brokers, temporary)


def test_a_configured_local_kafka_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    """Although it has three brokers, and `up` would start one."""
    monkeypatch.setenv("HEADWATER_BOOTSTRAP_SERVERS", ADDRESS)
    assert chosen() == ADDRESS


def test_an_option_or_a_file_can_configure_the_kafka(tmp_path: Path) -> None:
    """Both take precedence over a running local Kafka."""
    file = tmp_path / "headwater.toml"
    file.write_text('bootstrap_servers = "filed:9092"')
    assert chosen("--config", str(file)) == "filed:9092"
    assert chosen("--config", str(file), "--bootstrap-servers", "opted:9092") == "opted:9092"


def test_a_running_local_kafka_is_used_whatever_its_size() -> None:
    """Other commands use it by default, so the services must too."""
    assert chosen() == ADDRESS
    assert chosen(brokers=3) == ADDRESS
    assert chosen(brokers=1) is None
    assert chosen(temporary=True) is None


@pytest.mark.parametrize("options", [{"brokers": 1}, {"temporary": True}])
def test_options_for_a_local_kafka_conflict_with_a_configured_one(options: dict[str, bool]) -> None:
    """Neither is silently ignored."""
    with pytest.raises(click.UsageError, match="elsewhere:9092 is configured"):
        chosen("--bootstrap-servers", "elsewhere:9092", **options)


@pytest.mark.faust
def test_a_service_that_cannot_run_is_named_with_what_to_do(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A missing package, or a Kafka elsewhere without a place for its backup."""
    config = Config(bootstrap_servers="elsewhere:9092", backup="s3://bucket/agents")
    assert missing_services(config) == {}
    address = backup_address(config.with_(backup=None), 12, None)
    assert address is None
    without = missing_services(config.with_(backup=address))
    assert "HEADWATER_BACKUP" in without.pop("backup") and not without
    monkeypatch.setattr("headwater.process.services.find_spec", lambda name: None)
    assert missing_services(config) == {
        "backup": "run `pip install '.[tiers]'` in a clone of Headwater",
        "insights": "run `pip install '.[streams]'` in a clone of Headwater",
    }


def test_python_315_is_named_as_the_reason_why_insights_is_missing(monkeypatch):
    monkeypatch.setattr("headwater.process.services.find_spec", lambda name: None)
    monkeypatch.setattr("headwater.diagnostics.text.sys", SimpleNamespace(version_info=(3, 15, 1)))
    missing = missing_services(Config(bootstrap_servers="elsewhere:9092"))
    assert "no build for Python 3.15" in missing["insights"]


@pytest.mark.parametrize(
    ("variables", "problem"),
    [
        ({"HEADWATER_SNAPSHOT_STRATEGY": "best"}, "unknown strategy 'best'"),
        ({"HEADWATER_SNAPSHOT_STRATEGY": "budget"}, "--rto-ms"),
        ({"HEADWATER_WEBHOOK": "no-scheme"}, "begins with http"),
        ({"HEADWATER_SLACK_WEBHOOK": "no-scheme"}, "begins with http"),
        ({"HEADWATER_CHAIN_LONGEST": "few"}, "few"),
    ],
)
def test_a_wrong_snapshot_strategy_is_reported_first(
    variables: dict[str, str], problem: str
) -> None:
    """Before anything starts; the compactor would end with that error again and again."""
    done = CliRunner().invoke(cli, ["up"], env=variables)
    assert done.exit_code != 0
    assert problem in done.stderr and "Running" not in done.stderr


@pytest.mark.parametrize(
    ("address", "warns"), [(ADDRESS, False), ("localhost:29092", False), ("127.0.0.1:2909", True)]
)
def test_only_another_kafka_is_warned_of(address, warns):
    variables = {"HEADWATER_BOOTSTRAP_SERVERS": address}
    result = CliRunner().invoke(cli, ["kafka", "status"], env=variables)
    assert (result.exit_code, "not this Kafka" in result.output) == (0, warns)


def test_a_restarted_service_is_listed_once():
    process = SimpleNamespace(node_id="b", role=ProcessRole.BACKUP, is_live=True)
    assert live_by_role([process, process])[ProcessRole.BACKUP] == ["b"]


def test_no_command_advises_a_service_that_cannot_run(monkeypatch, capsys):
    monkeypatch.setattr("headwater.process.services.find_spec", lambda name: None)
    said = str(doctor._processes(Config(bootstrap_servers="elsewhere:9092"), []))
    assert "`headwater detect`" in said and "`headwater insights`" not in said
    assert "before you start insights" in said
    metrics._print([], 0, as_json=False, follow=False)
    assert "streams" in capsys.readouterr().err
