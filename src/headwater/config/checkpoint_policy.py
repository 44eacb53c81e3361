"""Checkpoint policies: when an agent gets automatic checkpoints, and how long all of them are kept.

They are part of the configuration, so that the compactor and retention use the same ones.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from fnmatch import fnmatchcase
from typing import TypedDict

from headwater.config.convert import DurationLike
from headwater.errors import ConfigError, describe

TRIGGERS = ("time", "state", "step", "hybrid")


class PolicySettings(TypedDict, total=False):
    """The fields of :class:`CheckpointPolicy` as keyword arguments; None unsets one."""

    enabled: bool | None
    trigger: str | None
    interval: DurationLike | None
    every_steps: int | None
    keep: DurationLike | None
    max_kept: int | None
    compress_after: DurationLike | None
    compression: str | None


_KEEP, _MAX_KEPT = timedelta(days=7), 20
_DEFAULT_LIMITS = {"keep": _KEEP, "max_kept": _MAX_KEPT}


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointPolicy:
    """When automatic checkpoints of an agent are created, and how its checkpoints are kept.

    ``docs/configuration.md#checkpoints`` describes the fields. The compactor and retention read the
    configured policies when they start.
    """

    enabled: bool = True
    """Whether agents get automatic checkpoints."""
    trigger: str = "time"
    """What causes one: ``time``, ``state`` (a new ``state.status``), ``step``, or ``hybrid`` (any
    of these).
    """
    interval: timedelta = timedelta(minutes=5)
    """For ``time``: how long to wait from the first change after the last checkpoint."""
    every_steps: int = 10
    """For ``step``: a checkpoint is due when ``state.step`` is a multiple of this."""
    keep: timedelta = _KEEP
    """How long checkpoints are kept; requested ones only if set."""
    max_kept: int = _MAX_KEPT
    """How many checkpoints an agent keeps, plus its newest; requested ones only if set."""
    compress_after: timedelta = timedelta(hours=1)
    """The age at which a checkpoint gets its own copy of the state."""
    compression: str = "by-size"
    """That copy's codec: ``by-size``, ``adaptive``, ``none``, ``gzip``, ``lz4`` or ``snappy``."""
    limits_on_requested: tuple[str, ...] = field(default=(), repr=False)
    """Which of ``keep`` and ``max_kept`` were set. Only these apply to *requested* checkpoints,
    which are manual ones, and milestones that no trigger has made. A limit that differs from its
    default counts as set; name one here if it was set to its default.
    """

    def __post_init__(self) -> None:
        limits = tuple(
            name
            for name, default in _DEFAULT_LIMITS.items()
            if name in self.limits_on_requested or getattr(self, name) != default
        )
        object.__setattr__(self, "limits_on_requested", limits)
        if self.trigger not in TRIGGERS:
            raise ConfigError(
                f"trigger must be one of {', '.join(TRIGGERS)}, not {describe(self.trigger)}"
            )
        if self.interval <= timedelta(0):
            raise ConfigError(f"interval must be positive, not {self.interval}")
        if self.every_steps < 1:
            raise ConfigError(f"every_steps must be at least 1, not {self.every_steps}")
        if self.max_kept < 1:
            raise ConfigError(
                f"max_kept must be at least 1, not {self.max_kept}: it spares the newest checkpoint"
            )
        for name in ("keep", "compress_after"):
            if getattr(self, name) < timedelta(0):
                raise ConfigError(f"{name} must not be negative: {getattr(self, name)}")
        if self.compression != "by-size":
            # Not for the default, because importing the codecs takes 10 ms.
            from headwater.wire.compression import check_codec

            check_codec(self.compression)

    @property
    def interval_ms(self) -> int | None:
        """Milliseconds between checkpoints; None if time does not trigger them."""
        if not self.enabled or self.trigger not in ("time", "hybrid"):
            return None
        return self.interval // timedelta(milliseconds=1)

    @property
    def looks_at_changes(self) -> bool:
        """Whether changes can trigger checkpoints."""
        return self.enabled and self.trigger != "time"


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointPolicies:
    """The policy of each agent: that of the first pattern that matches its id, else ``default``.

    In patterns, ``*`` matches any characters, ``?`` a single one, and ``[abc]`` one of several.
    """

    default: CheckpointPolicy = CheckpointPolicy()
    by_pattern: Mapping[str, CheckpointPolicy] = field(default_factory=dict)

    @property
    def all(self) -> tuple[tuple[str, CheckpointPolicy], ...]:
        """Each pattern with its policy, in the order in which they are tried."""
        return (*self.by_pattern.items(), ("*", self.default))

    def of(self, agent_id: str) -> CheckpointPolicy:
        """The policy of an agent."""
        for pattern, policy in self.by_pattern.items():
            if fnmatchcase(agent_id, pattern):
                return policy
        return self.default
