"""Sessions of the OpenAI Agents SDK."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Mapping
from typing import Any, TypeVar
from uuid import UUID

from headwater import AsyncClient, Client, plain
from headwater.ext._common import agent_id, client_of, needs_extra
from headwater.ext._unclaimed import read, update

with needs_extra("openai-agents"):
    from agents import SessionSettings, TResponseInputItem
    from agents.memory.session import await_session_mutation
    from agents.memory.session_settings import coerce_session_settings, resolve_session_limit

__all__ = ["HeadwaterSession"]

T = TypeVar("T")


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

        def last(state: Any) -> list[TResponseInputItem]:
            return [plain(item) for item in state.messages[-max(limit or 0, 0) :]]

        return await asyncio.to_thread(lambda: read(client_of(self._hw), self.agent_id, last))

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        """Append all of the items or none. They come back as from JSON."""
        if isinstance(items, str | Mapping):
            raise TypeError("add_items takes a list of items: write add_items([item])")
        if copies := json.loads(json.dumps(list(items))):
            await self._update(lambda state: state.messages.extend(copies))

    async def pop_item(self) -> TResponseInputItem | None:
        """Remove the last item and return it; None if there is none."""
        return await self._update(
            lambda state: plain(state.messages.pop()) if state.messages else None
        )

    async def clear_session(self) -> None:
        """Remove all items. Earlier versions stay until retention ends, or the agent is erased."""
        await self._update(lambda state: state.messages and state.messages.clear())

    def close(self) -> None:
        """Do nothing: for code that was written for ``SQLiteSession``."""

    async def _update(self, edit: Callable[[Any], T]) -> T:
        writing = asyncio.to_thread(lambda: update(client_of(self._hw), self.agent_id, edit))
        return await await_session_mutation(writing)
