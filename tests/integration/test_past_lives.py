"""Status and history of agents that were reopened or restored, or whose events are deleted."""

import json

import pytest
from click.testing import CliRunner

import headwater
from headwater.cli import cli
from headwater.cli.errors import Exit
from headwater.client.internals import lifecycle_of
from headwater.fleet.records import RouteStatus
from headwater.kafka import clients
from headwater.kafka.offsets import delete_before
from headwater.lifecycle.messages import start_on_message
from headwater.recovery.bulk import read_life
from headwater.recovery.partition_states import partition_states
from tests.support.clusters import fresh_config
from tests.support.living import Echo, node_in_process
from tests.support.processes import environment, eventually
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka


def run(config, *words):
    return CliRunner().invoke(cli, words, env=environment(config))


def same(state, event):
    event.apply(state)


def statuses(hw, name):
    """By each way to read one."""
    (listed,) = lifecycle_of(hw).statuses.listed([name])
    filtered = [each for each in ("pending", "stopped", "done") if name in hw.agents(status=each)]
    return {hw.status(name), listed.status, *filtered}


def test_a_reopened_agent_is_pending_and_a_restored_one_stopped(headwater_kafka, monkeypatch):
    def die(point):
        if point == "reopen.before_route":
            raise SystemExit

    config = fresh_config(headwater_kafka, partitions=1, lease="30s")
    with headwater.connect(config) as hw:
        directory = lifecycle_of(hw).directory
        with node_in_process(config, "home"):
            for name in ("reopened", "restored"):
                hw.send(name, "bye", start=Echo)
                hw.result(name, timeout=30)
        assert directory.route("reopened").status is RouteStatus.DONE
        monkeypatch.setattr(start_on_message, "crash_point", die)
        with pytest.raises(SystemExit):
            hw.send("reopened", "again", start=Echo)
        hw.restore("restored", 1)
        assert statuses(hw, "reopened") == {"pending"}
        assert statuses(hw, "restored") == {"stopped"}
        directory.forget("reopened", "restored")  # as the compactor does for finished agents
        assert statuses(hw, "reopened") == {"pending"}
        assert statuses(hw, "restored") == {"stopped"}


@pytest.mark.parametrize("act", ["reopening", "start"])
def test_a_stop_holds_for_an_agent_whose_route_is_not_written_yet(
    headwater_kafka, monkeypatch, act
):
    def die(point):
        if point == "reopen.before_route":
            raise SystemExit

    config = fresh_config(headwater_kafka, partitions=1, lease="30s")
    with headwater.connect(config) as hw:
        directory = lifecycle_of(hw).directory
        if act == "reopening":
            with node_in_process(config, "home"):
                hw.send("a", "bye", start=Echo)
                hw.result("a", timeout=30)
            monkeypatch.setattr(start_on_message, "crash_point", die)
            with pytest.raises(SystemExit):
                hw.send("a", "again", start=Echo)
        else:
            hw.start("a", kind=Echo)
            hw.stop("a")
            with monkeypatch.context() as patched:
                patched.setattr(
                    directory,
                    "write",
                    lambda name, _, *notes: directory.note_all([(name, each) for each in notes]),
                )
                hw.start("a", kind=Echo)
        assert not directory.route("a").needs_node
        assert read_life(hw._recovery, "a").status == "RUNNING"
        hw.stop("a")
        assert read_life(hw._recovery, "a").status == "STOPPED"


def test_history_and_replay_of_an_agent_whose_events_are_deleted(headwater_kafka):
    config = fresh_config(headwater_kafka, partitions=1, lease="30s")
    through = "--through", f"{__name__}:same"
    with headwater.connect(config) as hw:
        with hw.agent("a") as agent:
            for _ in range(3):
                with agent.change() as state:
                    state.step += 1
        with compacting(config):
            eventually(lambda: hw.snapshots("a"), 60, "a snapshot", step_s=0.2)
            eventually(lambda: not partition_states(config, 1)[0].lag, 60, "no lag", step_s=0.2)
    records = json.loads(run(config, "history", "a", "--json").stdout)
    versions = {each["offset"]: each["version"] for each in records}
    admin, topic = clients.admin(config), config.topic("events")

    delete_before(admin, topic, {0: records[2]["offset"]}, 30)
    for each in json.loads(run(config, "history", "a", "--json").stdout):
        assert each["version"] in (None, versions[each["offset"]])

    delete_before(admin, topic, {0: records[-1]["offset"]}, 30)  # the release stays
    assert run(config, "replay", "a", *through).exit_code == Exit.FAILED
    assert run(config, "replay", "--all", *through).exit_code == Exit.FAILED

    delete_before(admin, topic, {0: records[-1]["offset"] + 1}, 30)
    for options in ([], ["--timeline"]):
        result = run(config, "history", "a", "--json", *options)
        assert (result.exit_code, json.loads(result.stdout)) == (Exit.OK, [])
        assert run(config, "history", "b", *options).exit_code == Exit.NOT_FOUND
    assert "at version 3, and none of its records is kept" in run(config, "history", "a").stderr
