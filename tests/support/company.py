"""A broker that checks rights, creates no topics, and has default settings."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from click.testing import CliRunner, Result
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    NewTopic,
    ResourcePatternType,
    ResourceType,
)

from headwater import Config
from headwater.cli import cli
from headwater.local import LocalKafka
from headwater.local.ports import choose_nodes
from tests.support.processes import environment, eventually

PREFIX = "company."
PARTITIONS = 2
DEFAULTS = {
    "group.initial.rebalance.delay.ms": "3000",
    "group.min.session.timeout.ms": "6000",
    "group.consumer.min.session.timeout.ms": "45000",
    "group.consumer.min.heartbeat.interval.ms": "5000",
    "group.consumer.session.timeout.ms": "45000",
    "group.consumer.heartbeat.interval.ms": "5000",
    "group.consumer.assignment.interval.ms": "1000",
}
"""Kafka's own values of what a local Kafka sets for faster tests."""


@dataclass(frozen=True)
class Company:
    """A broker with users. Its administrator connects without a password, from this machine."""

    kafka: LocalKafka
    address: str
    prefix: str = PREFIX
    team: str = ""
    """What the names of its users begin with."""
    key: str | None = None

    def config(self, user: str, **settings: Any) -> Config:
        """The settings of a process with a user's credentials."""
        return Config(
            bootstrap_servers=self.address,
            prefix=self.prefix,
            profile="fast",
            node_id=user,
            encryption_key=self.key,
            kafka={
                "security.protocol": "sasl_plaintext",
                "sasl.mechanism": "PLAIN",
                "sasl.username": self.team + user,
                "sasl.password": "secret",
            },
            **settings,
        )

    def credentials(self, user: str) -> dict[str, str]:
        """The same credentials as environment variables."""
        return {
            f"HEADWATER_KAFKA_{name.upper().replace('.', '_')}": value
            for name, value in self.config(user).kafka.items()
        }

    def run(self, *arguments: str, user: str = "operator") -> Result:
        """Run a command with a user's credentials."""
        env = {**environment(self.config(user)), **self.credentials(user)}
        return CliRunner().invoke(cli, arguments, env=env)

    def admin(self) -> AdminClient:
        """The administrator's client."""
        return AdminClient({"bootstrap.servers": self.kafka.bootstrap_servers})

    def carry_out_plan(self, *more: str) -> None:
        """Create the topics, and grant each role's rights to the user of its name. ``more``
        are further options of the plan.
        """
        options = ["topics", "plan", "--json", "--principal", f"User:{self.team}{{role}}", *more]
        counts = {"HEADWATER_PARTITIONS": str(PARTITIONS), "HEADWATER_REPLICATION": "1"}
        env = {**environment(self.config("admin")), **counts}
        printed = CliRunner().invoke(cli, options, env=env)
        assert printed.exit_code == 0, printed.output
        grant(self.admin(), json.loads(printed.stdout))

    def denied(self) -> list[str]:
        """The requests that the broker has denied."""
        lines = self.kafka.status.nodes[0].log.read_text().splitlines()
        return [line for line in lines if "is Denied" in line]


def grant(admin: AdminClient, plan: Any) -> None:
    """Do what an administrator is asked to do."""
    topics = [
        NewTopic(t["name"], t["partitions"], t["replication"], config=t["settings"])
        for t in plan["topics"]
    ]
    rights = [
        AclBinding(
            ResourceType[right["resource"].upper().replace("-", "_")],
            name,
            ResourcePatternType.PREFIXED if right["prefixed"] else ResourcePatternType.LITERAL,
            role["principal"],
            "*",
            AclOperation[re.sub(r"(?<=[a-z])(?=[A-Z])", "_", operation).upper()],
            AclPermissionType.ALLOW,
        )
        for role in plan["roles"]
        for right in role["rights"]
        for name in right["names"]
        for operation in right["operations"]
    ]
    for future in admin.create_topics(topics).values():
        future.result(20)
    add_rights(admin, rights)


def add_rights(admin: AdminClient, rights: list[AclBinding]) -> None:
    """Returns once the broker applies them."""
    for future in admin.create_acls(rights).values():
        future.result(20)
    anything: Any = None
    every = AclBindingFilter(
        ResourceType.ANY, anything, ResourcePatternType.ANY, anything, anything, AclOperation.ANY,
        AclPermissionType.ANY,
    )  # fmt: skip
    # The controller has them; the broker learns of them a moment later.
    eventually(lambda: set(admin.describe_acls(every).result()) >= set(rights), 20, "the rights")


@contextmanager
def company_with(names: Iterable[str]) -> Iterator[Company]:
    """A broker with these users, who have no rights yet."""
    port, controller, secured = (node.port for node in choose_nodes(3))
    here = "127.0.0.1"
    users = " ".join(f'user_{name}="secret"' for name in names)
    login = "org.apache.kafka.common.security.plain.PlainLoginModule"
    properties = {
        "controller.quorum.voters": f"1@{here}:{controller}",
        "listeners": (
            f"PLAINTEXT://{here}:{port},CONTROLLER://{here}:{controller},USERS://{here}:{secured}"
        ),
        "advertised.listeners": f"PLAINTEXT://{here}:{port},USERS://{here}:{secured}",
        "listener.security.protocol.map": (
            "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,USERS:SASL_PLAINTEXT"
        ),
        "sasl.enabled.mechanisms": "PLAIN",
        "listener.name.users.plain.sasl.jaas.config": f"{login} required {users};",
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
        **DEFAULTS,
    }
    with LocalKafka(port=port, properties=properties) as kafka:
        yield Company(kafka, f"{here}:{secured}")
