"""Labels that return to ``routes``, as with a broker that has missed their tombstones."""

import json
from contextlib import closing

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

import headwater
from headwater.cli import cli
from headwater.concurrency.clock import wall_ms
from headwater.fleet.clients import FleetProducer
from headwater.fleet.routes.derivation import DERIVED_HEADERS, labels_record
from headwater.fleet.routes.table import LABELS
from headwater.process.supervise import child_environment
from tests.integration.test_no_harm import compact, write
from tests.support.clusters import fresh_config
from tests.support.restoring import command, once

pytestmark = pytest.mark.kafka

OLD, NEW = {"user": "old"}, {"user": "new"}
EXPECTED = {
    "erased": {},
    "deleted": {},
    "unlabelled": {},
    "undone": OLD,
    "reused": {},
    "relabelled": OLD,
    "started-erased": {},
    "started-reused": NEW,
    "started-undone": OLD,
}


def settings(kafka):
    return fresh_config(kafka, profile="default", partitions=1, lease="30s")


def put_record(hw, name, labels, at, headers=None):
    record = replace(labels_record(name, labels), updated_at=at)
    with closing(FleetProducer(hw.config)) as sender:
        sender.settle(sender.send("routes", LABELS + name, record, headers=headers))


@pytest.fixture(scope="module", params=["whole partitions", "lists"])
def hw(request, headwater_kafka):
    """Until a compactor has run, a listing reads whole partitions and ``routes``."""
    config = settings(headwater_kafka)
    with headwater.connect(config) as hw:
        for name in EXPECTED:
            if name.startswith("started-"):
                hw.start(name, kind="Unhosted", labels=OLD)
            else:
                write(hw, name)
                hw.set_labels(name, OLD)
        records = hw._directory.recorded()[1]
        hw.set_labels("unlabelled", {})
        for name in sorted(EXPECTED.keys() - {"unlabelled"}):
            version = hw.recover(name).version
            hw.delete(name, erase=name != "deleted" and not name.endswith("undone"))
            if name.endswith("undone"):
                hw.restore(name, version)
        write(hw, "reused", "relabelled")
        hw.start("started-reused", kind="Unhosted", labels=NEW)
        if request.param == "lists":
            compact(config)
        for name, record in records.items():
            if record.is_derived:  # by a process whose clock is an hour ahead
                put_record(hw, name, OLD, record.at + 3_600_000, DERIVED_HEADERS)
            else:
                put_record(hw, name, OLD, record.at)
        hw.set_labels("relabelled", OLD)
        yield hw


def assert_labels_are_those_of_the_log(hw):
    assert {name: hw.labels(name) for name in EXPECTED} == EXPECTED
    assert list(hw.agents(labels=OLD)) == ["relabelled", "started-undone", "undone"]
    assert list(hw.agents(labels={"user": ...})) == sorted(filter(EXPECTED.get, EXPECTED))


def test_a_client_goes_by_the_log(hw):
    assert_labels_are_those_of_the_log(hw)


def test_the_rows_of_a_listing_go_by_the_log(hw):
    done = CliRunner().invoke(cli, ["agents", "--json"], env=child_environment(hw.config, "cli"))
    rows = {row["agent_id"]: row["labels"] for row in json.loads(done.stdout)}
    assert rows == {k: v for k, v in EXPECTED.items() if not k.endswith(("erased", "deleted"))}


def test_labels_that_only_routes_has_count_for_a_successor(hw):
    """A process of format 3 writes no note."""
    write(hw, "by-format-3")
    hw.delete("by-format-3")
    put_record(hw, "by-format-3", {"team": "new"}, wall_ms() + 1)
    assert hw.labels("by-format-3") == {"team": "new"}


@pytest.mark.long
def test_neither_the_reconciler_nor_a_backup_takes_them_in(hw, headwater_kafka, tmp_path):
    compact(hw.config)
    assert_labels_are_those_of_the_log(hw)
    put_record(hw, "erased", OLD, 1)
    put_record(hw, "started-erased", OLD, wall_ms(), DERIVED_HEADERS)
    once(hw.config, str(tmp_path))
    restored = settings(headwater_kafka)
    command(restored, "restore-cluster", "--from", str(tmp_path), "--yes")
    with headwater.connect(restored) as other:
        assert_labels_are_those_of_the_log(other)
