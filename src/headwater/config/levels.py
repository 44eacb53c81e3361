"""The consistency levels of reads and changes."""

from __future__ import annotations

from enum import StrEnum


class Level(StrEnum):
    """What a read or a change promises, the strongest first. See ``docs/state.md``."""

    STRONG = "STRONG"
    """A read includes every change that was acknowledged before it began. A change returns once it
    was read back from the log as admitted.
    """
    BOUNDED = "BOUNDED"
    """A read is at most so old, or lacks at most so many versions."""
    CAUSAL = "CAUSAL"
    """A read includes everything that this process has read or changed before, and what that
    depends on.
    """
    EVENTUAL = "EVENTUAL"
    """A read goes to the end of the log as a broker tells it. A change returns once it was
    acknowledged; the same at BOUNDED and CAUSAL.
    """
    WEAK = "WEAK"
    """Nothing is waited for: a read returns what this process has, and a change returns at once."""

    @classmethod
    def _missing_(cls, value: object) -> Level | None:
        return cls.__members__.get(value.strip().upper()) if isinstance(value, str) else None


STRONG = Level.STRONG
BOUNDED = Level.BOUNDED
CAUSAL = Level.CAUSAL
EVENTUAL = Level.EVENTUAL
WEAK = Level.WEAK
