"""Pydantic AI's conversations, one agent each.

``data["record"]`` is the record as JSON values. ``messages`` has the entries of all branches, each
a message with ``entry_id`` and ``parent_id`` added. A fork copies its entries, so that erasing a
conversation affects no other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from pydantic import TypeAdapter
from pydantic_ai.conversation_store import (
    ConversationConflict,
    ConversationDetails,
    ConversationEntry,
    ConversationRecord,
    ConversationStore,
)
from pydantic_ai.messages import ModelMessagesTypeAdapter

from headwater import AsyncClient, Client, plain
from headwater.ext._bounded import bounded
from headwater.ext._common import agent_id, client_of
from headwater.ext._owned import attach_to_owner_async
from headwater.ext._unclaimed import read, update
from headwater.state.conversations import RECORD_PREFIX, scope_label

T = TypeVar("T")
_Entry = dict[str, Any]

_RECORDS = TypeAdapter(ConversationRecord)
_last_read: ContextVar[str | None] = ContextVar("headwater_conversation", default=None)
"""The base class reads a record, and then asks for its entries by their id alone."""


class HeadwaterConversationStore(ConversationStore):
    """Keeps each conversation in the agent ``pydantic-ai/CONVERSATION_ID``; ``delete`` erases it.

    Safe across processes. Without ``hw`` it uses the process's default connection.

    Notes:
    - A conversation that an agent saves under its own id is attached to that agent.
    - ``fork`` copies the entries with their ids, and they outlast a deletion of the original.
    - A scope is stored as a label. ``list_conversations`` reads every conversation in the scope, or
      all of them if you pass none.
    - ``read_entry`` searches all conversations, unless this task has just read the right one.
    """

    def __init__(self, hw: Client | AsyncClient | None = None) -> None:
        self._hw = None if hw is None else client_of(hw)

    def agent_id(self, conversation_id: str) -> str:
        """The id of the agent that holds a conversation, as for ``state.attach``."""
        return agent_id(RECORD_PREFIX, conversation_id)

    async def _call(self, function: Callable[..., T], *arguments: Any) -> T:
        return await asyncio.to_thread(lambda: function(client_of(self._hw), *arguments))

    async def read_record(self, conversation_id: str) -> ConversationRecord | None:
        """The conversation's record, if it has one."""
        _last_read.set(name := agent_id(RECORD_PREFIX, conversation_id))
        return await self._call(read, name, _record)

    async def read_records(
        self, *, scope: str | None = None, limit: int | None = None
    ) -> Sequence[ConversationRecord]:
        """The records of a scope, or all, newest first. Reads each of these conversations."""
        return (await self._call(_records, scope))[:limit]

    async def read_history(
        self, head_id: str | None, *, limit: int | None = None
    ) -> list[ConversationEntry]:
        """The entries up to ``head_id``. Searches all conversations, unless it is in the one that
        this task has read last.
        """
        return [] if head_id is None else await self._call(_history, head_id, limit)

    async def read_entry(self, entry_id: str) -> ConversationEntry:
        """One entry; see :meth:`read_history`. Raises :class:`KeyError`."""
        return (await self.read_history(entry_id, limit=1))[0]

    async def write_record(
        self,
        record: ConversationRecord,
        *,
        new_entries: Sequence[ConversationEntry] = (),
        expected_revision: str | None,
    ) -> None:
        """Store record and entries in one change, if the revision is the expected one."""
        await attach_to_owner_async(self.agent_id(record.conversation_id))
        await self._call(_write, record, list(map(_dump, new_entries)), expected_revision)

    async def write_details(
        self,
        conversation_id: str,
        details: ConversationDetails,
        *,
        expected_revision: str,
        expected: ConversationDetails | None = None,
    ) -> ConversationRecord:
        """Change title or metadata, and keep the revision."""

        def edit(state: Any) -> ConversationRecord:
            stored = _expect(state, conversation_id, expected_revision)
            if not stored or any(getattr(stored, k) != v for k, v in (expected or {}).items()):
                raise ConversationConflict(conversation_id)
            _put(state, changed := replace(stored, **details))
            return changed

        return await self._call(update, agent_id(RECORD_PREFIX, conversation_id), edit)

    async def delete_record(self, conversation_id: str, *, expected_revision: str) -> None:
        """Erase the conversation with all its versions. Its forks keep their copies."""
        await self._call(_erase, conversation_id, expected_revision)


def _record(state: Any) -> ConversationRecord | None:
    stored = state.data.get("record")
    return None if stored is None else _RECORDS.validate_python(plain(stored))


def _put(state: Any, record: ConversationRecord) -> None:
    stored = state.data.setdefault("record", {})
    for name, value in _RECORDS.dump_python(bounded(record), mode="json").items():
        if name not in stored or repr(plain(stored[name])) != repr(value):  # 1 is not True
            stored[name] = value


def _expect(state: Any, conversation_id: str, revision: str | None) -> ConversationRecord | None:
    stored = _record(state)
    if (stored and stored.revision) != revision:
        raise ConversationConflict(conversation_id)
    return stored


def _set_scope(hw: Client, name: str, record: ConversationRecord | None) -> None:
    if record is not None and record.scope is not None:
        hw.set_labels(name, {**hw.labels(name), **scope_label(record.scope)})


def _agents(hw: Client, scope: str | None = None) -> Iterator[str]:
    found = hw.agents() if scope is None else hw.agents(labels=scope_label(scope))
    return (name for name in found if name.startswith(RECORD_PREFIX))


def _records(hw: Client, scope: str | None) -> list[ConversationRecord]:
    found = (read(hw, name, _record) for name in list(_agents(hw, scope)))
    kept = (each for each in found if each and scope in (None, each.scope))
    return sorted(kept, key=lambda each: each.updated_at, reverse=True)


def _write(
    hw: Client, record: ConversationRecord, entries: list[_Entry], revision: str | None
) -> None:
    name = agent_id(RECORD_PREFIX, record.conversation_id)
    base_id = entries[0]["parent_id"] if entries else record.head_id
    if revision is None and base_id is not None:  # a fork
        entries = [*_find_branch(hw, base_id), *entries]
    if revision is None:
        _set_scope(hw, name, record)  # first, so that a crash leaves no conversation unlisted

    def edit(state: Any) -> None:
        stored = _expect(state, record.conversation_id, revision) or record
        state.messages.extend(entries)
        for needed in {base_id, record.head_id} - {None}:
            if not any(entry["entry_id"] == needed for entry in reversed(state.messages)):
                raise ConversationConflict(record.conversation_id)
        _put(state, replace(record, title=stored.title, metadata=stored.metadata))

    try:
        update(hw, name, edit)
    except ConversationConflict:
        if revision is None:  # the conversation that has this id may have another scope
            _set_scope(hw, name, read(hw, name, _record))
        raise


def _erase(hw: Client, conversation_id: str, revision: str) -> None:
    name = agent_id(RECORD_PREFIX, conversation_id)
    check = partial(_expect, conversation_id=conversation_id, revision=revision)
    read(hw, name, check)  # a claim would create an unknown agent
    with hw.agent(name) as agent:
        check(agent.state)
        agent.delete(erase=True)


def _history(hw: Client, head_id: str, limit: int | None) -> list[ConversationEntry]:
    if not (branch := _find_branch(hw, head_id)):
        raise KeyError(head_id)
    return list(map(_load, branch if limit is None else branch[max(len(branch) - limit, 0) :]))


def _find_branch(hw: Client, head_id: str) -> list[_Entry]:
    select = partial(_branch, head_id)
    if (likely := _last_read.get()) and (found := read(hw, likely, select)):
        return found
    return next(filter(None, (read(hw, name, select) for name in list(_agents(hw)))), [])


def _branch(head_id: str | None, state: Any) -> list[_Entry]:
    found = []
    for entry in reversed(state.messages):  # a parent precedes its children
        if entry["entry_id"] == head_id:
            found.append(plain(entry))
            head_id = entry["parent_id"]
    return found[::-1]


def _dump(entry: ConversationEntry) -> _Entry:
    (message,) = ModelMessagesTypeAdapter.dump_python([bounded(entry.message)], mode="json")
    return {**message, "entry_id": entry.id, "parent_id": entry.parent_id}


def _load(entry: _Entry) -> ConversationEntry:
    ids = {"id": entry.pop("entry_id"), "parent_id": entry.pop("parent_id")}
    return ConversationEntry(message=ModelMessagesTypeAdapter.validate_python([entry])[0], **ids)
