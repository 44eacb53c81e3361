"""A transaction for asyncio: a thin layer that keeps blocking calls off the event loop."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from types import TracebackType
from typing import Self

from confluent_kafka import Consumer, Message

from headwater.concurrency.threads import in_session_thread, in_thread
from headwater.errors import HeadwaterError
from headwater.kafka.produce.user_records import RecordData, RecordHeaders
from headwater.log.records import IdLike
from headwater.producer.messages.session_inbox import on_node_loop
from headwater.producer.sessions.async_session import AsyncSession
from headwater.producer.sessions.session import Session
from headwater.producer.transactions.transaction import Transaction
from headwater.state.drafts.draft import StateView


class AsyncTransaction:
    """``async with hw.transaction() as tx``; see :class:`Transaction`."""

    def __init__(self, transaction: Transaction) -> None:
        self.transaction = transaction
        """The underlying synchronous transaction, for use on threads."""
        self._joining = asyncio.Lock()
        """Lets one task at a time join a session: all ask for its mutex as the same holder."""

    @property
    def committed(self) -> bool | None:
        """Whether the transaction counts; None before its end, and while that is not known."""
        return self.transaction.committed

    async def change(
        self, agent: IdLike | AsyncSession, *, session: IdLike | None = None
    ) -> StateView:
        """The state of an agent, to be changed until the block ends."""
        target = agent._session if isinstance(agent, AsyncSession) else agent
        if not isinstance(target, Session):  # an agent without an owner
            state = await in_thread(self.transaction.change, target, session=session)
            if on_node_loop.get():
                # `len` loads the inbox, so that a later `take` does not block the node's loop. An
                # error is left to the call that needs messages.
                with suppress(HeadwaterError):
                    await in_session_thread(len, state.inbox)
            return state
        async with self._joining:
            try:
                # The wait for the session's mutex happens on the loop. Otherwise waiting tasks
                # could occupy all threads, which the mutex's holder needs.
                await target._reserve(self.transaction)
                return await target._on_thread(self.transaction.change, target)
            finally:
                # A cancellation may have come after the mutex was reserved, and before the join.
                self.transaction._leave_unless_member(target)

    def version_of(self, agent_id: IdLike) -> int:
        """The version that an agent, which was changed, will have."""
        return self.transaction.version_of(agent_id)

    def send(
        self,
        topic: str,
        value: RecordData,
        key: RecordData = None,
        *,
        partition: int = -1,
        headers: RecordHeaders = None,
    ) -> None:
        """Write a record to any topic; see :meth:`Transaction.send`."""
        self.transaction.send(topic, value, key, partition=partition, headers=headers)

    def consume(self, consumer: Consumer, *messages: Message) -> None:
        """Commit the offsets behind ``messages``; see :meth:`Transaction.consume`."""
        self.transaction.consume(consumer, *messages)

    def abandon(self) -> None:
        """End the transaction before its commit, and take back all drafts."""
        self.transaction.abandon()

    async def commit(self) -> None:
        """Make everything happen; see :meth:`Transaction.commit`."""
        try:
            await in_session_thread(self.transaction.commit)
        finally:
            self.abandon()  # a cancellation may have come before a thread was free

    async def settle(self) -> bool:
        """Whether the transaction was committed; see :meth:`Transaction.settle`."""
        return await in_thread(self.transaction.settle)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error_type is None:
            await self.commit()
            return
        self.abandon()
        if isinstance(error, Exception):
            # On a thread, since it may read the agents again, and raise Conflict instead.
            await in_session_thread(self.transaction.__exit__, error_type, error, trace)
