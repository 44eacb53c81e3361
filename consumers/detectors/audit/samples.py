"""Samples of what only a restore would read: checkpoints, and segments of the backup."""

from __future__ import annotations

import random
from contextlib import closing
from itertools import islice
from typing import NamedTuple

from headwater.backup.archive import Archive, end_of
from headwater.backup.pin import read_pin
from headwater.backup.snapshot_sources import is_answer
from headwater.errors import (
    AgentNotFound,
    ConfigError,
    CorruptData,
    PointNotFound,
    UndecodableRecord,
    Unprovable,
)
from headwater.kafka.offsets import offset_of
from headwater.kafka.topics.layout import topics_created_at
from headwater.log.checkpoints import split_key
from headwater.log.lifecycle.deletions import is_deletion_key
from headwater.recovery import Recovery
from headwater.recovery.history.checkpoints import find_checkpoint
from headwater.recovery.history.time_travel import travel
from headwater.tiers import open_tier

CHECKPOINTS_A_SAMPLE = 3
_SCANNED_RECORDS = 256
"""The checkpoints of a sample are drawn from this many consecutive records."""


class SampledCheckpoint(NamedTuple):
    """A checkpoint, and the offset of one of its records."""

    agent_id: str
    checkpoint_id: str
    offset: int


def draw_checkpoints(recovery: Recovery, partition: int) -> list[SampledCheckpoint]:
    """A few checkpoints from a random place of a partition."""
    topic = recovery.near.topic("checkpoints")
    first, end = topic.range(partition)
    latest_start = end - _SCANNED_RECORDS
    start = max(first, min(random.randint(first, end), latest_start))
    offsets: dict[tuple[str, str], int] = {}
    with closing(topic.scan(partition, start, end)) as records:
        for record in islice(records, _SCANNED_RECORDS):
            key = record.key() or b""
            if record.value() and _is_checkpoint_key(key):
                agent_id, checkpoint_id, _ = split_key(key)
                offsets[agent_id, checkpoint_id] = offset_of(record)
    drawn = random.sample(sorted(offsets), min(len(offsets), CHECKPOINTS_A_SAMPLE))
    return [
        SampledCheckpoint(agent_id, checkpoint_id, offsets[agent_id, checkpoint_id])
        for agent_id, checkpoint_id in drawn
    ]


def _is_checkpoint_key(key: bytes) -> bool:
    """Whether a key belongs to a checkpoint, and not to the topic's other records."""
    if b"\0" not in key or key.startswith(b"!"):
        return False
    return not is_deletion_key(key)


def checkpoint_problem(recovery: Recovery, agent_id: str, checkpoint_id: str) -> str:
    """Why a checkpoint's state cannot be verified; empty if it can, or the checkpoint is gone."""
    try:
        try:
            travel(recovery, agent_id, checkpoint_id)
        except PointNotFound, Unprovable:
            find_checkpoint(recovery, agent_id, checkpoint_id)  # raises if it has been deleted
            return "its state cannot be proved"
    except PointNotFound, AgentNotFound:
        return ""
    except UndecodableRecord:
        return "a record cannot be decoded"
    return ""


class BackupSample(NamedTuple):
    """The result of :func:`check_backup`."""

    segment: str
    """The key of the segment that was checked; empty if the check did not get to one."""
    problem: str
    """Empty if nothing is wrong."""


def check_backup(recovery: Recovery, partition: int, segment: str = "") -> BackupSample | None:
    """Check that a partition's segments are all there, and the checksums in one of them: the
    ``segment`` with this key, or else a random one.

    Returns None if there is no backup. Raises if this process cannot read the backup.
    """
    config = recovery.config
    pin = read_pin(recovery.undecided, partition)
    if pin is None:
        return None
    address = config.backup or pin.address
    if not address:
        raise ConfigError("set HEADWATER_BACKUP: the backup's address is not published")
    with open_tier(address, config, must_exist=True) as tier:
        archive = Archive(tier)
        try:
            if archive.manifest().created_at != topics_created_at(recovery.undecided):
                raise ConfigError("this is the backup of other topics; check HEADWATER_BACKUP")
            chain = archive.chain(partition)
            # The pin is the backup's own record in Kafka of the offsets up to which it has copied.
            if end_of(chain).snapshots < pin.snapshots:
                return BackupSample(segment="", problem="segments are missing")
            candidates = [name for name in chain if not segment or name.key == segment]
            if candidates:
                name = random.choice(candidates)
                segment = name.key
                for _ in archive.read(name).values():
                    pass  # reading the values checks their checksums
        except CorruptData as error:
            if not is_answer(error):
                raise  # the error does not show that the backup is damaged
            return BackupSample(segment, problem=f"{segment or 'the manifest'} is damaged")
    return BackupSample(segment, problem="")
