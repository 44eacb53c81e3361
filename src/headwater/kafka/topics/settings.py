"""The rules for a topic's settings: how much each matters, overrides, and refusals. No I/O.

If the brokers refuse a required or overridden setting, the topic is not created. Any other refused
setting is left out. A wrong safeguard makes processes warn, and ``doctor`` report a problem.
``doctor`` warns about a wrong margin, a larger inherited tuning value, and an override that weakens
a required setting or a safeguard. ``doctor --fix`` corrects all but the required settings, and
``headwater up`` only inherited values.

An acknowledged record must be on two replicas, or on the disk. So a topic with one in-sync replica
needs ``flush.messages=1``, its own or the brokers'. Only the setting ``disk_sync`` waives that.

Erasure needs ``segment.ms`` and ``max.compaction.lag.ms``. If a provider refuses ``segment.ms``,
records stay until it closes the segment. If it enforces a minimum, override the setting in every
process, since each checks the topics::

    [topics]                          # all topics
    "segment.bytes" = 52428800
    "min.compaction.lag.ms" = ""      # neither set nor checked

    [topics.heartbeats]               # or HEADWATER_TOPICS_HEARTBEATS_SEGMENT_MS
    "segment.ms" = 14400000
"""

from __future__ import annotations

import math
from collections.abc import Generator, Iterable, Mapping
from dataclasses import dataclass, replace
from enum import IntEnum

from headwater.errors import ConfigError


class Need(IntEnum):
    """What follows from a wrong value."""

    TUNING = 0
    """More disk is used, or starts are slower."""
    MARGIN = 1
    """Slow readers have less time."""
    SAFEGUARD = 2
    """Data can be lost or refused in some circumstances."""
    DURABILITY = 3
    """A power cut loses acknowledged records: no process connects."""
    REQUIRED = 4
    """Data is lost in normal operation: no process connects."""


MIN_IN_SYNC, FLUSH = "min.insync.replicas", "flush.messages"
_RISKS = {
    "unclean.leader.election.enable": (Need.SAFEGUARD, "a failover can lose acknowledged records"),
    "min.insync.replicas": (Need.SAFEGUARD, "one broker's crash can lose acknowledged records"),
    "retention.bytes": (Need.SAFEGUARD, "the oldest records are deleted at that size"),
    "max.message.bytes": (Need.SAFEGUARD, "large records are refused"),
    "delete.retention.ms": (Need.SAFEGUARD, "a backup or a consumer can miss deletions"),
    "message.timestamp.type": (Need.SAFEGUARD, "a wrong clock goes unnoticed, and can delete data"),
    "min.compaction.lag.ms": (Need.MARGIN, "records can be compacted while they are being read"),
}
_FOR_ONE_TOPIC = ("cleanup.policy", "retention.ms", "retention.bytes")
"""A value that suits heartbeats would delete agents."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicSetting:
    """A setting for new topics. ``enough`` is a smaller value that will do for existing ones;
    ``overridden`` says that the value is the user's.
    """

    key: str
    value: str
    need: Need
    enough: str | None = None
    overridden: bool = False

    @property
    def is_optional(self) -> bool:
        """Whether to create the topic without it, if the brokers refuse it."""
        return self.need is not Need.REQUIRED and not self.overridden

    def accepts(self, found: str | None, *, inherited: bool) -> bool:
        """Whether a topic may have this value, its own or ``inherited`` from the brokers. None
        means that they do not report it.
        """
        is_suggestion = self.need is Need.TUNING and not self.overridden
        if found is None:
            return is_suggestion
        if is_suggestion:  # a topic's own value is its administrator's choice
            return not inherited or _amount(found) <= _amount(self.value)
        if _words(found) == _words(self.value):
            return True
        if self.need is Need.MARGIN and self.overridden:  # a larger one can delay erasures
            return False
        return self.need is not Need.TUNING and _amount(found) >= _amount(self.enough or self.value)


SYNC = TopicSetting(key=FLUSH, value="1", need=Need.DURABILITY)
"""Syncs before the acknowledgement. ``flush.ms=0`` does not: it is a background task's limit."""


def is_unsynced(values: Mapping[str, str | None], replication: int) -> bool:
    """Whether a topic with these settings is known to acknowledge what only one broker's memory
    holds. A service that reports no min ISR has its own way to store records.
    """
    if (in_sync := values.get(MIN_IN_SYNC)) is None:
        return False
    # Kafka 4 lowers the min ISR to the number of replicas.
    has_one = replication == 1 or in_sync == "1"
    return has_one and values.get(FLUSH) != SYNC.value


def _words(value: str) -> set[str]:
    return {word.strip() for word in value.lower().split(",")}


def _amount(value: str) -> float:
    """Infinite for Kafka's -1. For a word NaN, which is neither more nor less than anything."""
    try:
        return math.inf if value == "-1" else float(value)
    except ValueError:
        return math.nan


def need_of(key: str) -> Need:
    """How much a setting matters for a topic that does not require it."""
    return _RISKS[key][0] if key in _RISKS else Need.TUNING


def risk_of(key: str) -> str:
    """What a wrong value of a safeguard or margin can cause; empty for other settings."""
    return _RISKS[key][1] if key in _RISKS else ""


def overrides_for(
    topic: str, overrides: Mapping[str, str], topics: Iterable[str]
) -> dict[str, str]:
    """Those of ``Config.topics`` that apply to one of ``topics``: ``TOPIC.KEY``, else ``KEY``."""
    # A variable's name has no hyphens, and neither has any setting of Kafka's.
    dotted = {key.replace("-", "."): value for key, value in overrides.items()}
    own, *prefixes = (f"{name.replace('-', '.')}." for name in (topic, *topics))
    for key in _FOR_ONE_TOPIC:
        if key in dotted:
            raise ConfigError(
                f"topics: {key} for all topics would delete agents; name one, as heartbeats.{key}"
            )
    shared = {key: value for key, value in dotted.items() if not key.startswith(tuple(prefixes))}
    return shared | {k.removeprefix(own): value for k, value in dotted.items() if k.startswith(own)}


def override(settings: Iterable[TopicSetting], values: Mapping[str, str]) -> list[TopicSetting]:
    """The settings with the user's values. An empty value removes its setting."""
    merged = {setting.key: setting for setting in settings}
    for key, value in values.items():
        usual = merged.get(key) or TopicSetting(key=key, value=value, need=Need.TUNING)
        merged[key] = replace(usual, value=value, enough=None, overridden=True)
    return [setting for setting in merged.values() if setting.value]


Negotiation = Generator[list[TopicSetting], str | None, list[TopicSetting]]


def negotiate(settings: list[TopicSetting], refusal: str | None) -> Negotiation:
    """Find the settings that brokers accept, after their ``refusal`` of all of them together.

    Yields proposals, and receives for each the text of its refusal, or None. Returns the accepted
    one or, if there is none, the smallest. A policy may name one setting, all allowed ones or none,
    so its text only decides what is removed first, and what was removed is proposed again.
    """
    removed = []
    while refusal is not None:
        optional = [setting for setting in settings if setting.is_optional]
        if not optional:
            return settings
        named = [setting for setting in optional if setting.key in refusal]
        removed.append(min(named or optional, key=lambda setting: setting.need))
        settings = [setting for setting in settings if setting not in removed]
        refusal = yield settings
    for setting in reversed(removed[:-1]):
        if (yield [*settings, setting]) is None:
            settings = [*settings, setting]
    return settings
