"""compose.yaml, as far as it can be judged without a container engine."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest
import yaml

from headwater.cli import COMMANDS
from headwater.cli.control import node
from headwater.cli.services import compact, heal
from headwater.config.checkpoint_policy import CheckpointPolicy
from headwater.demo.auditor import Auditor
from headwater.node import SHUTDOWN_S
from headwater.node.hosted import load_kinds

ROOT = Path(__file__).resolve().parents[2]
SERVICES: dict[str, dict[str, Any]] = yaml.safe_load((ROOT / "compose/compose.yaml").read_text())[
    "services"
]


@pytest.mark.parametrize("name", SERVICES)
def test_a_service(name: str) -> None:
    """It runs a program that there is, under its own name, with no rights, and is looked after."""
    service = SERVICES[name]
    program, *arguments = service["command"]
    if program == "headwater":
        (command, *_) = (each for each in arguments if not each.startswith("-"))
        assert command in COMMANDS
    else:
        assert (program, arguments[0]) == ("python", "-m")
        assert (ROOT / f"{arguments[1].replace('.', '/')}.py").is_file()
    assert service["hostname"] == name
    assert service["cap_drop"] == ["ALL"]
    assert service["restart"] == ("on-failure" if name == "demo" else "unless-stopped")
    assert name == "demo" or service["healthcheck"]["test"][1] == "healthy"


def test_nodes_host_the_agent_of_the_demo() -> None:
    """There is one such agent, and the demo has no worker or scheduler of its own."""
    for name in ("node-1", "node-2", "node-3"):
        command = SERVICES[name]["command"]
        assert load_kinds([command[command.index("run") + 1]])["Auditor"].cls is Auditor
    for module in ("worker", "direct", "stage", "record"):
        assert not (ROOT / f"src/headwater/demo/{module}.py").exists()


def test_the_brokers() -> None:
    """Each is its own number among the same three, keeps its data, and is known to the others."""
    brokers = [name for name in SERVICES if name.startswith("kafka")]
    for number, name in enumerate(brokers, start=1):
        assert SERVICES[name]["command"][3:] == [str(number), *brokers]
        assert SERVICES[name]["volumes"] == [f"{name}:/data"]
    settings = SERVICES["node-1"]["environment"]
    assert settings["HEADWATER_REPLICATION"] == str(len(brokers))
    addresses = ",".join(f"{name}:9092" for name in brokers)
    assert settings["HEADWATER_BOOTSTRAP_SERVERS"] == f"${{EXTERNAL_KAFKA:-{addresses}}}"


def test_settings_are_passed_on() -> None:
    """Those that all services must agree on, and the options of compactors and strategies."""
    options = [*compact.params, *heal.params]
    variables = {each.envvar for each in options if isinstance(each.envvar, str)}
    variables |= {f"HEADWATER_CHECKPOINTS_{f.name.upper()}" for f in fields(CheckpointPolicy)}
    shared = (
        "CONFIG",
        "HEARTBEAT",
        "LEASE",
        "SNAPSHOTS_KEEP",
        "SNAPSHOTS_LISTED",
        "OPERATIONS_SAMPLED",
        "ERASE_WITHIN",
        "FINISHED_KEEP",
        "ENCRYPTION_KEY",
        "ALERT_TEXTS",
        "KAFKA_SASL_PASSWORD",
    )
    variables |= {f"HEADWATER_{name}" for name in shared}
    environment = SERVICES["compactor-1"]["environment"]
    assert variables <= {name for name, value in environment.items() if value is None}
    assert any("HEADWATER_CONFIG" in volume for volume in SERVICES["compactor-1"]["volumes"])


def test_a_node_has_time_to_drain() -> None:
    grace = next(each.default for each in node.commands["run"].params if each.name == "grace")
    for name in ("node-1", "node-2", "node-3"):
        period = SERVICES[name]["stop_grace_period"]
        assert int(period.removesuffix("s")) > int(grace.removesuffix("s")) + SHUTDOWN_S


def test_the_console_is_published_on_loopback_only() -> None:
    (port,) = SERVICES["console"]["ports"]
    assert port.startswith("127.0.0.1:") and port.endswith(":8470")


def test_nodes_are_reached_where_they_say() -> None:
    """At their own names."""
    for name in ("node-1", "node-2", "node-3"):
        command = " ".join(SERVICES[name]["command"])
        assert f"--node-id {name} " in command
        assert f"--advertise {name}:8080" in command


def test_whatever_the_image_copies_is_there() -> None:
    """And not kept out of the build's context."""
    kept = [
        line.removeprefix("!")
        for line in (ROOT / ".dockerignore").read_text().splitlines()
        if line.startswith("!")
    ]
    for line in (ROOT / "compose/Containerfile").read_text().splitlines():
        if line.startswith("COPY ") and "--from" not in line:
            for source in line.split()[1:-1]:
                assert list(ROOT.glob(source)), source
                assert re.split("/", source)[0] in kept


def test_the_image_can_fetch_kafka(tmp_path: Path) -> None:
    """With the few modules that are copied for it, so that other changes fetch nothing again."""
    containerfile = (ROOT / "compose/Containerfile").read_text()
    for source, target in re.findall(
        r"^COPY (src/\S+) /build/(headwater/\S*)$", containerfile, re.MULTILINE
    ):
        copy = shutil.copytree if (ROOT / source).is_dir() else shutil.copy
        (tmp_path / "headwater").mkdir(exist_ok=True)
        copy(ROOT / source, tmp_path / target)
    code = (
        "import sys; sys.path = ['.', *(p for p in sys.path if not p.endswith('/src'))]\n"
        "import headwater.local.brokers, headwater.local.jars\n"
        "print(headwater.local.jars.__file__)"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.stdout.startswith(str(tmp_path)), done.stdout + done.stderr
