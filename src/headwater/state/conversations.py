"""The states in which the adapters keep conversations: their ids, and how to copy them.

A conversation belongs to an agent if the agent writes it under its own id. The adapter then
attaches it. Any other conversation may be shared, and belongs to no agent.

LangGraph's conversation is a *thread*, whose older history is in further states, its *pages*. The
OpenAI Agents SDK's is a *session*, and Pydantic AI's is a *record*.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from msgspec import msgpack

from headwater.state.ids import prefixed_id
from headwater.state.model import Document
from headwater.state.runtime.belongings import ATTACHED, LAYOUT_KEY, THREAD_PREFIX
from headwater.state.runtime.entries import RUNTIME
from headwater.state.runtime.ledger import LedgerEntries, RecordedEffect
from headwater.state.values.codec import copy_value, shallow

SESSION_PREFIX = "openai-agents/"
RECORD_PREFIX = "pydantic-ai/"
CONVERSATION_PREFIXES = THREAD_PREFIX, SESSION_PREFIX, RECORD_PREFIX
FORK_COPY = "copied_for_fork"
"""The key in ``data`` of a conversation that was copied with its agent. It holds the conversation's
id and version at that time.
"""
SESSION_WRITES = "durable_writes"
"""The key in ``data`` of an OpenAI Agents SDK session that holds the token and the result of each
of its last durable writes.
"""
SESSION_WRITES_KEPT = 100
TOKEN_EFFECT = "/token"
"""A part of the name of the effect that generates the token of a durable write."""
SDK_RESULT = "openai-agents.json"
"""The only key in the result of an effect of that SDK's adapter. Its value is JSON text."""


def own_conversations(agent_id: str) -> list[str]:
    """The ids of the states that hold an agent's conversation, one for each adapter."""
    return [prefixed_id(prefix, agent_id) for prefix in CONVERSATION_PREFIXES]


def scope_label(scope: str) -> dict[str, str]:
    """The label by which Pydantic AI's conversations of a scope are listed."""
    return {"pydantic-ai.scope": hashlib.sha256(scope.encode()).hexdigest()[:32]}


def self_name(agent_id: str, document: Document) -> tuple[str, str] | None:
    """The id's prefix, and the name that a LangGraph thread or a Pydantic AI conversation stores
    for itself. None for any other state, which can be copied without renaming.
    """
    data = document["data"]
    if LAYOUT_KEY in data and "thread_id" in data:
        return THREAD_PREFIX, data["thread_id"]
    record = data.get("record") if agent_id.startswith(RECORD_PREFIX) else None
    if isinstance(record, dict) and "conversation_id" in record:
        return RECORD_PREFIX, record["conversation_id"]
    return None


def renamed(prefix: str, document: Document, name: str) -> Document:
    """A copy of a conversation under another name. It is no `FORK_COPY`.

    A thread's copy also forgets the hosted agent that runs the original, and the pages that the
    original is writing or erasing.
    """
    copy: Document = copy_value(document)
    data = copy["data"]
    data.pop(FORK_COPY, None)
    if prefix == THREAD_PREFIX:  # `headwater.ext.graph_threads.store` describes these keys
        data.pop("host", None)
        data.pop("fence", None)
        data.update(thread_id=name, loose=[])
    elif prefix == RECORD_PREFIX and "record" in data:
        data["record"]["conversation_id"] = name
    return copy


def attach_copies(document: Document, attached: Mapping[str, bool]) -> None:
    """Attach copied conversations or pages to a document that is about to be written whole.

    ``attached`` has the ``keep`` of each by its id, as for ``state.attach``.
    """
    if attached:
        entries = document["tool_contexts"].setdefault(RUNTIME, {})
        entries.setdefault(ATTACHED, {}).update(attached)


def session_effects(session_id: str) -> str:
    """The text in the name of each effect of a durable session, given the id of its state."""
    digest = hashlib.sha256(json.dumps(session_id).encode()).hexdigest()
    return f"session/{digest[:16]}/"


def may_be_ahead(session: Document, fork: Document, source_id: str) -> bool:
    """Whether ``session`` may have a write from after the point that the fork's durable run has
    reached in the session ``source_id``. The fork would store that write again, so it is refused.
    """
    fork_calls = _session_calls(fork, source_id)
    fork_tokens = [call.result for call in fork_calls if TOKEN_EFFECT in call.name]
    session_tokens = _write_tokens(session)
    if not fork_tokens or not session_tokens:
        return False
    if session_tokens[-1] in fork_tokens:  # the fork has begun the session's last write
        return False
    # The last write is a later one if an earlier write is the fork's. The session may no longer
    # have the token of that earlier write.
    may_have_dropped_tokens = len(session_tokens) >= SESSION_WRITES_KEPT
    return may_have_dropped_tokens or any(token in fork_tokens for token in session_tokens)


def inherit_session_effects(fork: Document, source_id: str, copy_id: str, copy: Document) -> None:
    """Let a fork replay its origin's calls to the session ``source_id`` as calls to its own copy.

    The fork inherits the calls up to the token of the last write that the copy has. The token keeps
    that write from being stored twice. All later calls are made again.
    """
    entries = LedgerEntries(fork["tool_contexts"])
    source_part = session_effects(source_id)
    copy_part = session_effects(copy_id)
    tokens = _write_tokens(copy)
    calls = _session_calls(fork, source_id)
    while calls and calls[-1].result not in tokens:
        calls.pop()
    for call in calls:
        inherited = replace(
            call,
            key=call.key.replace(source_part, copy_part),
            name=call.name.replace(source_part, copy_part),
        )
        # The recorded inputs are dropped, because they include the old name.
        entries.put(inherited, entries.call_of(call)._replace(inputs=None))


def _write_tokens(session: Document) -> list[dict[str, str]]:
    """The tokens of a session's last durable writes, oldest first, as their effects' results."""
    return [{SDK_RESULT: json.dumps(token)} for token in session["data"].get(SESSION_WRITES, ())]


def _session_calls(document: Document, session_id: str) -> list[RecordedEffect]:
    """An agent's finished effects on one session."""
    name_part = session_effects(session_id)
    entries = LedgerEntries(document["tool_contexts"])
    return [effect for effect in entries.keyless() if effect.finished and name_part in effect.name]


def conversation_labels(document: Document) -> dict[str, str]:
    """The labels by which its adapter finds a conversation."""
    data = document["data"]
    if LAYOUT_KEY in data:
        return dict(data.get("labels", ()))
    scope = data.get("record", {}).get("scope")
    return {} if scope is None else scope_label(scope)


def page_ids(document: Document) -> list[str]:
    """The states that hold a thread's older history, oldest first; none for any other state."""
    return [page_id for page_id, *_ in _page_summaries(document)]


def replace_pages(thread: Document, new_ids: Mapping[str, str]) -> None:
    """Change a thread so that it refers to the copies of its pages."""
    summaries = [[new_ids[page_id], *rest] for page_id, *rest in _page_summaries(thread)]
    thread["data"]["pages"] = msgpack.encode(summaries)


def while_pages_are_copied(thread: Document) -> Document:
    """The thread to store while its pages are being copied. It is empty, and lists those pages as
    loose, so that a deletion reaches them. ``thread`` must have the ids of the copies already.
    """
    emptied = {
        "blocks": [],
        "pages": msgpack.encode([]),
        "carried": 0,
        "loose": page_ids(thread),
        "edition": thread["data"]["edition"] + "-empty",  # replacing blocks needs a new edition
    }
    copy: Document = copy_value(thread | {"data": thread["data"] | emptied})
    return copy


def _page_summaries(document: Document) -> list[list[Any]]:
    """The summary of each page of a thread, which begins with the page's id."""
    data = document["data"]
    if LAYOUT_KEY not in data or "pages" not in data:
        return []
    return msgpack.decode(shallow(data["pages"]), type=list[list[Any]])
