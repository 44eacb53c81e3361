"""No state is discarded while a source may still prove it."""

import shutil
from contextlib import closing

import pytest
from msgspec.structs import replace

import headwater
from consumers.backup import Backup
from consumers.backup.source_cluster import Pins
from consumers.strategies.state_corruption import StateCorruptionStrategy
from headwater.backup import Archive
from headwater.backup.names import MANIFEST_KEY, encode_manifest
from headwater.backup.pin import read_pins
from headwater.errors import ConfigError, CorruptData, TerminalError, Unavailable, UnsupportedFormat
from headwater.fleet.records import FailureType, RecoveryStatus
from headwater.lifecycle.repair import Repairer
from headwater.log.messages.dead_letters import decode_letter
from headwater.recovery.fallbacks import EVENTS, SourceUnanswered
from headwater.tiers import Tier, open_tier
from tests.support.clusters import fresh_config
from tests.support.damage import erase_partition, spoil_snapshots
from tests.support.healing import Detector, failure, healing
from tests.support.nodes import nodes_on
from tests.support.processes import eventually
from tests.support.restoring import backing_up, once
from tests.support.sessions import append
from tests.support.stage import Stage, compacting

pytestmark = pytest.mark.kafka


def write(hw, *names, text="paid"):
    for name in names:
        with hw.agent(name, session="s") as agent:
            append(agent, text)


def compact(config):
    with closing(Stage(config)) as stage, compacting(config):
        stage.await_end()


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return fresh_config(headwater_kafka, partitions=1, profile="default")


@pytest.fixture(scope="module", autouse=True)
def backup(config, hw, tmp_path_factory):
    """The only copy of three agents. Two more have none."""
    place = tmp_path_factory.mktemp("backup")
    write(hw, "order", "rewritten", "reset")
    compact(config)
    once(config, str(place))
    write(hw, "lost", "raced")
    compact(config)
    erase_partition(config, 0)
    return place


def refuses(config, reason):
    with headwater.connect(config) as hw, pytest.raises(SourceUnanswered, match=reason):
        hw.repair("order")


def fail_loads(monkeypatch, error):
    def load(self, key):
        raise error

    monkeypatch.setattr(Tier, "load", load)


@pytest.mark.parametrize(
    "error",
    [
        Unavailable("no connection"),
        ConfigError("the token has expired"),
        TerminalError("an error of a library"),
        UnsupportedFormat("from a newer release"),
        CorruptData("the file is damaged", "database"),
    ],
    ids=str,
)
def test_a_backup_that_cannot_be_read_is_not_an_empty_one(config, hw, error):
    with pytest.MonkeyPatch.context() as patch:
        fail_loads(patch, error)
        refuses(config, str(error))
    assert hw.recover("order").state.messages == ["paid"]


@pytest.mark.long
def test_a_wrong_address_is_not_an_empty_backup(config, backup, tmp_path):
    refuses(config.with_(backup="uninstalled://bucket"), "uninstalled")
    wrong = config.with_(backup=str(tmp_path / "copy"))
    refuses(wrong, "copy")
    with open_tier(shutil.copytree(backup, wrong.backup)) as tier:
        archive = Archive(tier)
        archive.delete(archive.all(0))
        refuses(wrong, "segments end at 0")
        tier.save(MANIFEST_KEY, encode_manifest(replace(archive.manifest(), created_at=1)))
        refuses(wrong, "other topics")
        tier.delete(MANIFEST_KEY)
        refuses(wrong, "there is no backup")


@pytest.mark.long
def test_a_new_backup_does_not_hide_the_only_copy(config, hw, backup, tmp_path):
    away = backup.rename(tmp_path / "unmounted")
    try:
        for place in (backup, tmp_path / "elsewhere"):
            with pytest.raises(Unavailable, match="backup release"):
                once(config, str(place))
            refuses(config, "segments end at 0")
    finally:
        shutil.rmtree(backup)
        away.rename(backup)
    assert hw.recover("order").state.messages == ["paid"]


def test_an_unpublished_address_is_not_an_empty_backup(config):
    (pin,) = read_pins(config, [0])
    with closing(Pins(config)) as pins:
        pins.write(0, replace(pin, address=""))
        try:
            refuses(config, "set HEADWATER_BACKUP: ")
        finally:
            pins.write(0, pin)


def test_a_derivation_that_fails_is_no_answer(config):
    def derive(given):
        raise ConnectionError("the database is down")

    with headwater.connect(config) as hw:
        hw.derive("lost", derive, agents=["order"])
        with pytest.raises(SourceUnanswered, match="database is down"):
            hw.repair("lost")


def test_a_state_that_was_written_again_needs_no_backup(hw, monkeypatch):
    hw._rewrite(hw.recover("rewritten"))
    fail_loads(monkeypatch, Unavailable("no connection"))
    assert hw.recover("rewritten").state.messages == ["paid"]


@pytest.mark.long
def test_a_repair_that_waited_for_another_one_changes_nothing(hw, other, monkeypatch):
    def late(self, *args):
        monkeypatch.undo()
        other.repair("raced")
        write(other, "raced", text="after the first repair")
        return self._owning(*args)

    monkeypatch.setattr(Repairer, "_owning", late)
    assert not hw.repair("raced").broken
    assert hw.recover("raced").state.messages == ["after the first repair"]


def test_events_prove_a_state_though_older_ones_were_deleted(config, hw):
    hw._rewrite(hw.recover("reset"))
    write(hw, "young", "reset", text="sent")
    compact(config)
    assert hw.recover("young", layers=[EVENTS]).state.messages == ["sent"]
    for absent in ("replica", "cache"):
        with pytest.raises(headwater.Unprovable, match=r"none of the given layers .* 'backup'"):
            hw.recover("young", layers=[absent])
    assert hw.recover("reset", layers=[EVENTS]).state.messages == ["paid", "sent"]


@pytest.mark.long
def test_a_repair_keeps_the_changes_that_only_snapshots_have(config, hw):
    for text in ("long " * 1000, "second change"):
        write(hw, "stranded", text=text)
        compact(config)
    spoil_snapshots(config, 0, [b"stranded\x001-1"], lambda _: None)
    with closing(Stage(config)) as stage:
        stage.delete_events()
        assert hw.repair("stranded").version == 0
        letters = [decode_letter(m.value()) for m in stage.read("dead-letters")]
    assert any(b"second change" in each.value for each in letters)


@pytest.mark.long
@pytest.mark.timeout(180)
def test_an_owner_with_the_last_copy_writes_it_before_it_is_stopped(headwater_kafka, tmp_path):
    config = fresh_config(headwater_kafka, partitions=1, profile="default")
    with nodes_on(config, tmp_path) as fleet, headwater.connect(config) as hw:
        fleet.running_node("only")
        fleet.start("only", "agent-1")
        fleet.await_acks(["agent-1"])
        fleet.execute("only", "PAUSE", "agent-1")
        (owned,) = fleet.execute("only", "VERIFY", "agent-1")
        compact(config)
        erase_partition(config, 0)
        assert hw.repair("agent-1", dry_run=True).broken
        with healing(config, StateCorruptionStrategy()), closing(Detector(config)) as detector:
            bad = failure(FailureType.STATE_CORRUPTION, "agent:agent-1", check="snapshots")
            detector.report(bad)
            assert detector.ended(bad, 90).status is RecoveryStatus.SUCCEEDED
        assert hw.recover("agent-1").state_hash.hex() == owned.detail["state_hash"]


@pytest.mark.long
def test_an_idle_backup_rarely_lists_its_tier(headwater_kafka, tmp_path, monkeypatch):
    calls = []

    def counted(call):
        return lambda *args: calls.append(call.__name__) or call(*args)

    monkeypatch.setattr(Archive, "all", counted(Archive.all))
    monkeypatch.setattr(Backup, "_note_lags", counted(Backup._note_lags))
    monkeypatch.setattr(Backup, "_wait_s", lambda *_: 0.005)
    with backing_up(fresh_config(headwater_kafka, partitions=1), str(tmp_path)):
        eventually(lambda: calls.count("_note_lags") > 100, 60, "a hundred passes")
    assert 5 <= calls.count("all") < calls.count("_note_lags") / 10
