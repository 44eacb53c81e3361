"""``headwater kafka`` with a real Kafka, which keeps running after the command."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from headwater.cli.run.local import kafka as command
from headwater.local import LocalKafka, data_dir, prepare
from headwater.local_machine.kafka_clusters import running_bootstrap_servers
from tests.support.local_kafka import create, read, runs, write

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(180)]

SOURCE = str(Path(__file__).parents[2] / "src")


@pytest.fixture(autouse=True)
def local(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use the local Kafka, whatever the environment configures."""
    monkeypatch.delenv("HEADWATER_BOOTSTRAP_SERVERS", raising=False)


@pytest.fixture(scope="module", autouse=True)
def warm() -> None:
    """Download Kafka before the first test."""
    prepare()


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the command in its own process."""
    return subprocess.run(
        [sys.executable, "-c", "from headwater.cli.run.local import kafka; kafka()", *arguments],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
        env={**os.environ, "PYTHONPATH": SOURCE},
    )


@pytest.mark.long
def test_kafka_keeps_running_and_keeps_its_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Later commands find the Kafka and the data of earlier ones."""
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    try:
        started = run("start")
        assert started.returncode == 0, started.stderr
        address = started.stdout.strip()
        (shown,) = json.loads(run("status", "--json").stdout)
        assert shown["bootstrap_servers"] == address == running_bootstrap_servers()
        assert shown["running"]
        assert shown["data_dir"] == str(tmp_path / "headwater" / "kafka-1")
        assert all(runs(node["pid"]) for node in shown["nodes"])
        again = run("start")
        assert (again.returncode, again.stdout.strip()) == (0, address)
        assert "already" in again.stderr
        kafka = LocalKafka.find(data_dir(1))
        assert kafka is not None
        create(kafka, "t", 1)
        write(kafka, "t", [b"kept"])
        assert "Stopped" in run("stop").stderr
        assert not any(runs(node["pid"]) for node in shown["nodes"])
        assert running_bootstrap_servers() is None
        assert run("start").stdout.strip() == address
        kafka = LocalKafka.find(data_dir(1))
        assert kafka is not None
        assert read(kafka, "t", 1) == [b"kept"]
    finally:
        run("stop")


def test_status_and_stop_without_a_kafka_are_no_errors(tmp_path: Path) -> None:
    """They say that none is running."""
    runner = CliRunner()
    place = ["--data-dir", str(tmp_path / "none")]
    shown = runner.invoke(command, ["status", "--json", *place])
    assert (shown.exit_code, json.loads(shown.stdout)) == (0, [])
    assert "No local Kafka is running" in runner.invoke(command, ["status", *place]).stderr
    assert "No local Kafka is running" in runner.invoke(command, ["stop", *place]).stderr


@pytest.mark.long
def test_status_shows_which_broker_is_missing(tmp_path: Path) -> None:
    """The cluster is partly running."""
    with LocalKafka(3, data_dir=tmp_path / "k") as kafka:
        kafka.kill(2)
        shown = CliRunner().invoke(command, ["status", "--data-dir", str(tmp_path / "k")])
        assert "partly running" in shown.stdout
        assert re.search(r"broker 2 .* not running", shown.stdout)


def test_two_brokers_are_a_usage_error() -> None:
    """A local Kafka has one broker or three."""
    assert CliRunner().invoke(command, ["start", "--brokers", "2"]).exit_code == 2


@pytest.mark.long
def test_an_older_release_is_found_and_upgraded_but_not_downgraded(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    directory = data_dir(1, "3.9")
    try:
        started = run("start", "--version", "3.9")
        assert started.stdout.strip() == running_bootstrap_servers(), started.stderr
        kafka = LocalKafka.find(directory)
        assert kafka.status.kafka == "3.9.2"
        create(kafka, "t", 1)
        write(kafka, "t", [b"kept"])
    finally:
        run("stop")
    with LocalKafka(data_dir=directory, version="4.3") as kafka:
        assert read(kafka, "t", 1) == [b"kept"]
    assert "newer than this one" in run("start", "--version", "3.9").stderr
