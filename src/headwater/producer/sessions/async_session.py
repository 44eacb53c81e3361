"""A session for asyncio: a thin layer that keeps blocking calls off the event loop."""

from __future__ import annotations

from datetime import datetime
from typing import Unpack

from headwater.concurrency.threads import in_session_thread, in_thread
from headwater.config.checkpoint_policy import PolicySettings
from headwater.config.convert import DurationLike, LevelLike
from headwater.log.checkpoints import Checkpoint
from headwater.producer.effects.ledger import AsyncEffectLedger
from headwater.producer.publish.markers import Metadata
from headwater.producer.publish.pending import Settled
from headwater.producer.sessions.change import Change
from headwater.producer.sessions.session import Restored, Session
from headwater.producer.sessions.unclaimed import UnclaimedSession
from headwater.recovery import Recovered
from headwater.recovery.history.time_travel import Moment
from headwater.state.drafts.draft import StateView
from headwater.state.model import AgentState


class AsyncSession:
    """An agent inside an ``async with``; see :class:`~headwater.Session`."""

    def __init__(self, session: Session | UnclaimedSession) -> None:
        self._session = session

    @property
    def recovered(self) -> Recovered:
        """What the session was opened with."""
        return self._session.recovered

    def _owner(self, call: str) -> Session:
        """The session, for a ``call`` that needs a claim. Raises if it has none."""
        if isinstance(self._session, UnclaimedSession):
            raise self._session._needs_claim(call)
        return self._session

    @property
    def agent_id(self) -> str:
        """The agent."""
        return self._session.agent_id

    @property
    def session_id(self) -> str:
        """The session."""
        return self._session.session_id

    @property
    def epoch(self) -> int:
        """The epoch in which this session owns the agent; 0 without a claim."""
        return self._session.epoch

    @property
    def version(self) -> int:
        """Version of the state, with the changes that are in flight."""
        return self._session.version

    @property
    def state(self) -> StateView:
        """The state, to be read; :meth:`change` changes it."""
        return self._session.state

    @property
    def state_hash(self) -> bytes:
        """The hash of the state."""
        return self._session.state_hash

    @property
    def size_bytes(self) -> int:
        """About what the state takes, packed; never less."""
        return self._session.size_bytes

    @property
    def exists(self) -> bool:
        """Whether the log knows the agent, as far as this session has read it."""
        return self._session.exists

    @property
    def ended(self) -> bool:
        """Whether every later call raises: released, fenced, or its connection closed."""
        return self._session.ended

    def now(self) -> datetime:
        """The time by which the agent's waits end, in UTC; a test can advance it."""
        return self._session.now()

    def copy(self) -> AgentState:
        """A plain copy of the state, the caller's to keep."""
        return self._session.copy()

    @property
    def effect(self) -> AsyncEffectLedger:
        """``async with agent.effect("send_invoice", key=...)``: a call that is made once."""
        return AsyncEffectLedger(self._session.effect)

    def change(
        self,
        *,
        level: LevelLike | None = None,
        expected_version: int | str | None = None,
    ) -> Change:
        """``async with agent.change() as state``: one event, all or nothing."""
        return self._session.change(level=level, expected_version=expected_version)

    async def replace(self, state: AgentState, *, level: LevelLike | None = None) -> None:
        """Make the state equal to ``state`` in one change."""
        await self._session._replace_async(state, level=level)

    async def checkpoint(
        self,
        type: str = "manual",  # noqa: A002 - the name that the log has for it
        label: str = "",
        metadata: Metadata | None = None,
        *,
        level: LevelLike | None = None,
        self_contained: bool = False,
    ) -> Checkpoint:
        """Make a checkpoint; see :meth:`Session.checkpoint`."""
        session = self._session
        return await session._call_locked_async(
            session._checkpoint, session._level_of(level), type, label, metadata, self_contained
        )

    async def set_checkpoint_policy(self, **settings: Unpack[PolicySettings]) -> None:
        """Override the configured policy; see :meth:`Session.set_checkpoint_policy`."""
        await in_thread(self._session.set_checkpoint_policy, **settings)

    async def restore(self, moment: Moment, *, reason: str = "") -> Restored:
        """Restore the state at ``moment``; see :meth:`Session.restore`."""
        owner = self._owner("restore()")
        return await owner._call_locked_async(owner._restore, moment, reason)

    async def flush(self) -> Settled:
        """Settle what is in flight; see :meth:`Session.flush`."""
        return await self._session._flush_async()

    async def refresh(self) -> bool:
        """Read what others have written; see :meth:`Session.refresh`."""
        if self._session._inbox.is_used:
            await in_session_thread(self._session._sync_inbox)
        return await self._session._call_locked_async(self._session._refresh)

    async def wait_for_message(self, *topics: str, timeout: DurationLike | None = None) -> bool:
        """Wait for an unread message; see :meth:`Session.wait_for_message`."""
        session, loop = self._session, self._session._loop
        wait = session._inbox.wait_async if loop is None else loop.wait_for_message_async
        return await wait(*session._message_wait(topics, timeout))

    def check_ownership(self) -> None:
        """Raise unless this session certainly owns the agent at this moment."""
        self._owner("check_ownership()").check_ownership()

    async def ensure_ownership(self) -> None:
        """:meth:`check_ownership`, but claim the agent again if the lease has lapsed."""
        await self._owner("ensure_ownership()")._ensure_ownership_async()

    async def release(self) -> None:
        """End the session; see :meth:`Session.release`."""
        await self._session._release_async()

    def release_soon(self) -> None:
        """Release the agent in the background, without waiting."""
        self._session.release_soon()

    async def delete(self, *, erase: bool = False) -> None:
        """Delete the agent; see :meth:`Session.delete`."""
        owner = self._owner("delete()")
        await owner._call_locked_async(owner._delete, erase)
