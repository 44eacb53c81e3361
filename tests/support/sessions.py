"""What tests of sessions do again and again."""

from __future__ import annotations

from headwater.config.levels import Level
from headwater.producer.sessions.session import Session
from headwater.producer.sessions.unclaimed import UnclaimedSession


def append(
    session: Session | UnclaimedSession, value: object, *, level: Level | None = None
) -> int:
    """One change that appends a message; the version that it makes."""
    with session.change(level=level) as state:
        state.messages.append(value)
    return session.version
