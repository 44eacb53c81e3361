"""What each format's own release stored opens, whole. `test_upgrade` has clusters of format 1."""

from contextlib import ExitStack

import pytest
from msgspec.structs import replace

import headwater
from consumers.backup import run_once
from headwater.backup.archive import Archive
from headwater.backup.names import MANIFEST_KEY, encode_manifest
from headwater.cli.setup.doctor import diagnose
from headwater.errors import UnsupportedFormat
from headwater.kafka.topics.acls import OPERATOR
from headwater.kafka.topics.layout import read_layout, recorded_format
from headwater.kafka.topics.setup import connect_fleet
from headwater.log.snapshots.chunks import decode_snapshot
from headwater.log.snapshots.integrity import split_patches
from headwater.state.patch import ARRANGE, EDIT, MEMBERS, REWRITE, decode_patch
from headwater.state.runtime.lifecycle import wait_of
from headwater.tiers import open_tier
from headwater.upgrade.cluster import upgrade_cluster
from headwater.wire import FORMAT, OLDEST_FORMAT, codec
from tests.support import typed_values
from tests.support.clusters import fresh_config
from tests.support.formats import Profile
from tests.support.living import node_in_process
from tests.support.processes import eventually
from tests.support.restoring import restored
from tests.support.stage import compacting
from tests.support.stored import assert_verified, assert_whole, command, installed, saved
from tools.write_fixture import hashes, read_fixture, rendered

pytestmark = pytest.mark.kafka

FORMATS = range(1, FORMAT + 1)
UNCHANGED = range(OLDEST_FORMAT, FORMAT + 1)


@pytest.mark.parametrize("number", UNCHANGED)
@pytest.mark.parametrize("name", [pytest.param("whole", marks=pytest.mark.long), "pruned"])
def test_an_installation_opens_with_the_same_hashes(headwater_kafka, number, name):
    stored = read_fixture(number)[name]
    config = installed(headwater_kafka, stored["topics"])
    layout = read_layout(config)[0].value()
    assert upgrade_cluster(config) is None
    assert_whole(config, stored)
    with headwater.connect(config) as hw:
        assert hashes(hw) == stored["hashes"]
    records = read_layout(config)
    assert (records[0].value(), recorded_format(records)) == (layout, number)
    assert len(records) == (3 if number == 2 else 2)  # the last one binds it to its topics


def test_the_values_that_format_3_added_come_back(headwater_kafka):
    config = installed(headwater_kafka, read_fixture(3)["typed"])
    with headwater.connect(config, types=typed_values.TYPES) as hw:
        assert hw.recover("typed").state.data == typed_values.VALUES


@pytest.mark.parametrize("number", [3, pytest.param(4, marks=pytest.mark.long)])
def test_messages_waits_and_children_continue(headwater_kafka, number):
    config = installed(headwater_kafka, read_fixture(number)["lives"])
    with headwater.connect(config) as hw:
        assert sorted(hw.agents()) == ["chat", "done", "first"]
        assert (hw.labels("chat"), hw.result("done")) == ({"user": "u1"}, 7)
        assert hw.status("done") == "done"
        assert all(name in hw.agents(status=hw.status(name)) for name in hw.agents())
        assert wait_of(hw.recover("chat").agent.document) == (("user",), 4_102_444_800_000)
        with pytest.raises(headwater.AgentNotFound):
            hw.at("erased", 1)
        hw.send("chat", "again", key="taken")
        unread = [(each.topic, each.set_aside) for each in hw.inbox("chat")]
        assert unread == [("other", False), ("poison", True), ("user", False)]
        with node_in_process(config, "one"):
            results = hw.result("chat", timeout=90)
    assert sorted(each["value"]["found"] for each in results) == ["lakes", "rivers"]


@pytest.mark.long
@pytest.mark.parametrize("source", ["topics", "backup"])
def test_the_acts_of_format_4_hold_without_its_routes(headwater_kafka, tmp_path, source):
    acts = read_fixture(4)["acts"]
    if source == "topics":
        config = installed(headwater_kafka, acts["topics"])
    else:
        config = fresh_config(headwater_kafka, partitions=None, profile="default")
        assert restored(config, saved(acts, tmp_path)).warnings == ()
    with headwater.connect(config) as hw, ExitStack() as services:
        if source == "topics":
            services.enter_context(compacting(config))
        with node_in_process(config, "one"):
            assert [each["value"]["found"] for each in hw.result("chat", timeout=90)] == ["rivers"]
        eventually(lambda: hw.labels("late") == {"user": "u2"}, 60, "labels are derived")
        assert [hw.locate(name).status for name in ("stopped", "late")] == ["STOPPED"] * 2
        assert [each.payload for each in hw.inbox("chat")] == ["unread"]


@pytest.mark.parametrize("source", ["topics", pytest.param("backup", marks=pytest.mark.long)])
def test_the_operations_of_format_5_lead_to_the_same_versions(headwater_kafka, tmp_path, source):
    edits = read_fixture(5)["edits"]
    if source == "topics":
        config = installed(headwater_kafka, edits["topics"])
    else:
        config = fresh_config(headwater_kafka, partitions=None, profile="default")
        restored(config, saved(edits, tmp_path))
    with headwater.connect(config, types=[Profile]) as hw:
        # A backup has no events, so it begins with the first snapshot, after four initial values.
        first = 1 if source == "topics" else 4
        numbers = range(first, hw.recover("edited").version + 1)
        found = [rendered(hw.at("edited", number).state) for number in numbers]
        assert found == edits["versions"][first - 1 :]
        assert hashes(hw)["edited"][1] == edits["hashes"]["edited"][1]
        assert_verified(hw)


def test_the_fixture_of_format_5_has_each_new_operation_in_events_and_increments():
    def values(topic):
        return [each[3] for part in topics[topic]["partitions"] for each in part["records"]]

    def new_codes(patches):
        return {op[0] for patch in patches for op in decode_patch(patch)} & new

    topics, new = read_fixture(5)["edits"]["topics"], {EDIT, MEMBERS, ARRANGE, REWRITE}
    events = map(codec("StateChange").decode, values("events"))
    assert new_codes(each["patch"] for each in events if each["fold"] == 4) == new
    marked = [
        each for each in values("snapshots") if each.startswith(codec("Snapshot.fold4").header)
    ]
    assert (
        new_codes(p for each in marked for p in split_patches(decode_snapshot(each).payload)) == new
    )


def test_a_new_layout_names_its_format_in_the_schema_of_format_2(hw, config):
    _, _, _, earlier, _ = read_fixture(2)["whole"]["topics"]["layout"]["partitions"][0]["records"][
        0
    ]
    records = read_layout(config)
    assert (recorded_format(records), records[0].value()[:10]) == (FORMAT, earlier[:10])


def test_an_installation_of_a_newer_format_is_refused(headwater_kafka):
    layout = read_fixture(2)["whole"]["topics"]["layout"]
    layout["partitions"][0]["records"][0][4] = [("headwater.format", b"%d" % (FORMAT + 1))]
    config = installed(headwater_kafka, {"layout": layout})
    with pytest.raises(UnsupportedFormat, match="upgrade headwater"), headwater.connect(config):
        pass


@pytest.mark.parametrize("number", FORMATS)
def test_an_export_is_imported(hw, number):
    fixture = read_fixture(number)
    _, [*_, expected] = fixture["whole"]["observed"][f"values at {fixture['export']['id']}"]
    imported = hw.import_checkpoint(fixture["export"]["file"], f"from-{number}")
    assert rendered(imported.state) == expected


@pytest.mark.long
@pytest.mark.parametrize("number", FORMATS)
def test_a_backup_is_restored(headwater_kafka, tmp_path, number):
    backup = read_fixture(number)["backup"]
    config, url = fresh_config(headwater_kafka, partitions=None), saved(backup, tmp_path)
    for arguments in (["backup", "verify", "--to"], ["restore-cluster", "--yes", "--from"]):
        done = command(config, *arguments, url)
        assert done.returncode == 0, done.stderr
    assert_whole(config, backup)


@pytest.mark.parametrize(
    "url", ["kafka:tier", pytest.param("kafka://{}/{}tier?partitions=2", marks=pytest.mark.long)]
)
def test_a_backup_in_the_former_kafka_tier_is_restored(headwater_kafka, url):
    backup = read_fixture(1)["backup"]
    config = installed(headwater_kafka, backup["topics"])
    url = url.format(config.bootstrap_servers, config.prefix)
    done = command(config, "restore-cluster", "--yes", "--from", url)
    assert done.returncode == 0, done.stderr
    assert_whole(config, backup)


def test_the_kafka_tier_is_read_and_never_written(headwater_kafka):
    config = installed(headwater_kafka, read_fixture(1)["backup"]["topics"])
    with open_tier("kafka:tier", config) as tier:
        before = {entry.key: tier.load(entry.key) for entry in tier.list()}
        assert MANIFEST_KEY in before
        for write in (lambda: tier.save("a", b""), lambda: tier.delete(MANIFEST_KEY), tier.sweep):
            with pytest.raises(headwater.ConfigError, match="can only be read"):
                write()
        assert {entry.key: tier.load(entry.key) for entry in tier.list()} == before


@pytest.mark.parametrize("setting", ["backup", "replica"])
def test_doctor_reports_a_backup_that_is_left_in_the_kafka_tier(headwater_kafka, setting):
    connect_fleet(config := fresh_config(headwater_kafka, partitions=1))
    found = diagnose(config.with_(**{setting: "kafka:tier"}), OPERATOR)
    (result,) = (each for each in found if each.check == "backup")
    assert result.level == "problem" and "can only be read" in result.message


def test_a_backup_without_a_format_is_continued(hw, config):
    with open_tier("memory:") as tier:
        run_once(config, tier)
        manifest = Archive(tier).manifest()
        tier.save(MANIFEST_KEY, encode_manifest(replace(manifest, format=None)))
        run_once(config, tier)
        assert Archive(tier).manifest() == replace(manifest, format=FORMAT)
