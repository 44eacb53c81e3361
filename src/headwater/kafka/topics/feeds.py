"""The topics of ``headwater feed``. Users name them, so they need not have the prefix."""

from __future__ import annotations

import re

from headwater.config import Config
from headwater.errors import ConfigError
from headwater.kafka.topics.specs import ALL, FLEET, KEYS, SNAPSHOTS, TopicSpec

ERASURE_LIMIT = "max.compaction.lag.ms"
TOMBSTONE_LIMIT = "delete.retention.ms"
_CENTURY_MS = 36_500 * 86_400_000


def default_feed(config: Config) -> str:
    """The topic of a feed without ``--to``."""
    return config.topic("states")


def unprefixed(config: Config) -> Config:
    """The settings for clients that take topics by their full names, and do not encrypt."""
    return config.with_(prefix="", encryption_key=None)


def feed_spec(config: Config, topic: str, partitions: int | None = None) -> TopicSpec:
    """What a feed's topic must be, for use with :func:`unprefixed`. Raises :class:`ConfigError`."""
    if not re.fullmatch(r"[A-Za-z0-9._-]{1,200}", topic) or topic in (".", ".."):
        raise ConfigError(
            f"a feed's topic must be 1 to 200 ASCII letters, digits, '.', '_' or '-', not {topic!r}"
        )
    if topic in {config.topic(spec.name) for spec in (*ALL, *FLEET, KEYS)}:
        raise ConfigError(f"{topic} is one of Headwater's own topics; choose another for the feed")
    settings = SNAPSHOTS.settings | {
        # A stopped consumer would miss an expired tombstone. The index keeps deleted ids, too.
        TOMBSTONE_LIMIT: str(_CENTURY_MS),
        "min.compaction.lag.ms": "0",
        ERASURE_LIMIT: str(config.erase_step_ms),
    }
    return TopicSpec(
        name=topic, partitions=partitions, settings=settings, checked=("cleanup.policy",)
    )
