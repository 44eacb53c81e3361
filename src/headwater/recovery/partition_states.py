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
_NEW_TOPICS = (
    "if the index was truncated, or the backup has these events, stop all processes and run "
    "`headwater rebuild`. If that reports them as missing, "
    "their changes are lost. Stop all agents, run `headwater backup once --to URL`, set another "
    "prefix, run `headwater restore-cluster --from URL`, and start the agents there"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionState:
    """How far the compactor is in one partition of events: its ``position``, the ``lag`` in
    records, and how many records of each kind it refused. ``blocked_by`` is the problem that stops
    the compactor there, if there is one, and ``advice`` what to do about it.
    """

    partition: int
    position: int
    lag: int
    blocked_by: str | None = None
    advice: str = ""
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
    """The partitions of the changelog tables that do not begin at offset 0. Compaction does not
    move their start, and neither does Headwater.
    """
    from headwater.kafka.consume.offset_survey import OffsetSurvey
    from headwater.kafka.topics.guard import TABLES

    survey, found = OffsetSurvey(config, soon_s=None), list[str]()
    for name in TABLES:
        starts = survey.firsts(name, range(partitions))
        found += (f"{config.topic(name)}[{p}]" for p in range(partitions) if starts[p])
    return found


def _partition_state(scans: ReaderPool, points: ReaderPool, number: int) -> PartitionState:
    stored, skips = _read_position(scans, number)
    first, end = points.topic("events").range(number)
    position = stored.get("next_offset", 0)
    lag = max(0, end - position)
    problem, advice = None, ""
    if position < first:
        problem = f"events up to offset {first - 1} were deleted before the compactor read them"
        advice = _NEW_TOPICS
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

    found = read_newest(readers, number)
    position = found.pop(POSITION_KEY, None)
    skips = {decode_skip(v).digest for k, v in found.items() if k.startswith(SKIP_KEY) and v}
    return {} if position is None else codec("Position").decode(position), skips


def _problem_of(readers: ReaderPool, number: int, offset: int, skips: set[bytes]) -> str | None:
    """Why no compactor of this release can read a record; None if one can."""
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
