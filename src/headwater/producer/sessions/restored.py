"""The result of a restore."""

from __future__ import annotations

from dataclasses import dataclass, field

from headwater.recovery import Recovered


@dataclass(frozen=True, slots=True, kw_only=True)
class Restored:
    """What a restore did: ``target`` was restored, and the agent is at ``version`` now.

    ``before`` is the version that it was at, and ``checkpoint_id`` the checkpoint that keeps it;
    None where there was nothing to do. ``size_bytes`` is the size of the event's patch.
    """

    agent_id: str
    version: int
    before: int
    target: Recovered = field(repr=False)
    checkpoint_id: str | None = None
    size_bytes: int = 0

    @property
    def changed(self) -> bool:
        """Whether there was anything to restore."""
        return self.checkpoint_id is not None
