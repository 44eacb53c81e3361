"""Sessions of the OpenAI Agents SDK."""

from __future__ import annotations

import asyncio
import hashlib
import json
import sys
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple, TypeVar
from uuid import UUID

from headwater import AsyncClient, Client, Conflict, plain
from headwater.ext._common import agent_id, client_of, incompatible, needs_extra, upstream
from headwater.ext._unclaimed import read, update

with needs_extra("openai-agents"):
    from agents import OpenAIResponsesCompactionSession, SessionSettings, TResponseInputItem
    from agents.memory.session import await_session_mutation
    from agents.memory.session_settings import coerce_session_settings, resolve_session_limit

__all__ = ["HeadwaterSession"]

T = TypeVar("T")

_CompactionSnapshot = upstream("agents.memory.session:_CompactionSnapshot", "openai-agents")
_COMPACTION_HOOKS = "_get_compaction_snapshot", "_read_compaction_items", "_atomic_replace_items"


class _Seen(NamedTuple):
    """The conversation as a compaction has read it."""

    length: int
    digest: bytes

    @classmethod
    def of(cls, items: Sequence[Any]) -> _Seen:
        text = json.dumps([plain(item) for item in items], default=repr)
        return cls(len(items), hashlib.sha256(text.encode()).digest())


_compacting: ContextVar[tuple[str, _Seen] | None] = ContextVar("compacting", default=None)
"""The agent and conversation that this task's compaction began with."""


class HeadwaterSession:
    """A conversation's items, as the ``messages`` of the agent ``openai-agents/SESSION_ID``.

    Each call is atomic, also across processes. The object holds nothing: make one for each request.
    Without ``hw`` it uses the process's default connection.
    """

    def __init__(
        self,
        session_id: str | UUID,
        hw: Client | AsyncClient | None = None,
        *,
        session_settings: SessionSettings | dict[str, Any] | None = None,
    ) -> None:
        self.session_id = str(session_id)
        self.agent_id = agent_id("openai-agents/", session_id)
        self.session_settings: SessionSettings | None = coerce_session_settings(
            session_settings or {}
        )
        self._hw = None if hw is None else client_of(hw)

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        """The last ``limit`` items, oldest first; all for None, or below 0 as in SQLite."""
        limit = resolve_session_limit(limit, self.session_settings)
        if limit == 0:
            return []

        return await self._read(lambda state: _last(state, limit))

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        """Append all of the items or none. They come back as from JSON."""
        if isinstance(items, str | Mapping):
            raise TypeError("add_items takes a list of items: write add_items([item])")
        if copies := _as_json(items):
            await self._update(lambda state: state.messages.extend(copies))

    async def pop_item(self) -> TResponseInputItem | None:
        """Remove the last item and return it; None if there is none."""
        return await self._update(
            lambda state: plain(state.messages.pop()) if state.messages else None
        )

    async def clear_session(self) -> None:
        """Remove all items. Earlier versions stay until retention ends, or the agent is erased."""
        caller = sys._getframe(1).f_globals.get("__name__")
        if caller == OpenAIResponsesCompactionSession.__module__:
            _check_compaction_hooks()  # without them, the SDK clears and then adds
        await self._update(lambda state: state.messages and state.messages.clear())

    def close(self) -> None:
        """Do nothing: for code that was written for ``SQLiteSession``."""

    # The SDK's private hooks for compaction.

    async def _read_compaction_items(self, limit: int | None) -> tuple[list[Any], bool]:
        """The items to compact, and whether they are all. It replaces the SDK's cache, which lacks
        the writes of other processes.
        """
        if self._transforms_items:
            items = await self.get_items(limit)
            return items, limit is not None and len(items) < limit
        items, seen = await self._read_seen(resolve_session_limit(limit, self.session_settings))
        _compacting.set((self.agent_id, seen))
        return items, len(items) == seen.length

    async def _get_compaction_snapshot(
        self, limit: int, *, prune_prefix: Callable[[Any], bool] | None = None
    ) -> Any:
        """For compaction after a turn, which is skipped if the conversation changes meanwhile."""
        if self._transforms_items:
            return None
        items, seen = await self._read_seen(limit)

        async def replace_suffix(start: int, output: list[TResponseInputItem]) -> bool:
            first, copies = seen.length - len(items) + start, _as_json(output)

            def edit(state: Any) -> bool:
                if first >= seen.length or _Seen.of(state.messages) != seen:
                    return False
                state.messages[first:] = copies
                expired = 0
                while (
                    prune_prefix
                    and expired < first
                    and prune_prefix(plain(state.messages[expired]))
                ):
                    expired += 1
                del state.messages[:expired]
                return True

            return await self._update(edit)

        return _CompactionSnapshot(items, len(items) == seen.length, replace_suffix)

    async def _atomic_replace_items(self, items: list[TResponseInputItem]) -> bool:
        """For ``run_compaction``. Items that were added meanwhile stay, after the summary."""
        if self._transforms_items:
            return False
        _check_compaction_hooks()
        copies, began = _as_json(items), _compacting.get()
        # An EncryptedSession around the compaction session reads by itself.
        seen = began[1] if began and began[0] == self.agent_id else None

        def edit(state: Any) -> None:
            if seen and _Seen.of(state.messages[: seen.length]) != seen:
                raise Conflict(
                    f"session {self.session_id!r}: items were removed or compacted during this "
                    "compaction, so it has changed nothing; run it again"
                )
            state.messages[: seen.length if seen else None] = copies

        await self._update(edit)
        return True

    @property
    def _transforms_items(self) -> bool:
        """Whether a subclass may store other items than it is given. Hooks would bypass it."""
        own, base = type(self), HeadwaterSession
        return own.add_items is not base.add_items or own.get_items is not base.get_items

    async def _read_seen(self, limit: int | None) -> tuple[list[TResponseInputItem], _Seen]:
        return await self._read(lambda state: (_last(state, limit), _Seen.of(state.messages)))

    async def _read(self, select: Callable[[Any], T]) -> T:
        return await asyncio.to_thread(lambda: read(client_of(self._hw), self.agent_id, select))

    async def _update(self, edit: Callable[[Any], T]) -> T:
        writing = asyncio.to_thread(lambda: update(client_of(self._hw), self.agent_id, edit))
        return await await_session_mutation(writing)


def _last(state: Any, limit: int | None) -> list[TResponseInputItem]:
    return [] if limit == 0 else [plain(item) for item in state.messages[-max(limit or 0, 0) :]]


def _as_json(items: list[TResponseInputItem]) -> Any:
    return json.loads(json.dumps(list(items)))


def _check_compaction_hooks() -> None:
    """The SDK looks its hooks up by name, and does without those that it does not find."""
    methods = vars(OpenAIResponsesCompactionSession).values()
    codes = [method.__code__ for method in methods if hasattr(method, "__code__")]
    for hook in _COMPACTION_HOOKS:
        if not any(hook in code.co_consts or hook in code.co_names for code in codes):
            problem = f"compaction would not be atomic: the SDK no longer calls {hook}"
            raise incompatible(problem, "openai-agents")
