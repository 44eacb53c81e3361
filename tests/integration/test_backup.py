"""A backup beside running agents and compactors: killed, and needed."""

from __future__ import annotations

import json
import random
import shutil
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

import headwater
from consumers.backup import status
from consumers.backup.source_cluster import Pins
from consumers.retention import Retention
from consumers.retention.backup_expiry import BackupExpiry, finding
from consumers.strategies.data_inconsistency import DataInconsistencyStrategy
from headwater import Config
from headwater.backup import Archive
from headwater.backup.pin import BACKUP_KEY, decode_pin, read_pins
from headwater.backup.restore.cluster import Target
from headwater.backup.verify import AgentVerification, verify_states
from headwater.cli import cli
from headwater.concurrency.clock import wall_ms
from headwater.fleet.records import RecoveryStatus
from headwater.kafka.topics.setup import connect_fleet
from headwater.local import LocalKafka
from headwater.log.chain import partition_of
from headwater.log.snapshots.full_and_incremental import POSITION_KEY
from headwater.recovery.fallbacks import BACKUP, REPLICA
from headwater.tiers import open_tier
from streams.snapshots.store import encode_position
from streams.snapshots.tracked import Position
from tests.support.clusters import Kafka, fresh_config
from tests.support.damage import erase_partition
from tests.support.fleet import await_compacted
from tests.support.healing import Detector, healing
from tests.support.processes import count_down, environment, eventually, programs
from tests.support.pruned import TINY
from tests.support.restoring import backing_up, command, complete_since, hashes, once, restored
from tests.support.sessions import append
from tests.support.stage import Stage, compacting, writing

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(120)]

POINTS = ("backup.before_save", "backup.after_save", "backup.after_pin")


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "points"),
    [("file", POINTS), pytest.param("sqlite", POINTS[1:2], marks=pytest.mark.long)],
)
def test_killed_again_and_again_it_copies_everything_once(
    kind: str, points: tuple[str, ...], headwater_kafka: Kafka, tmp_path: Path
) -> None:
    """While agents run: each record is in exactly one segment that counts, and the tier alone
    proves all agents, and fills a new cluster with them.
    """
    config = fresh_config(headwater_kafka)
    url = str(tmp_path / "b") if kind == "file" else f"sqlite:///{tmp_path}/b.db"
    stage = Stage(config)
    task = ["--to", url, "--interval", "0.1s", "--segment-bytes", "20000"]
    with programs(config, tmp_path) as started, compacting(config):
        with writing(stage, random.Random(4)) as counter:
            for number, point in enumerate(points):
                dying = started.start(
                    f"b-{number}",
                    "headwater",
                    ["backup", "run", *task],
                    HEADWATER_CRASH_AT=f"{point}:3",
                )
                dying.await_crash()
            last = started.start(
                "b-last", "headwater", ["-v", "backup", "run", *task, "--json-stats"]
            )
            eventually(lambda: counter[0] > 150, 30, "enough was written")
        await_compacted(config, stage.partitions)
        count_down(lambda: _behind(config, url), 60, "all is copied", step_s=0.2)
        last.end()
    _check_exactly_once(stage, url)
    with open_tier(url) as tier:
        proved = list(verify_states(Archive(tier)))
    assert proved
    assert all(isinstance(p, AgentVerification) and p.problem is None for p in proved)
    new = fresh_config(headwater_kafka, partitions=None)
    restored(new, url)
    with headwater.connect(config) as here, headwater.connect(new) as there:
        assert hashes(there) == hashes(here)
    stage.close()


def _behind(config: Config, url: str) -> int:
    with open_tier(url) as tier:
        return sum(p.lag_records or 0 for p in status(config, tier).partitions)


def _check_exactly_once(stage: Stage, url: str) -> None:
    with open_tier(url) as tier:
        archive = Archive(tier)
        for partition in range(stage.partitions):
            chain = archive.chain(partition)
            assert [n.first for n in chain[1:]] == [n.after for n in chain[:-1]]
            copied = [
                item.offset for n in chain for item in archive.read(n).items if item.topic == 1
            ]
            assert copied == [m.offset() for m in stage.read("snapshots", partition)]
            pins = [m for m in stage.read("checkpoints", partition) if m.key() == BACKUP_KEY]
            pin = decode_pin(pins[-1].value() or b"")
            assert pin.snapshots == chain[-1].after.snapshots
            assert pin.events == archive.position(partition) == stage.position(partition)


@pytest.mark.long
def test_a_compactor_takes_over_a_log_that_begins_late(headwater_kafka: Kafka) -> None:
    """Where events were deleted, as a restore leaves it, and retention: at every takeover."""
    config = fresh_config(headwater_kafka)
    stage = Stage(config)
    target = Target(config, stage.partitions)
    assert target.empty_events() == [1] * stage.partitions
    for line in target.lines("index"):
        value = encode_position(line.partition, Position(next_offset=1), "restored")
        target.put(line, POSITION_KEY, value, None)
    target.settle()
    for turn in range(4):
        with compacting(config):
            for number in range(8):
                stage.say(f"agent-{number}", f"in turn {turn}")
            stage.await_end()
    target.close()
    stage.close()


@pytest.mark.long
def test_the_whole_cluster_is_lost(tmp_path: Path) -> None:
    """A backup runs beside agents; the brokers are killed and their data deleted. The command line
    fills new ones, and replaying what comes after proves every agent.
    """
    url, partitions = str(tmp_path / "b"), 2
    with LocalKafka(data_dir=tmp_path / "old") as kafka:
        config = fresh_config(kafka, partitions=partitions)
        with headwater.connect(config) as hw, compacting(config), backing_up(config, url) as stats:
            for name in ("a", "b", "c"):
                with hw.agent(name, session="s") as agent:
                    for n in range(4):
                        append(agent, n)
            await_compacted(config, hw.partitions)
            before, now = hashes(hw), time.monotonic()
            eventually(lambda: complete_since(stats(), now), 20, "all is copied")
        kafka.kill(1)
    shutil.rmtree(tmp_path / "old")
    assert command(config, "backup", "verify", "--to", url)["damaged"] == []
    with LocalKafka(data_dir=tmp_path / "new") as kafka:
        config = config.with_(bootstrap_servers=kafka.bootstrap_servers, partitions=None)
        place = ("restore-cluster", "--from", url)
        assert command(config, *place, "--dry-run")["agents"] == 3
        assert command(config, *place, "--yes")["lost"] == []
        with headwater.connect(config) as there:
            assert hashes(there) == before
            with there.agent("b", session="s") as agent:
                append(agent, "afterwards")
        assert all(row["ok"] for row in command(config, "verify"))
        again = str(tmp_path / "again")
        assert command(config, "backup", "once", "--to", again)["records"] >= 6
        assert command(config, "backup", "status", "--to", again)["lag_records"] == 0


@pytest.mark.long
def test_a_directory_that_vanishes_leaves_no_hole(
    headwater_kafka: Kafka, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """An unmounted disk returns, then an older copy takes its place: the backup copies again what
    is missing, and `backup verify` compares with the cluster.
    """
    config = fresh_config(headwater_kafka, partitions=2)
    place, away, older = (tmp_path / name for name in ("b", "away", "older"))

    def verified() -> tuple[int, int]:
        (row,) = command(config, "backup", "verify", "--to", str(place))["agents"]
        assert row["ok"]
        return row["version"], row["cluster_version"]

    with headwater.connect(config) as hw, compacting(config), hw.agent("a", session="s") as agent:

        def change() -> None:
            append(agent, "more")
            await_compacted(config, hw.partitions)

        def await_copied() -> None:
            now = time.monotonic()
            eventually(lambda: complete_since(stats(), now), 20, "all is copied")

        change()
        with backing_up(config, str(place)) as stats:
            await_copied()
            shutil.copytree(place, older)
            place.rename(away)
            change()
            eventually(
                lambda: "the backup: not copied" in caplog.text, 20, "that it is gone is logged"
            )
            assert not place.exists()
            away.rename(place)
            await_copied()
            assert verified() == (2, 2)
            place.rename(away)
            older.rename(place)
            await_copied()
            assert verified() == (2, 2)
        assert "had reached offsets" in caplog.text
        change()
        assert verified() == (2, 3)


@pytest.mark.quick
def test_recovery_finds_what_the_cluster_lost(headwater_kafka: Kafka, tmp_path: Path) -> None:
    """An agent whose snapshots are gone, and its events with them, is had from the backup, or
    from the replica; what was tried is listed.
    """
    config = fresh_config(headwater_kafka)
    url, replica = str(tmp_path / "b"), str(tmp_path / "r")
    with headwater.connect(config) as hw, compacting(config):
        for name in ("lost", "kept"):
            with hw.agent(name, session="s") as agent:
                for n in range(5):
                    append(agent, n)
        await_compacted(config, hw.partitions)
        before = hashes(hw)
    with open_tier(replica) as tier:
        once(config, url, replica=tier)
    erase_partition(config, partition_of(b"lost", hw.partitions))
    # Without a setting, the address comes from the cluster.
    for setting, layer in (
        ({}, BACKUP),
        ({"backup": url}, BACKUP),
        ({"replica": replica}, REPLICA),
    ):
        with headwater.connect(config.with_(**setting)) as there:
            found = there.recover("lost")
            assert (found.head.hash, found.state_hash) == before["lost"][:2]
            assert found.tried[-1].layer == layer
            assert hashes(there) == before


@pytest.mark.long
def test_retention_does_not_wait_for_ever(
    headwater_kafka: Kafka, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """`doctor` warns of a backup that has stopped; later it is escalated, until it runs again and
    has copied everything anew.
    """
    config, url = fresh_config(headwater_kafka, partitions=2), str(tmp_path / "b")
    partitions = connect_fleet(config)
    retention, detector = Retention(config, partitions, TINY), Detector(config)
    expiry = BackupExpiry(config)
    once(config, url)
    with headwater.connect(config) as hw, compacting(config):
        with hw.agent("a") as agent:
            append(agent, 1)
        await_compacted(config, partitions)
    later = wall_ms() + 60_000  # everything is older than what retention keeps by age
    assert retention.held_bytes(later) > 0
    once(config, url)
    assert retention.held_bytes(later) == 0

    def stopped(days: int) -> dict[str, Any]:
        """The finding of `doctor` about a backup that stopped so long ago."""
        now, pins = wall_ms(), Pins(config)
        for partition in range(partitions):
            (pin,) = read_pins(config, [partition])
            at = now - days * 86_400_000
            hold_ms = pin.expires_at - pin.complete_at
            late = msgspec.structs.replace(pin, complete_at=at, expires_at=at + hold_ms)
            pins.write(partition, late)
        pins.close()
        checked = CliRunner().invoke(cli, ["doctor", "--json"], env=environment(config))
        (found,) = (f for f in json.loads(checked.stdout)["findings"] if f["check"] == "backup")
        retention.plan(now)
        expiry.update(retention.backups, now)
        return dict(found)

    assert stopped(0)["level"] == "ok"
    assert stopped(2)["level"] == "warning"
    with healing(config, DataInconsistencyStrategy()):
        assert stopped(4)["level"] == "problem"
        failure_id = finding(retention.backups[0]).failure_id
        eventually(
            lambda: detector.status(failure_id) is RecoveryStatus.ESCALATED, 30, "the escalation"
        )
        assert "retention now deletes records" in detector.outcomes[failure_id].message
        with open_tier(url) as tier:
            before = Archive(tier).chain(partition_of(b"a", partitions))
            once(config, url)
            after = Archive(tier).chain(partition_of(b"a", partitions))
        assert "copying the whole partition again" in caplog.text
        assert after[0].first == before[0].first and not set(after) & set(before)
        retention.plan(wall_ms())
        expiry.update(retention.backups, wall_ms())
        eventually(
            lambda: detector.status(failure_id) is RecoveryStatus.SKIPPED, 30, "the failure ends"
        )
    detector.close()
    retention.close()
