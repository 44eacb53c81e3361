"""``headwater topics plan``: its commands do what its JSON says, for every topic and role."""

from __future__ import annotations

import json
import shlex
from itertools import pairwise
from typing import Any

from click.testing import CliRunner

from headwater.cli import cli
from headwater.cli.setup.kafka_tools import KafkaTools
from headwater.kafka.topics.acls import ROLES
from headwater.kafka.topics.setup import ALL, FLEET, TopicProblem

ENVIRONMENT = {"HEADWATER_BOOTSTRAP_SERVERS": "kafka:9092", "HEADWATER_PREFIX": "shop."}


def plan(*arguments: str) -> str:
    """What the command prints."""
    done = CliRunner().invoke(cli, ["topics", "plan", *arguments], env=ENVIRONMENT)
    assert done.exit_code == 0, done.output
    return done.stdout


def options(words: list[str]) -> dict[str, Any]:
    """The values of each option of a command line."""
    found: dict[str, Any] = {}
    for name, value in pairwise(words):
        if name.startswith("--") and not value.startswith("--"):
            found.setdefault(name, []).append(value)
    return found


def test_commands_create_the_topics_and_grant_the_rights() -> None:
    """One for each topic, and one for each right of each role."""
    shown = json.loads(plan("--json"))
    lines = [
        shlex.split(line)
        for line in plan("--commands", "--command-config", "admin.properties").splitlines()
        if not line.startswith("#")
    ]
    assert all(line[1:5:2] == ["--bootstrap-server", "--command-config"] for line in lines)
    topics = [options(line) for line in lines if line[0] == "kafka-topics.sh"]
    assert [t["--topic"] for t in topics] == [[t["name"]] for t in shown["topics"]]
    assert [t["name"] for t in shown["topics"]] == [f"shop.{spec.name}" for spec in ALL + FLEET]
    granted = [options(line) for line in lines if line[0] == "kafka-acls.sh"]
    rights = [(role, right) for role in shown["roles"] for right in role["rights"]]
    assert [role["role"] for role in shown["roles"]] == list(ROLES)
    for words, (role, right) in zip(granted, rights, strict=True):
        assert words["--allow-principal"] == [role["principal"]]
        assert words[f"--{right['resource']}"] == right["names"]
        assert words["--operation"] == right["operations"]
        assert ("--resource-pattern-type" in words) == right["prefixed"]


def test_the_text_has_only_the_chosen_roles() -> None:
    """With the principal that the company gave them."""
    text = plan("backup", "--principal", "User:svc-{role}")
    assert "User:svc-backup" in text
    assert "compactor" not in text
    wrong = CliRunner().invoke(cli, ["topics", "plan", "cook"], env=ENVIRONMENT)
    assert wrong.exit_code == 2
    assert "not one of client, node" in wrong.stderr


def test_a_setting_with_a_comma_is_one_value() -> None:
    """Kafka's tool would take the part after the comma for another setting."""
    wrong = TopicProblem(
        topic="t", setting="cleanup.policy", found="delete", needed="compact,delete"
    )
    command = KafkaTools(bootstrap_servers="kafka:9092").correct(wrong)
    assert "cleanup.policy=[compact,delete]" in shlex.split(command)
