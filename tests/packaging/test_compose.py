"""The containers of compose.yaml: they do the main job, whichever of them is killed meanwhile."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from confluent_kafka.admin import AdminClient

import headwater
from tests.support.containers import ROOT, Fleet, engine, fleet, isolated, until
from tests.support.manifests import CONTAINERS, POD, command_of, probes_of

pytestmark = [pytest.mark.long, pytest.mark.fault, pytest.mark.alone, pytest.mark.timeout(2400)]

SERVICES = list(yaml.safe_load((ROOT / "compose/compose.yaml").read_text())["services"])
BROKERS = [name for name in SERVICES if name.startswith("kafka")]
OTHERS = [name for name in SERVICES if name not in (*BROKERS, "demo")]
NEW_KEY = ("headwater", "encryption", "new-key")
COUNTER = """
import headwater

with headwater.connect() as hw, hw.agent("counter") as agent:
    with agent.change() as state:
        state.step += 1
    print(agent.state.step)
"""


@pytest.fixture(scope="module")
def containers() -> Iterator[Fleet]:
    """All services, healthy."""
    with fleet() as made:
        up(made)
        yield made


def up(made: Fleet) -> None:
    """`docker compose up --detach`, and wait for the health checks."""
    made.compose.start()
    for name in (*BROKERS, *OTHERS):
        await_well(made, name)


def await_well(made: Fleet, name: str) -> None:
    """Wait until a container's health check succeeds."""
    until(lambda: made.is_well(name), 180, lambda: f"{name} is well\n{made.said(name)[-3000:]}")


def begin(made: Fleet, round_: str) -> str:
    """Start a round of the demo, and wait until agents are at work; its container's name."""
    name = f"demo-{round_}"
    made.start_demo(name, round_)
    until(lambda: "node-" in made.said(name), 180, lambda: f"work begins\n{made.said(name)}")
    return name


def judged(made: Fleet, name: str) -> dict[str, Any]:
    """What the demo says at its end."""
    until(lambda: made.ended(name) is not None, 180, lambda: f"an end\n{made.said(name)[-3000:]}")
    assert made.ended(name) == 0, made.said(name)
    result: dict[str, Any] = json.loads(made.said(name, log=False))
    return result


def test_the_main_job(containers: Fleet) -> None:
    """Agents audit the image, on three nodes; every step is done once, and metrics are there."""
    result = judged(containers, "demo")
    assert result["problems"] == [] and result["steps"] > 100
    until(lambda: "fleet|steps|" in metrics(containers), 60, lambda: "metrics come")


def metrics(made: Fleet) -> str:
    """The keys of the metrics that were published."""
    code = (
        "from headwater import Config; from headwater.fleet.clients import FleetConsumer;"
        "print(*{m.key() for m in FleetConsumer(Config.load(), 'metrics').read_all()})"
    )
    return made.run("node-1", "python", "-c", code)[1]


def test_the_image(containers: Fleet) -> None:
    """Nobody is root in it, and it brings no tools to install more."""
    assert containers.run("node-1", "id", "-u") == (0, "10001\n")
    assert containers.run("node-1", "python", "-m", "pip", "--version")[0] != 0


def test_the_image_has_the_version_of_the_checkout(containers: Fleet) -> None:
    code = "from importlib.metadata import version; print(version('headwater'))"
    assert containers.run("node-1", "python", "-c", code) == (0, f"{headwater.__version__}\n")


def test_ports_are_published_on_loopback_only(containers: Fleet) -> None:
    published = {
        (binding["HostIp"], int(binding["HostPort"]))
        for name in (*BROKERS, *OTHERS)
        for bindings in containers.container(name).ports.values()
        for binding in bindings or ()
    }
    brokers = {("127.0.0.1", port) for port in containers.compose.broker_ports}
    sites = containers.compose.console_port, containers.compose.web_port
    assert published == brokers | {("127.0.0.1", port) for port in sites}
    for host, port in brokers:
        cluster = AdminClient({"bootstrap.servers": f"{host}:{port}"}).list_topics(timeout=60)
        assert {(each.host, each.port) for each in cluster.brokers.values()} == brokers


def test_the_image_has_the_drivers_for_production(containers: Fleet) -> None:
    code = "import aws_msk_iam_sasl_signer, cryptography.hazmat.primitives.ciphers, psycopg, s3fs"
    assert containers.run("node-1", "python", "-c", code) == (0, "")


def status(made: Fleet, name: str, port: int, path: str, token: str = "") -> str:
    """Of a GET from another container; empty without an answer."""
    code = (
        f"from http.client import HTTPConnection; c = HTTPConnection({name!r}, {port}, timeout=30);"
        f"c.request('GET', {path!r}, headers={{'Authorization': 'Bearer {token}'}});"
        "print(c.getresponse().status)"
    )
    failed, said = made.run("kafka-1", "python", "-c", code)
    return "" if failed else said.strip()


def test_the_console_needs_the_token_in_its_log(containers: Fleet) -> None:
    port = containers.compose.console_port
    token = re.findall(rf"http://localhost:{port}/\?token=(\w+)", containers.said("console"))[-1]
    assert status(containers, "console", port, "/") == "401"
    until(lambda: status(containers, "console", port, "/", token) == "200", 180, lambda: "a page")


def test_the_routes_need_the_token_in_their_log(containers: Fleet) -> None:
    token = re.findall(r"next start: (\w+)", containers.said("web"))[-1]
    path = "/Auditor/first.auditor-1"
    assert status(containers, "web", 8471, path) == "401"
    until(lambda: status(containers, "web", 8471, path, token) == "200", 180, lambda: "an agent")


def test_a_node_that_is_stopped_drains(containers: Fleet) -> None:
    name = begin(containers, "drained")
    containers.compose("stop", "node-2")
    try:
        assert containers.ended("node-2") == 0, containers.said("node-2")[-3000:]
        assert judged(containers, name)["problems"] == []
    finally:
        containers.again("node-2")
    await_well(containers, "node-2")


def pod_variables(prefix: str) -> dict[str, str]:
    """For an installation of its own on the fleet's brokers."""
    brokers = ",".join(f"{name}:9092" for name in BROKERS)
    return {
        "HEADWATER_BOOTSTRAP_SERVERS": brokers,
        "HEADWATER_PREFIX": prefix,
        "HEADWATER_PARTITIONS": "1",
    }


def test_the_containers_of_the_manifests_pass_their_probes(containers: Fleet) -> None:
    """With a read-only root, and encrypted. Each then ends cleanly within its grace period."""
    variables = pod_variables("pods.") | {
        "HEADWATER_BACKUP": "/data/backup",
        "HEADWATER_CONSOLE_TOKEN": "the token of a test",
        "HEADWATER_ENCRYPTION_KEY": containers.run("kafka-1", *NEW_KEY)[1].split()[0],
    }
    for component, container in CONTAINERS.items():
        name = f"pod-{component}"
        containers.start_pod(name, command_of(container, name, name), variables)
    for component, container in CONTAINERS.items():
        await_probes(containers, f"pod-{component}", probes_of(container))
    for component in CONTAINERS:
        containers.stop(name := f"pod-{component}", POD["terminationGracePeriodSeconds"])
        assert containers.ended(name) == 0, containers.said(name)[-3000:]


def await_probes(made: Fleet, name: str, probes: list[tuple[int, str]]) -> None:
    until(
        lambda: all(status(made, name, *probe) == "200" for probe in set(probes)),
        180,
        lambda: f"{name} is ready\n{made.said(name)[-3000:]}",
    )


@pytest.fixture
def examples(tmp_path: Path) -> Path:
    """A folder with the files that the manual shows."""
    page = (ROOT / "docs/deployment.md").read_text()
    for text, name in re.findall(r"^```\w+\n(# (\S+)\n.*?)^```", page, re.MULTILINE | re.DOTALL):
        (tmp_path / name).write_text(text)
    return tmp_path


def test_agents_are_added_as_the_manual_says(containers: Fleet, examples: Path) -> None:
    image, _ = engine().images.build(
        path=str(examples),
        buildargs={"BASE": containers.compose.image},
        network_mode="host",
        rm=True,
    )
    command = ["headwater", "node", "run", "shop"]
    containers.start_pod("shop", command, pod_variables("shop."), image.id)
    await_probes(containers, "shop", [(19400, "/readyz")])
    containers.run("shop", "headwater", "start", "s-1", "--kind=sizer", "--task=3000000", "--yes")
    result = containers.run("shop", "headwater", "result", "s-1", "--timeout=3m")
    assert "3.0 MB" in result[1]
    assert containers.run("shop", "id", "-u") == (0, "10001\n")
    containers.kill("shop")


def on_host(made: Fleet, *arguments: str) -> str:
    """The output of Python on this machine, connected to the published brokers."""
    brokers = ",".join(f"127.0.0.1:{port}" for port in made.compose.broker_ports)
    command = [*isolated(HEADWATER_BOOTSTRAP_SERVERS=brokers), sys.executable, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=180, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def offline(made: Fleet, service: str, *command: str) -> str:
    """The output of a command in a new container, with the service's volumes and no brokers."""
    options = ("--rm", "-T", "--no-deps", "--env=HEADWATER_BOOTSTRAP_SERVERS=")
    return made.compose("run", *options, service, *command)


def is_backed_up(agent: dict[str, Any], verified: str) -> bool:
    """Whether the output of `backup verify` has the state that `show` printed."""
    return any(
        all(each[field] == agent[field] for field in ("agent_id", "version", "state_hash"))
        for each in json.loads(verified)["agents"]
    )


def test_an_agent_on_the_host_outlives_a_broker_and_all_containers(containers: Fleet) -> None:
    show = ("-m", "headwater", "show", "counter", "--json")
    verify = ("headwater", "backup", "verify", "--json")
    list_cache = ("ls", "/data/headwater/retention")
    assert judged(containers, "demo")["problems"] == []
    assert on_host(containers, "-c", COUNTER) == "1\n"
    containers.compose("kill", "kafka-1")
    try:
        assert on_host(containers, "-c", COUNTER) == "2\n"
        assert containers.ended("kafka-1") == 137
        before = json.loads(on_host(containers, *show))
        until(
            lambda: is_backed_up(before, offline(containers, "backup", *verify)),
            180,
            lambda: f"the backup has the agent\n{containers.said('backup')[-3000:]}",
        )
        containers.down()
        assert containers.compose.get_containers(include_all=True) == []
        # Before `up`, after which the services would derive both from Kafka again.
        assert is_backed_up(before, offline(containers, "backup", *verify))
        assert ".sqlite" in offline(containers, "retention", *list_cache)
    finally:
        up(containers)
    assert json.loads(on_host(containers, *show))["state_hash"] == before["state_hash"]
    assert judged(containers, "demo")["problems"] == []
    assert on_host(containers, "-c", COUNTER) == "3\n"
    after = json.loads(on_host(containers, *show))
    until(
        lambda: is_backed_up(after, offline(containers, "backup", *verify)),
        180,
        lambda: f"the backup continues\n{containers.said('backup')[-3000:]}",
    )
    await_probes(containers, "retention", [(19400, "/readyz")])
    assert "rebuilding" not in containers.said("retention")


@pytest.mark.parametrize("victim", [*BROKERS, *OTHERS])
def test_one_is_killed(containers: Fleet, victim: str) -> None:
    """The work is finished without it."""
    name = begin(containers, f"without-{victim}")
    containers.kill(victim)
    try:
        assert judged(containers, name)["problems"] == []
        assert containers.ended(victim) is not None, "it was there all the time"
    finally:
        containers.again(victim)
    await_well(containers, victim)


def test_the_demo_is_killed(containers: Fleet) -> None:
    """The agents go on, and another demo judges what came of them."""
    name = begin(containers, "unwatched")
    containers.kill(name)
    containers.start_demo("demo-again", "unwatched")
    assert judged(containers, "demo-again")["problems"] == []
