"""The traces that an agent's steps belong to, as W3C ``traceparent``. Written only while tracing.

========== ===========================================================================
trace      that of its start, or of the first message of the last traced ``take``
traces     that of each spawn in the outbox, by the child's id
========== ===========================================================================
"""

from __future__ import annotations

from collections.abc import Iterable

from headwater.state.inbox import TRACE, InboxCursor, StoredMessage
from headwater.state.life import REOPENED, wait_of
from headwater.state.model import Document
from headwater.state.runtime import runtime_of


def step_parent(document: Document, messages: Iterable[StoredMessage]) -> str:
    """The trace of the next step: that of the message which it is for, or else the agent's."""
    runtime, wait = runtime_of(document), wait_of(document)
    if wait is None:
        messages = (each for each in messages if each.id == runtime.get(REOPENED))
    elif wait.topics == ():
        messages = ()
    first = next(InboxCursor.of(runtime).select(messages, (wait and wait.topics) or ()), None)
    return (first and first.trace) or str(runtime.get(TRACE, ""))
