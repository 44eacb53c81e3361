"""The traces that an agent's steps belong to, as W3C ``traceparent``. Written only while tracing.

========== ===========================================================================
trace      that of its start, or of the first message of the last change that took traced ones
traces     that of each spawn in the outbox, by the child's id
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
    """At the end of a change, while tracing: note the traces of its messages and spawns."""
    if draft.taken and draft.source is not None:
        messages = draft.source.messages()
        if traces := [each.trace for each in messages if each.trace and each.id in draft.taken]:
            set_runtime(draft, TRACE, traces[0])
            link_to(traces)
    runtime = runtime_of(draft.document)
    spawned = [name for name in runtime.get(OUTBOX, ()) if name not in runtime.get(TRACES, ())]
    if spawned and (trace := current_traceparent()):
        entries = draft.tool_contexts[RUNTIME].setdefault(TRACES, {})
        entries.update(dict.fromkeys(spawned, trace))


def step_parent(document: Document, messages: Iterable[StoredMessage]) -> str:
    """The trace of the next step: that of the message which it is for, or else the agent's."""
    runtime, wait = runtime_of(document), wait_of(document)
    if wait is None:
        messages = (each for each in messages if each.id == runtime.get(REOPENED))
    elif wait.topics == ():
        messages = ()
    first = next(InboxCursor.of(runtime).select(messages, (wait and wait.topics) or ()), None)
    return (first and first.trace) or str(runtime.get(TRACE, ""))
