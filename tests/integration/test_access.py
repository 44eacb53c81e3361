"""Kafka as companies run it: brokers check rights, create no topics, and have default settings."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner
from confluent_kafka import TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    NewTopic,
    ResourcePatternType,
    ResourceType,
)

import headwater
from consumers.retention import Retention
from consumers.retention.app import record_pass
from headwater import Config
from headwater.cli import cli
from headwater.concurrency.clock import wall_ms
from headwater.errors import AuthenticationFailed, ConfigError
from headwater.fleet.clients import FleetConsumer
from headwater.kafka import clients
from headwater.kafka.groups.feed_lag import read_feeds
from headwater.kafka.topics.acls import COMPACTOR, DETECTOR, ROLES, missing_rights
from headwater.kafka.topics.setup import connect_topics
from tests.support.company import PARTITIONS, PREFIX, Company, add_rights, company_with, grant
from tests.support.nodes import nodes_on
from tests.support.processes import environment, eventually, programs
from tests.support.sessions import append

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(180)]

NEWCOMER = "newcomer"
DAYS_MS = 3 * 86_400_000


@pytest.fixture(scope="module")
def company() -> Iterator[Company]:
    """A broker on which an administrator has carried out the plan."""
    with company_with([*ROLES, NEWCOMER]) as made:
        made.carry_out_plan("--output", "invoices")
        yield made


@pytest.mark.parametrize("role", ["client", "node"])
def test_a_program_or_a_step_may_report_failures(company: Company, role: str) -> None:
    with headwater.connect(company.config(role)) as hw:
        with hw.agent("reported") as agent:
            append(agent, "one")
        hw.report_failure("reported", "repeats", "it repeats itself")
        assert hw.clear_failure("reported", "repeats")


@pytest.mark.long
@pytest.mark.faust
def test_every_role_works_with_its_own_rights(company: Company, tmp_path: Path) -> None:
    """A node dies and a program ends, their agents continue, and no request was denied."""
    operator, node = company.config("operator"), company.credentials("node")
    services = {
        "retention": ["retain"],
        "backup": ["backup", "run", "--to", str(tmp_path / "backup"), "--interval", "1s"],
        "insights": ["insights", "--window", "1s", "--sliding", "4s"],
    }
    with nodes_on(operator, tmp_path, node_environment=node) as fleet:
        fleet.compactor(**company.credentials("compactor"))
        fleet.detector(**company.credentials("detector"))
        fleet.healer(**company.credentials("strategies"))
        for role, command in services.items():
            fleet.programs.start(role, "headwater", command, **company.credentials(role))
        for name in ("n-1", "n-2"):
            fleet.node(name)
        fleet.await_nodes("n-1", "n-2")
        fleet.start("n-1", "hosted")
        fleet.await_acks(["hosted"])
        fleet.nodes["n-1"].kill()
        fleet.await_route("hosted", "n-2")
        fleet.await_acks(["hosted"])

        with headwater.connect(company.config("client")) as hw, hw.agent("own") as agent:
            append(agent, "one")
        with headwater.connect(company.config("client")) as hw:
            with hw.agent("own") as agent:
                assert len(agent.state.messages) == 1
                append(agent, "two")
            assert hw.locate("hosted").node_id == "n-2"

        for arguments in (
            ["agents"], ["nodes"], ["show", "own"], ["history", "own"], ["verify", "own"],
            ["failures"], ["audit"], ["dead-letters"], ["checkpoint", "create", "own"],
            ["restore", "own", "1", "--yes"], ["pause", "hosted"], ["resume", "hosted"],
        ):  # fmt: skip
            done = company.run(*arguments)
            assert done.exit_code == 0, (arguments, done.output)
        with (
            headwater.connect(company.config("client")) as hw,
            hw.agent("hosted", claim="steal") as agent,
        ):
            agent.checkpoint(label="taken from its node")
            with hw.transaction() as tx:
                tx.change(agent).data["paid"] = True
                tx.change("beside").data["paid"] = True

        metrics = FleetConsumer(operator, "metrics")
        eventually(lambda: bool(metrics.read(0.1)), 60, f"metrics\n{fleet.tails()}")
        metrics.close()
        eventually(lambda: prunes(company), 60, f"events to delete\n{fleet.tails()}", step_s=0.5)
    assert company.denied() == []


def prunes(company: Company) -> bool:
    """Delete what retention would delete in a few days; whether events were among it."""
    config = company.config("retention")
    retention = Retention(config, PARTITIONS)
    try:
        done = retention.run(wall_ms() + DAYS_MS)
    finally:
        retention.close()
    record_pass(config, done, "retention")
    return any(part.low_water > part.events_start for part in done.plan.partitions)


@pytest.mark.long
def test_doctor_names_missing_rights_and_hanging_transactions(company: Company) -> None:
    """With the commands that grant and abort them."""
    config = company.config("compactor")
    for partition in range(connect_topics(config)):  # a killed compactor may have left one open
        name = COMPACTOR.transactional_id(config, partition)
        clients.producer(config, transactional_id=name).init_transactions(20)
    found = json.loads(company.run("doctor", "--json").stdout)["findings"]
    levels = {each["check"]: each["level"] for each in found}
    assert (levels["rights"], levels["topics"], levels["transactions"]) == ("ok", "ok", "ok")
    for role in ROLES:
        checked = company.run("doctor", "--role", role, user=role)
        assert f"the role {role} has all the rights that it needs" in checked.output
        # These two also see that the compactor was killed.
        assert checked.exit_code == 0 or role in ("operator", "reader"), checked.output

    lacking = company.run("doctor", "--role", "compactor", user=NEWCOMER)
    assert lacking.exit_code == 1
    for words in (
        "--allow-principal User:newcomer --operation Read --topic company.layout",
        "--operation Write --transactional-id company.compactor --resource-pattern-type prefixed",
        "--operation Write --transactional-id company.client --resource-pattern-type prefixed",
    ):
        assert words in lacking.stdout
    with pytest.raises(ConfigError, match="headwater topics plan"):
        headwater.connect(company.config(NEWCOMER)).open()
    assert any(f"User:{NEWCOMER} is Denied" in line for line in company.denied())

    hanging = clients.producer(config, transactional_id=COMPACTOR.transactional_id(config, 9))
    hanging.init_transactions(20)
    hanging.begin_transaction()
    began_ms = wall_ms() - 20 * 60_000
    hanging.produce(config.topic("commits"), b"", partition=0, timestamp=began_ms)
    hanging.flush(20)
    shown = company.run("doctor").stdout
    hanging.abort_transaction(20)
    assert "company.commits[0]: a transaction of compactor is open for 20m" in shown
    assert re.search(r"kafka-transactions.sh .* --topic company.commits .*--start-offset \d", shown)


@pytest.mark.long
def test_rights_on_a_group_that_does_not_exist_yet_are_checked(company: Company) -> None:
    """By the group coordinator, which does not create the group."""
    role = replace(DETECTOR, group="not-yet")
    lacking = missing_rights(company.config("client"), role)
    assert ("group", ("company.not-yet",), ("Read",)) in {
        (right.resource, right.names, right.operations) for right in lacking
    }
    administrator = Config(bootstrap_servers=company.kafka.bootstrap_servers, prefix=PREFIX)
    assert missing_rights(administrator, role) == []
    groups = clients.admin(administrator).list_consumer_groups().result(20)
    assert "company.not-yet" not in {group.group_id for group in groups.valid}


@pytest.mark.long
def test_the_feed_and_a_reader_of_states_need_only_their_roles(
    company: Company, tmp_path: Path
) -> None:
    """With a topic outside of the prefix, which the administrator has created."""
    options = ["topics", "plan", "feed", "operator", "--feed", "board", "--json"]
    counts = {"HEADWATER_PARTITIONS": str(PARTITIONS), "HEADWATER_REPLICATION": "1"}
    printed = CliRunner().invoke(
        cli,
        [*options, "--principal", "User:{role}"],
        env=environment(company.config("admin")) | counts,
    )
    plan, denied = json.loads(printed.stdout), company.denied()
    grant(company.admin(), plan | {"topics": plan["topics"][-1:]})
    with headwater.connect(company.config("client")) as hw, hw.agent("fed") as agent:
        append(agent, "one")
    with programs(company.config("operator"), tmp_path) as run:
        run.compactor(**company.credentials("compactor"))
        run.start("feed", "headwater", ["feed", "--to", "board"], **company.credentials("feed"))
        with headwater.connect(company.config("reader")) as hw:
            assert "fed" in [each.agent_id for each in hw.states(group="g", timeout=0)]
        operator = company.config("operator")
        admin = clients.admin(operator)
        eventually(lambda: [e.lag for e in read_feeds(admin, operator)[0]] == [0], 60, "no lag", 1)
    assert company.denied() == denied


def test_transactions_may_send_only_to_the_outputs_of_the_plan(company: Company) -> None:
    """Last in this file, since the broker denies a request."""
    admin, roles = company.admin(), ["node", "client", "caller"]
    for created in admin.create_topics([NewTopic("invoices", 1), NewTopic("other", 1)]).values():
        created.result(20)

    def send(role: str, topic: str) -> None:
        with headwater.connect(company.config(role, lease="30s")) as hw, hw.transaction() as tx:
            tx.change(f"billed-by-{role}").data["sent"] = True
            tx.send(topic, role.encode())

    for role in roles:
        send(role, "invoices")
    with pytest.raises(AuthenticationFailed):
        send("client", "other")
    consumer = clients.consumer(
        Config(bootstrap_servers=company.kafka.bootstrap_servers), {"enable.partition.eof": False}
    )
    with closing(consumer):
        consumer.assign([TopicPartition("invoices", 0, 0)])
        assert [each.value().decode() for each in consumer.consume(3, 60)] == roles


@pytest.mark.long
def test_a_function_waits_for_the_right_to_produce(company, tmp_path, monkeypatch, caplog):
    """The broker denies requests here too."""
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    admin = company.admin()
    admin.create_topics([NewTopic("decisions", 1)])["decisions"].result(20)

    @headwater.function
    async def decide(ctx):
        await ctx.produce("decisions", "yes")

    with headwater.host(decide, config=company.config("node", lease="30s")) as hw:
        hw.start("deciding", kind=decide)
        eventually(lambda: caplog.text.count("its step failed") >= 4, 90, "a fourth attempt")
        assert "`headwater topics plan` prints" in caplog.text
        topic = ResourceType.TOPIC, "decisions", ResourcePatternType.LITERAL
        writing = f"User:{company.team}node", "*", AclOperation.WRITE, AclPermissionType.ALLOW
        add_rights(admin, [AclBinding(*topic, *writing)])
        assert hw.result("deciding", timeout=90) is None
