"""The state before a draft, for callers that must not see the draft."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol
from weakref import ref

from headwater.state.drafts.draft import Recorder
from headwater.state.drafts.loans import Place
from headwater.state.drafts.views import READ_ONLY, View
from headwater.state.model import Document
from headwater.state.patch import Undo, roll_back
from headwater.state.values.codec import copy_stored
from headwater.state.values.conversion import Types

Rewind = Callable[[Any, Undo], Any]


class Drafting(Protocol):
    """What a reader needs of its session."""

    _open: bool

    def _hide_draft(self, part: Any, rewind: Rewind) -> Any: ...

    def _own_draft(self) -> Recorder | None: ...

    def _read(self, read: Callable[[Any], Any], part: Any = None) -> Any: ...


class StateReader(Recorder):
    """Behind ``agent.state``: its views are live, and show no draft of another caller."""

    __slots__ = ("_session",)

    def __init__(self, session: Drafting, document: Document, types: Types) -> None:
        super().__init__(document, READ_ONLY, types=types)
        self._session = ref(session)  # a session that is dropped releases its agent

    def shown(self, container: Any) -> Any:
        """The container, or a shallow copy from before the draft."""
        session = self._session()
        if session is None or not session._open:
            return container
        return session._hide_draft(container, container_before_draft)

    def whole(self, container: Any) -> Any:
        """A deep copy, from before an open draft: another may begin while it is being read."""
        session = self._session()
        if session is None:
            return container
        if not session._open:
            return session._read(copy_stored, container)
        if (draft := session._own_draft()) is not None:
            return draft.current(container)
        return session._hide_draft(container, before_draft)

    def show(self, stored: Any, place: Place, parent: View | None) -> Any:
        """Within its own change, a caller also sees its edits of inserted values."""
        session = self._session()
        draft = session._own_draft() if session is not None and session._open else None
        if draft is not None and draft.is_lent(stored):
            stored = draft.current(stored)
        return super().show(stored, place, parent)

    def load(self, stored: Any) -> Any:
        """A plain deep copy, as of one version."""
        session, load = self._session(), self.types.load
        return load(stored) if session is None else session._read(load, stored)


def container_before_draft(container: Any, undo: Undo) -> Any:
    """A shallow copy of one container, with its own entries of ``undo`` applied."""
    copy = _copy_at_once(container)
    roll_back([(kind, copy, *rest) for kind, changed, *rest in undo if changed is container])
    return copy


def before_draft(part: Any, undo: Undo) -> Any:
    """A deep copy of ``part`` with ``undo`` applied. Neither is changed; scalars are shared."""
    copies: dict[int, tuple[Any, Any]] = {}  # with the original, whose id must stay taken

    def copied(value: Any) -> Any:
        kind = type(value)
        if kind is tuple:
            return tuple(map(copied, value))
        if kind is not dict and kind is not list and kind is not set:
            return value
        if id(value) not in copies:
            copy = _copy_at_once(value)
            copies[id(value)] = value, copy
            if kind is not set:
                for key in copy if kind is dict else range(len(copy)):
                    copy[key] = copied(copy[key])
        return copies[id(value)][1]

    before = copied(part)
    roll_back(copied(undo))
    return before


def _copy_at_once(container: Any) -> Any:
    """Another thread may be changing it."""
    return type(container)(container)
