"""The agent that the running code works for, for libraries that are not passed its session."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from headwater.agent.session import Session

_current: ContextVar[Session | None] = ContextVar("headwater_agent", default=None)


def current_agent() -> Session | None:
    """The session of the running step, or of the innermost ``hw.agent()`` block with a claim; None
    outside of both. Asynchronous code wraps it: ``AsyncSession(session)``.

    It is a context variable: tasks and ``asyncio.to_thread`` inherit it, other threads do not.
    """
    return _current.get()


@contextmanager
def as_current(session: object) -> Iterator[None]:
    """Make a session the current agent within the block, which is one attempt at a step. Does
    nothing for a session without a claim.
    """
    if not isinstance(session, Session):
        yield
        return
    outer, attempt = _current.get(), session._effects.attempt
    _current.set(session)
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
        if _current.get() is session:
            _current.set(outer)
