"""compose/kubernetes names only commands, options, variables and paths that Headwater has."""

import re
from dataclasses import fields

import click
import pytest
import yaml

from headwater import Config
from headwater.cli import cli
from headwater.config.services import VARIABLES
from headwater.console.access import TOKEN_VARIABLE
from headwater.kafka import clients
from headwater.local_machine.paths import retention_dir
from headwater.node import SHUTDOWN_S
from headwater.node.hosted import load_kinds
from headwater.process.endpoint import PATHS
from headwater.process.services import SERVICES
from tests.support.manifests import (
    COMPONENT,
    CONTAINERS,
    FOLDER,
    KUSTOMIZATION,
    POD,
    RESOURCES,
    command_of,
    documents,
    probes_of,
)

CONTAINERFILE = (FOLDER.parent / "Containerfile").read_text()
SECRETS = dict(
    re.findall(r"^(?:# )?(\w+)=(.*)", (FOLDER / "secret.env.example").read_text(), re.MULTILINE)
)
SETTINGS = dict(each.split("=", 1) for each in KUSTOMIZATION["configMapGenerator"][0]["literals"])


def options_of(component):
    """As the command line parses them; it raises for a command or option that it lacks."""
    program, *words = command_of(CONTAINERS[component], "pod-0", "POD-IP")
    assert program == "headwater"
    command, context = cli, None
    while isinstance(command, click.Group):
        context = click.Context(command, parent=context)
        _, (name, *words), _ = command.make_parser(context).parse_args(words)
        command = command.get_command(context, name)
    return command.make_context(name, words, parent=context).params


def test_every_service_runs():
    assert set(CONTAINERS) == {*SERVICES, "node", "console"}


@pytest.mark.parametrize("component", CONTAINERS)
def test_a_command_is_valid_and_answers_its_probes(component):
    options = options_of(component)
    metrics = re.search(r"HEADWATER_METRICS_LISTEN=(\S+)", CONTAINERFILE)[1]
    for port, path in probes_of(CONTAINERS[component]):
        assert f"0.0.0.0:{port}" == (options["address"] if component == "console" else metrics)
        assert path in PATHS


def test_a_node_has_the_name_of_its_pod_and_time_to_drain():
    options = options_of("node")
    assert options["node_id"] == "pod-0"
    assert options["advertise"] == options["listen"].replace("0.0.0.0", "POD-IP")
    assert options["grace"].total_seconds() + SHUTDOWN_S < POD["terminationGracePeriodSeconds"]
    assert load_kinds(options["classes"])


def test_pods_run_as_the_user_of_the_image():
    security = POD["securityContext"]
    assert f"\nUSER {security['runAsUser']}:{security['runAsGroup']}\n" in CONTAINERFILE


def test_the_cache_of_retention_is_on_a_claimed_volume(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", re.search(r"XDG_DATA_HOME=(\S+)", CONTAINERFILE)[1])
    specs = {(each["kind"], each["metadata"]["name"]): each.get("spec") for each in RESOURCES}
    (volume,) = specs["Deployment", "headwater-retention"]["template"]["spec"]["volumes"]
    mount = {"name": volume["name"], "mountPath": str(retention_dir())}
    assert mount in CONTAINERS["retention"]["volumeMounts"]
    assert ("PersistentVolumeClaim", volume["persistentVolumeClaim"]["claimName"]) in specs


def test_every_variable_is_known():
    known = {f"HEADWATER_{each.name.upper()}" for each in fields(Config)}
    known |= {TOKEN_VARIABLE, *VARIABLES}
    variables = SETTINGS | dict.fromkeys(SECRETS, "value")
    assert {name for name in variables if not re.match("AWS_|HEADWATER_KAFKA_", name)} <= known
    properties = {name: value for name, value in variables.items() if "_KAFKA_" in name}
    # librdkafka refuses a property that it does not know.
    config = Config.load(properties, bootstrap_servers="127.0.0.1:1")
    clients.consumer(config, {}).close()
    assert Config.load(SETTINGS).replication == 3


def test_no_secret_is_committed():
    assert set(SECRETS.values()) == {""}
    assert "secret.env" in (FOLDER.parents[1] / ".gitignore").read_text().split()


def test_what_has_several_instances_has_a_budget():
    def components(chosen):
        return {each["spec"]["selector"]["matchLabels"][COMPONENT] for each in chosen}

    budgets = components(each for each in RESOURCES if each["kind"] == "PodDisruptionBudget")
    assert budgets == components(e for e in RESOURCES if e.get("spec", {}).get("replicas", 0) > 1)


def test_pods_are_scraped_with_the_labels_of_the_rules():
    (monitor,) = documents("monitoring/podmonitor.yaml")
    (job,) = yaml.safe_load((FOLDER.parent / "prometheus/prometheus.yml").read_text())[
        "scrape_configs"
    ]
    assert KUSTOMIZATION["labels"][0]["pairs"][monitor["spec"]["jobLabel"]] == job["job_name"]
    (excluded,) = monitor["spec"]["selector"]["matchExpressions"]
    services = {each["labels"]["service"] for each in job["static_configs"]}
    assert set(CONTAINERS) - set(excluded["values"]) == services
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    assert endpoint["path"] in PATHS
    assert all(each["ports"][0]["name"] == endpoint["port"] for each in CONTAINERS.values())
