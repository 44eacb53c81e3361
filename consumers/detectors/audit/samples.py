"""Samples of what only a restore would read: checkpoints, and segments of the backup."""

from __future__ import annotations

import random
from collections import deque
from contextlib import closing
from itertools import islice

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
_RECORDS = 256


def draw_checkpoints(recovery: Recovery, number: int) -> list[tuple[str, str, int]]:
    """Agent, id and offset of a few checkpoints, from a random place of a partition."""
    topic, found = recovery.near.topic("checkpoints"), {}
    first, end = topic.range(number)
    start = max(first, min(random.randint(first, end), end - _RECORDS))
    with closing(topic.scan(number, start, end)) as records:
        for record in islice(records, _RECORDS):
            key = record.key() or b""
            if record.value() and b"\0" in key and not (key[:1] == b"!" or is_deletion_key(key)):
                found[split_key(key)[:2]] = offset_of(record)
    drawn = random.sample(sorted(found), min(len(found), CHECKPOINTS_A_SAMPLE))
    return [(*each, found[each]) for each in drawn]


def checkpoint_problem(recovery: Recovery, agent_id: str, checkpoint_id: str) -> str:
    """Why a checkpoint's state cannot be proved; empty if it can, or the checkpoint is gone."""
    try:
        try:
            travel(recovery, agent_id, checkpoint_id)
        except PointNotFound, Unprovable:
            find_checkpoint(recovery, agent_id, checkpoint_id)
            return "its state cannot be proved"
    except PointNotFound, AgentNotFound:
        return ""
    except UndecodableRecord:
        return "a record cannot be decoded"
    return ""


def backup_problem(recovery: Recovery, number: int, segment: str = "") -> tuple[str, str] | None:
    """Check that a partition's segments are all there, and the checksums in one: the ``segment``
    with this key, or else a random one. Returns its key and the problem, which may be empty; None
    without a backup. Raises if this process cannot read the backup.
    """
    config = recovery.config
    if (pin := read_pin(recovery.undecided, number)) is None:
        return None
    if not (address := config.backup or pin.address):
        raise ConfigError("set HEADWATER_BACKUP: the backup's address is not published")
    with open_tier(address, config, must_exist=True) as tier:
        archive = Archive(tier)
        try:
            if archive.manifest().created_at != topics_created_at(recovery.undecided):
                raise ConfigError("this is the backup of other topics; check HEADWATER_BACKUP")
            if end_of(names := archive.chain(number)).snapshots < pin.snapshots:
                return "", "segments are missing"
            if names := [each for each in names if segment in ("", each.key)]:
                segment = (name := random.choice(names)).key
                deque(archive.read(name).values(), 0)
        except CorruptData as error:
            if not is_answer(error):
                raise
            return segment, f"{segment or 'the manifest'} is damaged"
    return segment, ""
