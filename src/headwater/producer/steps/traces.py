"""The traces that an agent's steps belong to, as W3C ``traceparent``. Written only while tracing.

They are stored in two runtime entries:

========== ===========================================================================
trace      the trace of the agent's start. A change that takes traced messages replaces
           it with the trace of the first one
traces     the trace of each spawn in the outbox, by the child's id
========== ===========================================================================
"""

from __future__ import annotations

from collections.abc import Iterable

from headwater.diagnostics.tracing import current_traceparent, link_to
from headwater.state.model import Document
from headwater.state.runtime.entries import RUNTIME, runtime_of, set_runtime
from headwater.state.runtime.inbox import InboxCursor, InboxDraft, StoredMessage
from headwater.state.runtime.lifecycle import REOPENED, wait_of
from headwater.state.runtime.spawns import OUTBOX, TRACES

TRACE = "trace"


def seal_traces(draft: InboxDraft) -> None:
    """At the end of a change, while tracing: store the traces of its messages and spawns."""
    if draft.taken and draft.source is not None:
        traces = [
            message.trace
            for message in draft.source.messages()
            if message.trace and message.id in draft.taken
        ]
        if traces:
            set_runtime(draft, TRACE, traces[0])
            link_to(traces)
    runtime = runtime_of(draft.document)
    untraced = [child for child in runtime.get(OUTBOX, ()) if child not in runtime.get(TRACES, ())]
    if untraced and (trace := current_traceparent()):
        entries = draft.tool_contexts[RUNTIME].setdefault(TRACES, {})
        entries.update(dict.fromkeys(untraced, trace))


def step_parent(document: Document, messages: Iterable[StoredMessage]) -> str:
    """The trace of the next step: that of the message which causes the step, if that has one, and
    otherwise the agent's own.
    """
    runtime = runtime_of(document)
    wait = wait_of(document)
    topics: tuple[str, ...] = ()  # any topic
    if wait is None:  # only a message that has reopened the agent can be the cause
        messages = (message for message in messages if message.id == runtime.get(REOPENED))
    elif wait.topics == ():  # it waits only for a time
        messages = ()
    elif wait.topics is not None:
        topics = wait.topics
    cause = next(InboxCursor.of(runtime).select(messages, topics), None)
    if cause is not None and cause.trace:
        return cause.trace
    return str(runtime.get(TRACE, ""))
