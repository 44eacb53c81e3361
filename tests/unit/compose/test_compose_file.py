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

from compose.broker import broker_properties, host_listener
from headwater import Config
from headwater.cli import COMMANDS
from headwater.cli.agents.control import node
from headwater.cli.run.services import compact, heal
from headwater.cli.run.web import declarations
from headwater.config.checkpoint_policy import PolicySettings
from headwater.config.services import VARIABLES
from headwater.config.sources import TABLES
from headwater.demo.auditor import Auditor
from headwater.local.ports import FAVOURITE
from headwater.local_machine.kafka_clusters import BrokerNode
from headwater.local_machine.paths import retention_dir
from headwater.node import SHUTDOWN_S
from headwater.node.hosted import load_kinds

ROOT = Path(__file__).resolve().parents[3]
FILE = yaml.safe_load((ROOT / "compose/compose.yaml").read_text())
SERVICES: dict[str, dict[str, Any]] = FILE["services"]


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
    assert settings["HEADWATER_REPLICATION"] == f"${{HEADWATER_REPLICATION:-{len(brokers)}}}"
    addresses = ",".join(f"{name}:9092" for name in brokers)
    assert settings["HEADWATER_BOOTSTRAP_SERVERS"] == f"${{EXTERNAL_KAFKA:-{addresses}}}"


@pytest.mark.parametrize(("setting", "syncs"), [("", True), ("false", False)])
def test_the_brokers_sync_unless_that_is_turned_off(setting, syncs, monkeypatch):
    assert SERVICES["kafka-1"]["environment"]["HEADWATER_DISK_SYNC"] is None  # it is passed on
    monkeypatch.setenv("HEADWATER_DISK_SYNC", setting)
    properties = broker_properties(BrokerNode(id=1, port=9092, controller_port=9093))
    assert (properties["log.flush.interval.messages"] == "1") is syncs


def test_settings_are_passed_on() -> None:
    """Those that all services must agree on, and the options of compactors and strategies."""
    options = [*compact.params, *heal.params]
    variables = {each.envvar for each in options if isinstance(each.envvar, str)}
    variables |= {
        f"HEADWATER_CHECKPOINTS_{name.upper()}" for name in PolicySettings.__annotations__
    }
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


def test_every_setting_is_passed_on() -> None:
    """Compose has no wildcards, so a new setting needs a line in compose.yaml."""
    set_by_compose = {"bootstrap_servers", "metrics_listen", "node_id"}
    names = {each.name for each in fields(Config) if each.init} - set_by_compose - set(TABLES)
    environment = SERVICES["node-1"]["environment"]
    passed = {
        name
        for name, value in environment.items()
        if value is None or value.startswith(f"${{{name}:-")
    }
    assert (VARIABLES | {f"HEADWATER_{name.upper()}" for name in names}) - passed == set()


def test_a_node_has_time_to_drain() -> None:
    grace = next(each.default for each in node.commands["run"].params if each.name == "grace")
    for name in ("node-1", "node-2", "node-3"):
        period = SERVICES[name]["stop_grace_period"]
        assert int(period.removesuffix("s")) > int(grace.removesuffix("s")) + SHUTDOWN_S


def test_the_console_is_published_on_loopback_only() -> None:
    (port,) = SERVICES["console"]["ports"]
    assert port == "127.0.0.1:${CONSOLE_PORT:-8470}:${CONSOLE_PORT:-8470}"
    assert SERVICES["console"]["command"][-1] == "0.0.0.0:${CONSOLE_PORT:-8470}"


def test_web_serves_the_demo_on_loopback_and_alone_gets_its_token() -> None:
    web, common = SERVICES["web"], SERVICES["node-1"]["environment"]
    assert [each.kind for each in declarations([web["command"][3]])] == [Auditor]
    assert web["ports"] == ["127.0.0.1:${WEB_PORT:-8471}:8471"]
    assert web["environment"] == common | {"HEADWATER_WEB_TOKEN": None} != common


def test_brokers_advertise_the_loopback_ports_that_the_manual_names() -> None:
    addresses = []
    for number in (1, 2, 3):
        service, variable = SERVICES[f"kafka-{number}"], f"KAFKA_{number}_PORT"
        published = service["environment"][variable]
        default = published.removeprefix(f"${{{variable}:-").removesuffix("}")
        assert int(default) not in range(FAVOURITE, FAVOURITE + 3), "`kafka start` uses it"
        broker = BrokerNode(id=number, port=9092, controller_port=9093, host="inside")
        settings = host_listener(broker, {variable: default})
        target = settings["listeners"].rpartition("HOST://:")[2]
        assert service["ports"] == [f"127.0.0.1:{published}:{target}"]
        addresses.append(f"127.0.0.1:{default}")
        assert settings["advertised.listeners"] == f"PLAINTEXT://inside:9092,HOST://{addresses[-1]}"
    assert f"SERVERS={','.join(addresses)}\n" in (ROOT / "docs/deployment.md").read_text()


def test_a_broker_without_a_published_port_has_no_listener_for_the_host() -> None:
    """As with a user's copy of an earlier compose.yaml."""
    assert host_listener(BrokerNode(id=1, port=9092, controller_port=9093), {}) == {}


def test_retention_has_the_common_volumes_and_one_for_its_cache(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    containerfile = (ROOT / "compose/Containerfile").read_text()
    monkeypatch.setenv("XDG_DATA_HOME", re.search(r"XDG_DATA_HOME=(\S+)", containerfile)[1])
    *common, cache = SERVICES["retention"]["volumes"]
    assert common == SERVICES["backup"]["volumes"]
    assert retention_dir().is_relative_to(cache.removeprefix("retention:"))


def test_volumes_keep_their_names() -> None:
    """Under another name, an existing installation would start empty."""
    assert FILE["name"] == "headwater"
    assert FILE["volumes"] == dict.fromkeys(
        ["backup", "kafka-1", "kafka-2", "kafka-3", "retention"]
    )


def test_services_wait_for_healthy_brokers() -> None:
    brokers = {name: {"condition": "service_healthy"} for name in SERVICES if "kafka" in name}
    for name, service in SERVICES.items():
        assert service["depends_on"] == ({} if name in brokers else brokers), name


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
