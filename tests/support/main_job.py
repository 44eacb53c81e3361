"""What Headwater is for, from end to end: to be run on each kind of cluster and installation."""

import time
from datetime import timedelta

from confluent_kafka import KafkaException

from headwater.backup.pin import read_pins
from headwater.concurrency.clock import wall_ms
from headwater.fleet.records import FailureType
from headwater.kafka.groups.coordinator import describe_group
from tests.support.faulty_agents import DEADLINE_MS, PAUSE_MS
from tests.support.fleet import spread
from tests.support.nodes import nodes_on
from tests.support.processes import eventually

PATIENCE_S = 90
GROUPS = ("compactor", "detectors", "strategies", "backup")


def run_main_job(config, directory, *, instances=1, **env):
    """Agents work on two nodes, beside the services. One node is killed; its agents must continue
    on the other, with every acknowledged change, and be compacted, backed up and verified.

    With two ``instances`` of each service, the second ones join while the agents work, and the
    first ones are killed with the node. ``env`` is added to the environment of every process.
    """
    config = config.with_(profile="default", lease=timedelta(seconds=5))
    steps = {PAUSE_MS: "250", DEADLINE_MS: "60000"}
    env = {"HEADWATER_BACKUP": str(directory / "backup"), **steps, **env}
    with nodes_on(config, directory) as fleet:
        services = _start_services(fleet, 1, env)
        retention = fleet.programs.start("retention", "headwater", ["retain"], **env)
        victim, _ = (fleet.node(name, **env) for name in ("ash", "beech"))
        fleet.await_nodes("ash", "beech")
        agents = spread(4, fleet.partitions)
        fleet.start_everywhere(agents, ["ash", "beech"])
        fleet.await_acks(agents, 3)
        _await_members(fleet, 1)
        victims = [victim]
        if instances == 2:
            victims += services
            services = _start_services(fleet, 2, env)
            _await_members(fleet, 2)
            fleet.await_compacted()

        killed_s = time.monotonic()
        for each in victims:
            each.kill()
        fleet.await_failure(FailureType.NODE_FAILURE, "node:ash", killed_s, PATIENCE_S)
        eventually(lambda: fleet.on("beech") == sorted(agents), PATIENCE_S, "the agents have moved")
        fleet.check_all()
        fleet.await_compacted()
        _await_backup(fleet)
        fleet.programs.start("verify", "headwater", ["verify"], **env).await_status(0, PATIENCE_S)
        assert all(each.running for each in (*services, retention)), fleet.tails()


def _start_services(fleet, number, env):
    backup = ["backup", "run", "--interval", "1s"]
    return [
        fleet.compactor(f"compactor-{number}", **env),
        fleet.detector(f"detector-{number}", **env),
        fleet.healer(f"healer-{number}", **env),
        fleet.programs.start(f"backup-{number}", "headwater", backup, **env),
    ]


def _await_members(fleet, count):

    def working(group):
        try:
            members = describe_group(fleet.config, fleet.config.prefix + group, 5).members
        except KafkaException:
            return 0
        return sum(bool(member.assignment.topic_partitions) for member in members)

    def shared():
        assert all(each.running for each in fleet.programs), fleet.tails()
        return all(working(group) == count for group in GROUPS)

    eventually(shared, PATIENCE_S, f"{count} of each service have partitions", step_s=0.2)


def _await_backup(fleet):
    now_ms = wall_ms()

    def complete():
        pins = read_pins(fleet.config, range(fleet.partitions))
        return sum(pin.complete_at >= now_ms for pin in pins) == fleet.partitions

    eventually(complete, PATIENCE_S, "the backup is complete", step_s=0.5)
