"""Reads the state as it was before the open draft, for callers that must not see that draft.

A draft edits the document in place. A reader therefore copies the part that it needs, and applies
the draft's undo log to the copy.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol
from weakref import ref

from headwater.state.drafts.draft import Recorder
from headwater.state.drafts.loans import Place
from headwater.state.drafts.views import READ_ONLY, View
from headwater.state.model import Document
from headwater.state.undo import Undo, roll_back
from headwater.state.values.codec import copy_stored
from headwater.state.values.conversion import Types

Rewind = Callable[[Any, Undo], Any]
"""Copies a part of the document, and applies an undo log to the copy."""


class Drafting(Protocol):
    """What a reader needs of its session; see ``WorkingCopy``."""

    _is_draft_open: bool

    def _hide_draft(self, part: Any, rewind: Rewind) -> Any: ...

    def _own_draft(self) -> Recorder | None: ...

    def _read(self, read: Callable[[Any], Any], part: Any = None) -> Any: ...


class StateReader(Recorder):
    """The recorder behind ``agent.state``. Its views are live, and hide other callers' drafts."""

    __slots__ = ("_session",)

    def __init__(self, session: Drafting, document: Document, types: Types) -> None:
        super().__init__(document, READ_ONLY, types=types)
        self._session = ref(session)  # weak, so that a dropped session releases its agent

    def shown(self, container: Any) -> Any:
        """The container, or a shallow copy from before the draft."""
        session = self._session()
        if session is None or not session._is_draft_open:
            return container
        return session._hide_draft(container, container_before_draft)

    def whole(self, container: Any) -> Any:
        """The container with all its contents, without another caller's draft.

        Even if no draft is open, this is a deep copy: one may begin while the result is being read.
        """
        session = self._session()
        if session is None:
            return container
        if not session._is_draft_open:
            return session._read(copy_stored, container)
        if (draft := session._own_draft()) is not None:
            return draft.current(container)
        return session._hide_draft(container, before_draft)

    def show(self, stored: Any, place: Place, parent: View | None) -> Any:
        """Within its own change, a caller also sees its edits of inserted values."""
        session = self._session()
        if session is not None and session._is_draft_open:
            draft = session._own_draft()
            if draft is not None and draft.is_lent(stored):
                stored = draft.current(stored)
        return super().show(stored, place, parent)

    def load(self, stored: Any) -> Any:
        """A plain deep copy, as of one version."""
        session = self._session()
        load = self.types.load
        return load(stored) if session is None else session._read(load, stored)


def container_before_draft(container: Any, undo: Undo) -> Any:
    """A shallow copy of one container, with its own entries of ``undo`` applied."""
    copy = _copy_at_once(container)
    roll_back([(action, copy, *rest) for action, changed, *rest in undo if changed is container])
    return copy


def before_draft(part: Any, undo: Undo) -> Any:
    """A deep copy of ``part`` with ``undo`` applied. Neither is changed; scalars are shared."""
    # Each original is kept beside its copy, so that its id cannot be reused.
    copies: dict[int, tuple[Any, Any]] = {}

    def deep_copy(value: Any) -> Any:
        value_type = type(value)
        if value_type is tuple:
            return tuple(map(deep_copy, value))
        if value_type is not dict and value_type is not list and value_type is not set:
            return value
        if id(value) in copies:
            _, copy = copies[id(value)]
            return copy
        copy = _copy_at_once(value)
        copies[id(value)] = value, copy
        if value_type is not set:
            keys = copy if value_type is dict else range(len(copy))
            for key in keys:
                copy[key] = deep_copy(copy[key])
        return copy

    before = deep_copy(part)
    # The undo log is copied with the same table, so that its entries refer to the copies.
    roll_back(deep_copy(undo))
    return before


def _copy_at_once(container: Any) -> Any:
    """A shallow copy in one step, since another thread may be changing the container."""
    return type(container)(container)
