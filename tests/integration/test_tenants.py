"""The roles reader and caller, and tenants with a key each, on a broker that checks rights."""

import json
import re
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial

import pytest
from confluent_kafka import KafkaException, TopicCollection, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    ResourcePatternType,
    ResourceType,
)

import headwater
from headwater import AgentCancelled, AuthenticationFailed, Config, Done, HostedAgent, Wait
from headwater.concurrency.clock import wall_ms
from headwater.encryption import new_key
from headwater.errors import AgentOwned, KeyUnavailable
from headwater.fleet.clients import FleetProducer
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.alerts import escalation_of
from headwater.fleet.failures.audit import read_audit
from headwater.kafka import clients
from headwater.kafka.errors import mapped
from headwater.kafka.groups.coordinator import describe_group
from headwater.kafka.topics.acls import COMPACTOR, ROLES
from headwater.kafka.topics.setup import ALL, FLEET
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from tests.support.company import add_rights, company_with
from tests.support.console import fetch, serving
from tests.support.processes import eventually, programs
from tests.support.sessions import append

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(600)]

PATIENCE_S = 120
TEAMS = {"acme-": "acme.", "bolt-": "bolt.", "nested-": "acme.clients."}


class Echo(HostedAgent):
    def step(self, agent):
        with agent.change() as state:
            for message in (taken := state.inbox.take()):
                state.inbox.reply(message, message.payload)
        return Done(taken[0].payload) if taken else Wait()


@pytest.fixture(scope="module")
def tenants():
    with company_with(team + role for team in TEAMS for role in ROLES) as company:
        made = [
            replace(company, team=team, prefix=prefix, key=new_key())
            for team, prefix in TEAMS.items()
        ]
        for each in made:
            each.carry_out_plan()
            assert each.run("encryption", "rotate", "--yes").exit_code == 0
            with connect(each, "client") as hw, hw.agent("own") as agent:
                append(agent, f"secret of {each.team}")
                agent.checkpoint(label="first")
        yield made


@pytest.fixture(scope="module")
def bolt(tenants, tmp_path_factory):
    """A tenant with a node and a compactor."""
    tenant = tenants[1]
    config = tenant.config("node", lease="30s")
    node = Node(config, {"Echo": kind_of(Echo)}, NodeSettings(replicas=0))
    with programs(config, tmp_path_factory.mktemp("bolt")) as started:
        started.start("compactor", "headwater", ["compact"], **tenant.credentials("compactor"))
        node.start()
        try:
            yield tenant
        finally:
            node.close()


def connect(tenant, role):
    return headwater.connect(tenant.config(role, lease="30s"))


def denied(tenant, role):
    return [line for line in tenant.denied() if f"User:{tenant.team}{role} " in line]


def running(hw, name):
    hw.start(name, kind=Echo)
    eventually(lambda: hw.status(name) == "waiting", PATIENCE_S, f"{name} waits on its node")


def test_a_caller_starts_sends_and_reads_but_commands_no_node(bolt):
    with connect(bolt, "caller") as hw:
        running(hw, "asked")
        hw.set_labels("asked", {"user": "ada"})
        assert hw.wake("asked") == ["asked"]
        assert hw.call("asked", "one", key="k") == hw.call("asked", "one", key="k") == "one"
        hw.send("new", "two", start=Echo)
        assert [hw.result(name, timeout=PATIENCE_S) for name in ("asked", "new")] == ["one", "two"]
        assert list(hw.agents(labels={"user": "ada"})) == ["asked"]
        assert hw.get("own", level="strong", timeout=PATIENCE_S).version == 1
        with hw.agent("mine") as agent, hw.transaction() as tx:
            tx.change(agent).data["paid"] = True
        hw.delete("mine", erase=True)
        assert bolt.run("doctor", "--role", "caller", user="caller").exit_code == 0
        assert denied(bolt, "caller") == []

        # A result can arrive before its node has released the agent. That needs no command.
        with hw.agent("new"):
            for call in hw.delete, partial(hw.restore, moment=1):
                with pytest.raises(AgentOwned):
                    call("new", timeout="1ms")

        running(hw, "busy")
        for call in hw.stop, partial(hw.delete, erase=True), partial(hw.open, claim="steal"):
            with pytest.raises(AuthenticationFailed, match="commands"):
                call("busy")
        for command in ["pause", "busy"], ["node", "drain", "node", "--yes"]:
            assert bolt.run(*command, user="caller").exit_code == 4
        assert hw.status("busy") == "waiting"
        # What no ACL prevents: a cancellation is a record of the topic that messages go to.
        with pytest.raises(AuthenticationFailed, match="the compactor completes it"):
            hw.cancel("busy")
        with pytest.raises(AgentCancelled):
            hw.result("busy", timeout=PATIENCE_S)


def test_a_reader_sees_every_page_and_runs_the_reading_commands(bolt, tmp_path):
    with connect(bolt, "caller") as hw:
        running(hw, "shown")
        hw.send("done", "a result", start=Echo)
        hw.result("done", timeout=PATIENCE_S)
        checkpoint = hw.checkpoints("own")[0].checkpoint_id
    alert = escalation_of(Condition("BackupStale", "backup", "an old alert"), "", wall_ms())
    with closing(FleetProducer(bolt.config("operator"))) as sender:
        sender.put("escalations", alert.failure_id, alert)
    assert bolt.run("resolve", alert.failure_id, "--yes").exit_code == 0
    assert any(
        re.fullmatch(r"user:\S+ as User:bolt-operator", record.actor)
        for record in read_audit(bolt.config("reader"))
    )
    tabs = ("conversation", "timeline", "state", "diff", "effects", "checkpoints", "inbox")
    with serving(bolt.config("reader")) as url:
        eventually(lambda: fetch(f"{url}/readyz").status == 200, PATIENCE_S, "the console reads")
        paths = ["", "agents", "agents?kind=Echo", "agents/shown", "agents/done", "incidents"]
        paths += "sources", f"incidents/{alert.failure_id}"
        for path in [*paths, *(f"agents/own?at=1&tab={tab}" for tab in tabs)]:
            assert fetch(f"{url}/{path}").status == 200, path
        assert "secret of bolt" in fetch(f"{url}/agents/own").text
    assert denied(bolt, "reader") == []
    for command in (
        "agents", "show own", "inbox shown", "history own", "diff own 1 1", "snapshots own",
        "nodes", "locate shown", "metrics", "failures", "audit", "effects", "dead-letters",
        "checkpoint list own", f"checkpoint show own {checkpoint}", "checkpoint policy own",
        "verify own", "recover own", "schedules list", "result done",
        f"incident {alert.failure_id}", "drill history", "agents --sort rto",
        f"checkpoint export own {checkpoint} {tmp_path}/exported",
    ):  # fmt: skip
        done = bolt.run(*command.split(), user="reader")
        assert done.exit_code == 0, (command, done.output)
    with (
        headwater.connect(bolt.config("reader")) as reader,
        pytest.raises(headwater.AgentNotFound),
    ):
        reader.status("nobody")  # without the right to write a barrier
    found = json.loads(bolt.run("doctor", "--role", "reader", "--json", user="reader").stdout)
    levels = {each["check"]: each["level"] for each in found["findings"]}
    assert (levels["rights"], levels["alerts"]) == ("ok", "ok") and "tenants" not in levels
    # A connection's idle producers ask for their ids.
    assert all("Cluster" in line for line in denied(bolt, "reader"))


def change_without_claim(hw):
    with hw.agent("own", claim=None) as agent:
        append(agent, "more")


WRITES = {
    "start": lambda hw: hw.start("other", kind=Echo),
    "send": lambda hw: hw.send("own", "a message"),
    "claim": lambda hw: hw.open("own"),
    "change": change_without_claim,
    "labels": lambda hw: hw.set_labels("own", {"a": "b"}),
    "checkpoint": lambda hw: hw.checkpoint("own"),
    "delete": lambda hw: hw.delete("own"),
    "shared": lambda hw: hw.shared("counts").write(a=1),
    "barrier": lambda hw: hw.get("own", level="strong", timeout=PATIENCE_S),
}


@pytest.mark.parametrize("write", WRITES)
def test_a_write_of_a_reader_is_refused_by_name(tenants, write):
    with connect(tenants[0], "reader") as hw:
        for _ in range(2):
            with pytest.raises(AuthenticationFailed, match=r"read-only.*topics plan"):
                WRITES[write](hw)
            assert hw.get("own").version == 1


@pytest.mark.parametrize("finder", ["flush", "produce"])
def test_a_fatal_error_loses_no_delivery_report(tenants, finder):
    config, sent, reports = tenants[0].config("reader"), [], []

    def report(error, message):
        reports.append((message.value(), error is not None))

    with closing(clients.LastingProducer(config)) as producer:
        first = producer.client

        def send():
            sent.append((value := b"%d" % len(sent), True))
            producer.produce(f"{config.prefix}{len(sent)}", value, None, 0, report)
            return producer.client is not first

        send()
        if finder == "produce":
            eventually(send, PATIENCE_S, "the replacement of the producer")
        producer.flush(PATIENCE_S)
    assert sorted(reports) == sorted(sent)


@pytest.mark.parametrize(
    "command", ["send own hello", "start other --kind Echo", "delete own --yes"]
)
def test_a_command_that_writes_exits_with_4_for_a_reader(tenants, command):
    done = tenants[0].run(*command.split(), user="reader")
    assert done.exit_code == 4 and "read-only" in done.stderr, done.output


def operations(config, other):
    """What a login may do with any topic of another tenant."""
    names = [other.prefix + spec.name for spec in ALL + FLEET] + [other.prefix + "keys"]
    admin, found = clients.admin(config), set()
    asked = admin.describe_topics(TopicCollection(names), include_authorized_operations=True)
    for each in asked.values():
        with suppress(AuthenticationFailed), mapped("asking"):
            found |= {operation.name for operation in each.result().authorized_operations}
    return found


def attempts(config, other):
    """Which uses of another tenant's resources the brokers allow a login."""
    theirs = config.with_(prefix=other.prefix, encryption_key=None)

    def read():
        with closing(clients.consumer(theirs, clients.SCANS)) as consumer:
            topic = theirs.topic("events")
            consumer.assign([TopicPartition(topic, 0, 0)])
            error = consumer.list_topics(topic, PATIENCE_S).topics[topic].error
            error = error or consumer.poll(PATIENCE_S).error()
        if error is not None and error.name() != "_PARTITION_EOF":
            raise KafkaException(error)

    def write():
        sender = FleetProducer(theirs)
        try:
            sender.put("routes", "own", None)
        finally:
            sender.disconnect()

    def fence():
        name = COMPACTOR.transactional_id(theirs, 9)
        clients.producer(theirs, transactional_id=name).init_transactions(PATIENCE_S)

    def group():
        try:
            describe_group(theirs, COMPACTOR.group_id(theirs), PATIENCE_S)
        except KafkaException as error:
            if error.args[0].name() != "GROUP_ID_NOT_FOUND":
                raise

    allowed = set()
    for attempt in read, write, fence, group:
        try:
            with mapped("trying"):
                attempt()
        except AuthenticationFailed:
            continue
        allowed.add(attempt.__name__)
    return allowed


def test_no_role_of_a_tenant_reaches_another(tenants):
    acme, bolt, nested = tenants
    for one, other in (acme, bolt), (bolt, acme), (nested, acme):
        for role in ROLES:
            assert operations(one.config(role), other) == set(), (one.prefix, role)
        assert attempts(one.config("node"), other) == set()
    assert attempts(acme.config("compactor"), acme) == {"read", "write", "fence", "group"}
    with pytest.raises(AuthenticationFailed, match="topics plan"):
        headwater.connect(acme.config("operator").with_(prefix=bolt.prefix)).open()


def test_rights_on_a_tenants_topics_are_useless_without_its_key(tenants):
    acme, bolt, _ = tenants
    administrator = Config(bootstrap_servers=bolt.kafka.bootstrap_servers, prefix=bolt.prefix)
    for key in None, acme.key:
        with pytest.raises(KeyUnavailable):
            headwater.connect(administrator.with_(encryption_key=key)).open()
    with headwater.connect(administrator.with_(encryption_key=bolt.key)) as hw:
        assert "secret of bolt" in str(hw.get("own").copy().messages)


def test_a_prefix_that_begins_with_another_needs_a_denial(tenants):
    acme, _, nested = tenants
    for role in ROLES:
        assert operations(acme.config(role), nested) == {"DESCRIBE", "DESCRIBE_CONFIGS"}
    assert attempts(acme.config("caller"), nested) == {"group", "fence"}
    assert "tenants: the prefix 'acme.clients.'" in acme.run("doctor").stdout

    kinds = ResourceType.TOPIC, ResourceType.GROUP, ResourceType.TRANSACTIONAL_ID
    denial = "*", AclOperation.ALL, AclPermissionType.DENY
    pattern = nested.prefix, ResourcePatternType.PREFIXED
    users = [f"User:{acme.team}{role}" for role in ("caller", "operator")]
    add_rights(acme.admin(), [AclBinding(k, *pattern, u, *denial) for k in kinds for u in users])
    assert attempts(acme.config("caller"), nested) == set()
    assert "tenants:" not in acme.run("doctor").stdout
