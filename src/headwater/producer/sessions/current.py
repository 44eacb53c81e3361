"""The agent that the running code works for, for libraries that are not passed its session."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from headwater.producer.sessions.session import Session

_enclosing: ContextVar[tuple[Session, ...]] = ContextVar("headwater_agent", default=())
"""The sessions of the running step and of the open blocks, the innermost first."""


def current_agent() -> Session | None:
    """The session of the running step, or of the innermost ``hw.agent()`` block with a claim; None
    outside of both. Asynchronous code wraps it: ``AsyncSession(session)``.

    It is a context variable: tasks and ``asyncio.to_thread`` inherit it, other threads do not.
    """
    sessions = _enclosing.get()
    return sessions[0] if sessions else None


def enclosing_agents() -> tuple[Session, ...]:
    """The current agent, followed by the agents of the blocks and the step around it."""
    return _enclosing.get()


@contextmanager
def as_current(session: object) -> Iterator[None]:
    """Make a session the current agent within the block, which is one attempt at a step. Does
    nothing for a session without a claim.
    """
    if not isinstance(session, Session):
        yield
        return
    outer = _enclosing.get()
    attempt = session._effects.attempt
    # Ended sessions are dropped, or a chain of tasks that each begin in a block would keep all.
    still_open = [enclosing for enclosing in outer if not enclosing.ended]
    _enclosing.set((session, *still_open))
    try:
        attempt.begin()
        yield
    except BaseException as error:
        attempt.end(error)
        raise
    else:
        attempt.end(None)
    finally:
        # Not reset(), which raises if a web framework ends the block in another context.
        if current_agent() is session:
            _enclosing.set(outer)
