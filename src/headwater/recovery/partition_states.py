"""How far the compactor is in each partition, and what stops it."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from headwater.errors import UndecodableRecord, UnsupportedFormat

if TYPE_CHECKING:
    from headwater.config import Config
    from headwater.kafka.consume.reader import ReaderPool

COUNTS = ("repeats", "stale", "conflicts", "dead_letters")
_LOST_EVENTS_ADVICE = (
    "if the index was truncated, or the backup has these events, stop all processes and run "
    "`headwater rebuild`. If that reports them as missing, "
    "their changes are lost. Stop all agents, run `headwater backup once --to URL`, set another "
    "prefix, run `headwater restore-cluster --from URL`, and start the agents there"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionState:
    """How far the compactor is in one partition of events."""

    partition: int
    position: int
    lag: int
    """The number of records after ``position``."""
    blocked_by: str | None = None
    """The problem that stops the compactor here, if there is one."""
    advice: str = ""
    """What to do about that problem."""
    # The numbers of records that the compactor has refused, by reason.
    repeats: int = 0
    stale: int = 0
    conflicts: int = 0
    dead_letters: int = 0


def partition_states(config: Config, partitions: int) -> list[PartitionState]:
    """The states of the first ``partitions`` partitions."""
    from headwater.kafka.clients import POINT_READS, SCANS
    from headwater.kafka.consume.reader import ReaderPool

    with (
        closing(ReaderPool(config, SCANS)) as scans,
        closing(ReaderPool(config, POINT_READS)) as points,
    ):
        return [_partition_state(scans, points, number) for number in range(partitions)]


def truncated_tables(config: Config, partitions: int) -> list[str]:
    """The partitions of the changelog tables that do not begin at offset 0.

    Neither compaction nor Headwater moves the start of these topics, so something else has
    truncated them.
    """
    from headwater.kafka.consume.offset_survey import OffsetSurvey
    from headwater.kafka.topics.guard import TABLES

    survey = OffsetSurvey(config, soon_s=None)
    truncated: list[str] = []
    for name in TABLES:
        starts = survey.firsts(name, range(partitions))
        topic = config.topic(name)
        truncated += [f"{topic}[{number}]" for number in range(partitions) if starts[number]]
    return truncated


def _partition_state(scans: ReaderPool, points: ReaderPool, number: int) -> PartitionState:
    stored, skips = _read_position(scans, number)
    first, end = points.topic("events").range(number)
    position = stored.get("next_offset", 0)
    lag = max(0, end - position)
    problem, advice = None, ""
    if position < first:
        problem = f"events up to offset {first - 1} were deleted before the compactor read them"
        advice = _LOST_EVENTS_ADVICE
    elif lag and (problem := _problem_of(points, number, position, skips)) is not None:
        advice = (
            "upgrade the compactor; if no release can read that record: "
            f"`headwater skip-record {number}@{position} --reason TEXT`"
        )
    return PartitionState(
        partition=number,
        position=position,
        lag=lag,
        blocked_by=problem,
        advice=advice,
        **{name: stored.get(name, 0) for name in COUNTS},
    )


def _read_position(readers: ReaderPool, number: int) -> tuple[dict[str, Any], set[bytes]]:
    """The compactor's position record, and the digests of skipped records."""
    from headwater.log.skips import SKIP_KEY, decode_skip
    from headwater.log.snapshots.full_and_incremental import POSITION_KEY
    from headwater.recovery.index import read_newest
    from headwater.wire import codec

    newest = read_newest(readers, number)
    position = newest.pop(POSITION_KEY, None)
    skips = {
        decode_skip(value).digest
        for key, value in newest.items()
        if key.startswith(SKIP_KEY) and value
    }
    if position is None:
        return {}, skips
    return codec("Position").decode(position), skips


def _problem_of(readers: ReaderPool, number: int, offset: int, skips: set[bytes]) -> str | None:
    """Why the record at ``offset`` stops a compactor of this release; None if it does not."""
    from headwater.log.records import parse

    message = readers.topic("events").get(number, offset)
    if message is None:
        return None
    try:
        parse(message.key(), message.value(), skips)
    except UnsupportedFormat as error:
        return str(error)
    except UndecodableRecord:
        return None  # the compactor sets it aside
    return None
