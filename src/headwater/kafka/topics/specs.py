"""Headwater's topics, and what each must be.

Notes:
- No process connects if a topic has the wrong ``cleanup.policy``. The same applies if ``events``
  has a size limit, or if ``events``, ``layout``, ``audit`` or ``dead-letters`` has a time limit.
- By default, a topic with an hour's retention begins a new segment every 10 minutes, and a topic
  with a day's retention every 4 hours.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from headwater.log.messages.dead_letters import MESSAGE_BYTES

_FOREVER = {"retention.ms": "-1", "retention.bytes": "-1"}
_DAY_MS = 86_400_000
_MESSAGE_BYTES = {"max.message.bytes": "1048588"}
_COMPACTED = {
    **_MESSAGE_BYTES,
    "cleanup.policy": "compact",
    # A backup that is stopped for a day still copies the tombstones.
    "delete.retention.ms": str(_DAY_MS),
    # A reader that has just read the index must still find what it points to.
    "min.compaction.lag.ms": "600000",
    "segment.bytes": str(32 << 20),
}
# Brokers delete whole segments, and by default begin a new one only after a week.
_HOURLY = {"cleanup.policy": "delete", "retention.ms": "3600000", "segment.ms": "600000"}
_DAILY = {"cleanup.policy": "delete", "retention.ms": str(_DAY_MS), "segment.ms": str(_DAY_MS // 6)}
_TABLE = {"cleanup.policy": "compact", "segment.bytes": str(32 << 20)}


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicSpec:
    """What a topic must be. ``partitions`` None means one for each of the agents' partitions;
    ``checked`` are the settings without which no process connects.
    """

    name: str
    partitions: int | None = None
    settings: dict[str, str] = field(default_factory=dict)
    checked: tuple[str, ...] = ()


EVENTS = TopicSpec(
    name="events",
    settings={"cleanup.policy": "delete", **_FOREVER, **_MESSAGE_BYTES},
    checked=("cleanup.policy", "retention.ms", "retention.bytes"),
)
SNAPSHOTS = TopicSpec(name="snapshots", settings=_COMPACTED, checked=("cleanup.policy",))
INDEX = TopicSpec(name="index", settings=_COMPACTED, checked=("cleanup.policy",))
CHECKPOINTS = TopicSpec(name="checkpoints", settings=_COMPACTED, checked=("cleanup.policy",))
HEARTBEATS = TopicSpec(
    name="heartbeats",
    partitions=4,
    # Its delivery reports give each process the broker's time.
    settings=_HOURLY | {"message.timestamp.type": "LogAppendTime"},
    checked=("cleanup.policy",),
)
DEAD_LETTERS = TopicSpec(
    name="dead-letters",
    partitions=1,
    settings={"cleanup.policy": "delete", **_FOREVER, "max.message.bytes": str(MESSAGE_BYTES)},
    checked=("cleanup.policy", "retention.ms"),
)
COMMITS = TopicSpec(name="commits", partitions=1, settings=_DAILY, checked=("cleanup.policy",))
LAYOUT = TopicSpec(
    name="layout",
    partitions=1,
    settings={"cleanup.policy": "delete", **_FOREVER},
    checked=("cleanup.policy", "retention.ms"),
)
AUDIT = TopicSpec(
    name="audit",
    # One, so that what happened can be read back in the order in which it did.
    partitions=1,
    settings={"cleanup.policy": "delete", **_FOREVER},
    checked=("cleanup.policy", "retention.ms"),
)
OPERATIONS = TopicSpec(
    name="operations",
    # One, because its offsets are the clock by which operations are ordered.
    partitions=1,
    settings=_HOURLY,
    checked=("cleanup.policy",),
)
ALL = (
    *(LAYOUT, EVENTS, SNAPSHOTS, INDEX, CHECKPOINTS, HEARTBEATS, DEAD_LETTERS, COMMITS, AUDIT),
    OPERATIONS,
)

RECOVERY = TopicSpec(
    name="recovery",
    partitions=4,
    settings={
        "cleanup.policy": "compact,delete",
        "retention.ms": str(30 * _DAY_MS),
        "segment.ms": str(_DAY_MS),
    },
    checked=("cleanup.policy",),
)
OUTCOMES = TopicSpec(name="outcomes", partitions=4, settings=_TABLE, checked=("cleanup.policy",))
COMMANDS = TopicSpec(name="commands", partitions=4, settings=_DAILY, checked=("cleanup.policy",))
REPLIES = TopicSpec(name="replies", partitions=4, settings=_DAILY, checked=("cleanup.policy",))
METRICS = TopicSpec(name="metrics", partitions=4, settings=_DAILY, checked=("cleanup.policy",))
ROUTES = TopicSpec(
    name="routes",
    partitions=4,
    # Each process reads it whole, and brokers do not compact the newest segment.
    settings=_TABLE | {"segment.bytes": str(4 << 20)},
    checked=("cleanup.policy",),
)
ESCALATIONS = TopicSpec(
    name="escalations", partitions=1, settings=_TABLE, checked=("cleanup.policy",)
)
# What insights has read and not yet folded, and what it has folded so far (a table of Faust's).
SAMPLES = TopicSpec(
    name="samples",
    partitions=1,
    settings=_HOURLY,
    checked=("cleanup.policy",),
)
SOURCES = TopicSpec(
    name="insights-sources-changelog",
    partitions=1,
    # Read from its beginning at each start, so little may lie there that is superseded.
    settings={
        "cleanup.policy": "compact",
        "segment.ms": "60000",
        "segment.bytes": str(8 << 20),
        "min.cleanable.dirty.ratio": "0.1",
    },
    checked=("cleanup.policy",),
)
FLEET = (
    *(RECOVERY, OUTCOMES, COMMANDS, REPLIES, METRICS, ROUTES, ESCALATIONS),
    *(SAMPLES, SOURCES),
)
"""What nodes, detectors and strategies need beside :data:`ALL`."""

KEYS = TopicSpec(
    name="keys",
    partitions=1,
    # Each rotation closes a segment, so that brokers remove what a former master key can unwrap.
    settings={
        "cleanup.policy": "compact",
        "max.compaction.lag.ms": str(_DAY_MS),
        "min.cleanable.dirty.ratio": "0.01",
        "segment.ms": "1",
    },
    checked=("cleanup.policy",),
)
