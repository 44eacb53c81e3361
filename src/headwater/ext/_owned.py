"""Attaches a conversation to the agent that writes it under its own id, so both are deleted."""

from __future__ import annotations

import asyncio
import threading

from headwater import ChangeRejected, InDoubt, Session, SessionClosed
from headwater.config.levels import EVENTUAL
from headwater.producer.sessions.current import enclosing_agents
from headwater.state.conversations import own_conversations
from headwater.state.runtime.belongings import ATTACHED, attach
from headwater.state.runtime.entries import runtime_of


def _owner_of(conversation_id: str) -> Session | None:
    """The agent that the caller works for, if the state with this id is its conversation."""
    for session in enclosing_agents():
        # A task may outlive the block in which it began.
        is_released = type(session._blocked) is SessionClosed and session._invalidated is None
        if not is_released and conversation_id in own_conversations(session.agent_id):
            return session
    return None


def attach_to_owner(conversation_id: str) -> None:
    """Before each write to a conversation. Raises if its agent is no longer the caller's, since
    the write could bring an erased conversation back.
    """
    if (owner := _owner_of(conversation_id)) is not None:
        _attach(owner, conversation_id, threading.current_thread())


async def attach_to_owner_async(conversation_id: str) -> None:
    """:func:`attach_to_owner` without blocking the event loop."""
    if (owner := _owner_of(conversation_id)) is not None:
        await asyncio.to_thread(_attach, owner, conversation_id, threading.current_thread())


def _attach(owner: Session, conversation_id: str, waiting: threading.Thread) -> None:
    """If the program waits for this call inside a change, the attachment joins that change."""
    owner.ensure_ownership()
    # If the program has attached it, its choice of `keep` stays.
    if conversation_id in runtime_of(owner._document).get(ATTACHED, ()):
        return
    holder = owner._mutex.first()
    if owner._is_draft_open and holder is not None and holder.caller is waiting:
        attach(owner._recorder, conversation_id, keep=False)
        return
    try:
        with owner.change(level=EVENTUAL) as state:
            state.attach(conversation_id)
    except InDoubt:
        owner.flush()  # raises if the change does not count
    except ChangeRejected:  # the open change waits through other threads or tasks
        if not owner._is_draft_open:
            raise
        attach(owner._recorder, conversation_id, keep=False)
