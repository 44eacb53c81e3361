"""All services and a node as processes, with a real Prometheus and a receiver of alerts."""

import json
import math
import re
import shutil
import signal
import socket
import subprocess
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest
import yaml
from click.testing import CliRunner

import headwater
from headwater.cli import cli
from headwater.fleet.components import SERVICES
from headwater.fleet.failures.alerts import RULES
from headwater.fleet.records import ProcessRole
from headwater.kafka import clients
from headwater.local import LocalKafka
from headwater.process.program import heartbeats_of
from headwater.wire import MARKER
from tests.support.healing import fleet_topics, healing
from tests.support.processes import ROOT, environment, eventually, programs
from tests.support.receiver import get, receiving

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(900)]
needs_prometheus = pytest.mark.skipif(
    not (shutil.which("prometheus") and shutil.which("promtool")),
    reason="needs prometheus and promtool on PATH: apt-get install prometheus",
)

PROMETHEUS = ROOT / "compose/prometheus"
ALERTING = yaml.safe_load((PROMETHEUS / "rules.yml").read_text())["groups"][0]["rules"]


def until(find, what="it happens", step_s=0.3):
    """The first result that is true."""
    found = []
    eventually(lambda: found.append(find()) or found[-1], 180, what, step_s)
    return found[-1]


def run(config, *words):
    return CliRunner().invoke(cli, words, env=environment(config))


def must(config, *words):
    until(lambda: run(config, *words).exit_code == 0, " ".join(words), 1)


def read(config, *words):
    return json.loads(run(config, *words, "--json").stdout or "null")


def doctors_alerts(config):
    return {each["details"].get("alert") for each in read(config, "doctor")["findings"]}


def start(started, name, *words, **env):
    return started.start(name, "headwater", ["-v", *map(str, words)], **env)


def address_of(program):
    return until(lambda: re.search(r"http://(\S+)/metrics", program.log.read_text()))[1]


def await_ready(program):
    address = address_of(program)
    until(lambda: get(address, "/readyz")[0] == 200, f"{program.name} is ready")
    return address


def await_alerts(receiver, names, *statuses):
    for name in names:
        until(lambda name=name: statuses[-1] in receiver.statuses(name), f"{name}: {statuses}")
        assert receiver.statuses(name) == list(statuses), name


@pytest.fixture(scope="class")
def fleet(headwater_kafka, tmp_path_factory):
    config = fleet_topics(headwater_kafka, partitions=1, heartbeat="1s", lease="20s")
    home = tmp_path_factory.mktemp("monitoring")
    with receiving() as receiver, programs(config, home) as started:
        options = {
            "strategies": ["--webhook", f"{receiver.url}/SECRET"],
            "backup": ["--to", home / "copy", "--interval", "1s"],
            "retention": ["--interval", "5s"],
            "insights": ["--strategy", "real-time"],
            "detector": ["--audit-after", "1h"],
            "node": ["tests.support.ailing", "--no-supervise", "--data-dir", home / "node"],
        }
        commands = {role.lower(): each for role, each in SERVICES.items()} | {"node": "node run"}
        variables = {"CURED": f"{home}/cured", "HEADWATER_FINISHED_KEEP": "1d"}
        running = {
            name: start(started, name, *each.split(), *options.get(name, ()), **variables)
            for name, each in commands.items()
        }
        addresses = {name: await_ready(each) for name, each in running.items()}
        must(config, "start", "agent-works", "--kind", "Works")
        yield SimpleNamespace(
            config=config, home=home, receiver=receiver, started=started, addresses=addresses
        )


def start_prometheus(fleet):
    """With the configuration of compose, and the targets of this fleet."""
    settings = yaml.safe_load((PROMETHEUS / "prometheus.yml").read_text())
    settings["global"]["scrape_interval"] = "2s"
    settings["rule_files"] = [str(PROMETHEUS / each) for each in settings["rule_files"]]
    for group in settings["scrape_configs"][0]["static_configs"]:
        group["targets"] = [fleet.addresses[group["labels"]["service"]]]
    (fleet.home / "prometheus.yml").write_text(yaml.safe_dump(settings))
    command = [
        shutil.which("prometheus"),
        f"--config.file={fleet.home}/prometheus.yml",
        f"--storage.tsdb.path={fleet.home}/tsdb",
        "--web.listen-address=127.0.0.1:0",
    ]
    child = fleet.started.spawn("prometheus", command, {})
    until(lambda: "Server is ready" in child.log.read_text())
    return child, until(lambda: re.search(r"address=(127.0.0.1:\d\d+)", child.log.read_text()))[1]


@pytest.mark.faust
class TestAFleet:
    @needs_prometheus
    def test_prometheus_scrapes_all_and_each_query_has_data(self, fleet):
        child, address = start_prometheus(fleet)

        def values(query):
            asked = urlencode({"query": query.replace("$__rate_interval", "1m")})
            found = json.loads(get(address, f"/api/v1/query?{asked}")[1])["data"]["result"]
            return [each["value"][1] for each in found if each["value"][1] != "NaN"]

        until(lambda: values("up") == ["1"] * len(fleet.addresses), "all are scraped")
        panels = json.loads((ROOT / "compose/grafana/headwater.json").read_text())["panels"]
        queries = [target["expr"] for panel in panels for target in panel["targets"]]
        for rule in ALERTING:  # their own tests only see series that are made up
            queries += re.findall(r"(?:headwater|process)_\w+(?:\{.*?\})?", rule["expr"])
        for query in queries:
            until(lambda query=query: values(query), query)
        until(lambda: values('headwater_states{kind="Works",node="node"}') == ["1"])
        until(lambda: values('sum(headwater_agents{stage="routed"})') == ["1"])
        demand = re.search(r"```promql(.*?)```", (ROOT / "docs/sizing.md").read_text(), re.DOTALL)[
            1
        ]
        until(lambda: values(demand.replace("Refund", "Works")) == ["1"])
        until(lambda: values(demand) == ["0"])
        child.send_signal(signal.SIGKILL)
        for each in fleet.addresses.values():
            text = get(each, "/metrics")[1]
            assert "agent-works" not in text
            subprocess.run(["promtool", "check", "metrics"], input=text, text=True, check=True)

    def test_the_command_shows_kinds_nodes_and_the_fleet(self, fleet):
        def working():
            rows = read(fleet.config, "metrics") or ()
            busy = [r for r in rows if r["states"] and r["transitions"] and r["p95_ms"]]
            return {r["component"] for r in busy} == {"fleet", "kind:Works", "node:node"}

        until(working, step_s=1)
        until(lambda: "1 state stored" in run(fleet.config, "metrics").stdout, step_s=1)
        targets = read(fleet.config, "metrics", "--targets")
        assert {each["labels"]["service"] for each in targets} == fleet.addresses.keys()
        for each in targets:
            assert get(each["targets"][0], "/healthz") == (200, "ok\n")

    @pytest.mark.long
    def test_alerts_fire_once_are_in_doctor_and_resolve(self, fleet):
        config, home, receiver = fleet.config, fleet.home, fleet.receiver
        names = {"AgentFailing", "AgentPaused", "EffectUnknown", "BackupFailing"}
        for kind in ("Raises", "GivesUp", "Doubts"):
            must(config, "start", kind.lower(), "--kind", kind)
        (home / "copy").rename(home / "unmounted")
        await_alerts(receiver, names, "OPEN")
        until(lambda: names <= doctors_alerts(config))
        assert get(fleet.addresses["backup"], "/readyz")[0] == 503
        (paused,) = [e for e in read(config, "failures") if e["failure_id"].endswith("Paused")]
        must(config, "acknowledge", paused["failure_id"][:8], "--yes")
        await_alerts(receiver, ["AgentPaused"], "OPEN", "ACKNOWLEDGED")

        (home / "cured").touch()
        shutil.rmtree(home / "copy", ignore_errors=True)  # of a copy that was in progress
        (home / "unmounted").rename(home / "copy")
        must(config, "resume", "givesup")
        must(config, "start", "doubts")
        await_alerts(receiver, names - {"AgentPaused"}, "OPEN", "RESOLVED")
        await_alerts(receiver, ["AgentPaused"], "OPEN", "ACKNOWLEDGED", "RESOLVED")
        until(lambda: not names & doctors_alerts(config))
        written = run(config, "audit", "--json").stdout + (home / "strategies.log").read_text()
        assert "alert.fired" in written and "SECRET" not in written


@needs_prometheus
def test_each_rule_fires_and_resolves_and_has_a_runbook():
    subprocess.run(["promtool", "test", "rules", PROMETHEUS / "rules.test.yml"], check=True)
    tests = yaml.safe_load((PROMETHEUS / "rules.test.yml").read_text())["tests"]
    fired = {t["alertname"] for each in tests for t in each["alert_rule_test"] if "exp_alerts" in t}
    assert fired == {rule["alert"] for rule in ALERTING} >= {f"Headwater{name}" for name in RULES}
    page = (ROOT / "docs/monitoring.md").read_text()
    assert fired <= {f"Headwater{name}" for name in re.findall(r"### (\w+)", page)}


@needs_prometheus
@pytest.mark.kafka
def test_the_autoscalers_query_tells_unknown_demand_from_none(headwater_kafka, tmp_path):
    config = fleet_topics(headwater_kafka, partitions=1, lease="30s", max_overdue="1s")
    (query,) = re.findall(r"```promql\n(.*?)```", (ROOT / "docs/sizing.md").read_text(), re.DOTALL)

    def returns(*values):
        series = [
            {"series": f'headwater_{each.name}{{kind="{labels.get("kind", "")}"}}', "values": value}
            for each in service.metrics()
            for _, labels, value in each.samples
            if each.name in query
        ]
        case = {"expr": query, "exp_samples": [{"labels": "{}", "value": n} for n in values]}
        test = {"interval": "1m", "input_series": series, "promql_expr_test": [case]}
        (path := tmp_path / "query.yml").write_text(yaml.safe_dump({"tests": [test]}))
        return not subprocess.run(["promtool", "test", "rules", path], check=False).returncode

    with healing(config) as service, headwater.connect(config) as hw:
        with heartbeats_of(config.with_(node_id="s"), ProcessRole.STRATEGIES):
            until(lambda: returns(0))
            hw.start("refund", kind="Refund")
            until(lambda: returns(1))
            assert not service._overdue.metrics(math.inf)  # as when its loop is blocked
        until(returns)  # without Kafka, its own heartbeats are missing too


def test_every_container_is_a_target():
    services = yaml.safe_load((ROOT / "compose/compose.yaml").read_text())["services"]
    port = services["node-1"]["environment"]["HEADWATER_METRICS_LISTEN"].partition(":")[2]
    del services["console"]  # its metrics are on its own port, and may need its token
    (job,) = yaml.safe_load((PROMETHEUS / "prometheus.yml").read_text())["scrape_configs"]
    (optional,) = job["dns_sd_configs"]
    targets = {each for group in job["static_configs"] for each in group["targets"]}
    assert targets | {f"{name}:{optional['port']}" for name in optional["names"]} == {
        f"{name}:{port}" for name, each in services.items() if each["command"][0] == "headwater"
    }


@pytest.mark.long
def test_strategies_that_never_reach_kafka_say_so(tmp_path):
    with socket.socket() as closed, receiving() as slack:
        closed.bind(("127.0.0.1", 0))
        servers = f"127.0.0.1:{closed.getsockname()[1]}"
        with programs(headwater.Config(bootstrap_servers=servers, profile="fast"), tmp_path) as up:
            address = address_of(start(up, "heal", "heal", "--slack-webhook", slack.url))
            (message,) = until(lambda: slack.accepted)
            assert message["text"].startswith("[FIRING, critical] BrokersUnreachable")
            assert [get(address, path)[0] for path in ("/healthz", "/readyz")] == [200, 503]


@pytest.mark.long
def test_an_outage_of_the_brokers_fires_once_and_resolves(tmp_path):
    with LocalKafka() as kafka, receiving() as receiver:
        config = fleet_topics(kafka, partitions=1, profile="default")
        with programs(config, tmp_path) as started:
            heal = start(started, "heal", "heal", "--webhook", receiver.url)
            address = await_ready(heal)
            kafka.pause(*kafka.nodes)
            await_alerts(receiver, ["BrokersUnreachable"], "OPEN")
            assert get(address, "/readyz")[0] == 503
            assert "BrokersUnreachable" in doctors_alerts(config)
            kafka.resume(*kafka.nodes)
            await_alerts(receiver, ["BrokersUnreachable"], "OPEN", "RESOLVED")
            await_ready(heal)
            until(lambda: "alert.resolved" in run(config, "audit").stdout, step_s=1)


@pytest.mark.long
def test_alerts_of_the_compactor_and_of_dead_services(headwater_kafka, tmp_path):
    config = fleet_topics(headwater_kafka, partitions=1, profile="default")
    with headwater.connect(config) as hw, hw.agent("a") as agent, agent.change() as state:
        state.step = 1
    with receiving() as receiver, receiving() as other, programs(config, tmp_path) as started:
        env = {"HEADWATER_WEBHOOK": receiver.url, "HEADWATER_MAX_COMPACTOR_LAG": "1s"}
        await_ready(
            start(started, "detect", "detect", "--webhook", other.url, "--audit-after", "1h")
        )

        # The strategies die with an undelivered alert.
        receiver.status = 503
        heal = start(started, "heal", "heal", **env)
        until(lambda: receiver.requests)
        heal.kill()
        await_alerts(other, ["ServiceDown"], "OPEN")
        assert "ServiceDown" in doctors_alerts(config)
        receiver.status = 200
        start(started, "heal-2", "heal", **env | {"HEADWATER_MAX_COMPACTOR_LAG": "1h"})
        await_alerts(other, ["ServiceDown"], "OPEN", "RESOLVED")
        await_alerts(receiver, ["CompactorLag"], "OPEN")
        compactor = start(started, "compactor", "compact")
        await_alerts(receiver, ["CompactorLag"], "OPEN", "RESOLVED")

        producer, offsets = clients.producer(config), []
        unreadable, noted = MARKER + bytes(40), lambda _, each: offsets.append(each.offset())
        producer.produce(config.topic("events"), unreadable, b"b", 0, noted)
        producer.flush(30)
        await_alerts(receiver, ["PartitionParked"], "OPEN")
        must(config, "skip-record", f"0@{offsets[0]}", "--yes", "--reason", "a test")
        await_alerts(receiver, ["PartitionParked"], "OPEN", "RESOLVED")

        for number in range(2):
            compactor.kill()
            compactor = start(started, f"compactor-{number}", "compact")
            address = address_of(compactor)
            until(lambda at=address: "headwater_kafka_reachable 1" in get(at, "/metrics")[1])
        compactor.kill()
        await_alerts(receiver, ["ServiceCrashLooping"], "OPEN")
        until(lambda: {"ServiceCrashLooping", "ServiceDown"} <= doctors_alerts(config), step_s=2)
