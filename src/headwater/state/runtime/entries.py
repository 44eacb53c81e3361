"""Headwater's own data about an agent, such as which messages it took: a map in ``tool_contexts``.

These *runtime entries* belong to the agent, not to a version of its state. A restore, a replacement
and a repair keep them; a copy of the state under another id does not get them.
`headwater.state.runtime.kept_calls` then adjusts the entries about calls. As exceptions, a restore
rewinds `NEXT` and `FAILING`, and a copy inherits the names of the asked questions.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, Protocol

from headwater.errors import PathItem
from headwater.state.model import Document
from headwater.state.patch import Op, PatchError, apply_patch
from headwater.state.values.codec import copy_value
from headwater.state.values.conversion import Stored

RUNTIME = "headwater.runtime"
NEXT = "next"
"""What the agent does after its step. A restore rewinds this entry, and `FAILING`."""
FAILING = "failing"
"""Why the agent has failed, until its ``on_failure`` has ended."""
UNDOES = "undoes"
"""True once a node has hosted the agent with a class that has ``on_failure``."""
CANCELLED = "cancelled"
"""The reason of the agent's cancellation. With this entry, a restore rewinds no entry."""
DEFERRED = "deferred"
"""The messages that are answered later."""

OWN_PREFIX = "headwater."
"""The prefix of the keys of Headwater's own entries in ``tool_contexts`` and ``metadata``."""

_FIELD = "tool_contexts"


class RuntimeDraft(Protocol):
    """What this module needs of a `Recorder`."""

    document: Document
    runtime: dict[str, Any] | None
    """The map of the entries as Headwater last set it. If the document has another object there,
    the program has replaced the map.
    """

    @property
    def tool_contexts(self) -> Any:
        """A view of the document's ``tool_contexts`` that records changes."""


def is_reserved(place: Sequence[PathItem]) -> bool:
    """Whether a path leads into Headwater's own entries, which are read without a view."""
    has_reserved_keys = place[0] in (_FIELD, "metadata")
    return has_reserved_keys and len(place) > 1 and str(place[1]).startswith(OWN_PREFIX)


def is_runtime_entry(place: Sequence[PathItem]) -> bool:
    """Whether a path names one entry. An assignment to it must be one SET, from which the compactor
    and a repair read the entry without the state.
    """
    return len(place) == 3 and place[1] == RUNTIME and place[0] == _FIELD


def runtime_of(document: Document) -> Mapping[str, Any]:
    """The entries by name, in their stored forms."""
    entries = document[_FIELD].get(RUNTIME)
    return entries if type(entries) is dict else {}


def set_runtime(draft: RuntimeDraft, name: str, value: Any) -> None:
    """Set an entry; None removes it."""
    reinstate_runtime(draft)
    contexts = draft.tool_contexts
    if value is not None:
        entries = contexts.setdefault(RUNTIME, {})
        draft.runtime = draft.document[_FIELD][RUNTIME]
        entries[name] = value
    elif name in runtime_of(draft.document):
        del contexts[RUNTIME][name]


def reinstate_runtime(draft: RuntimeDraft) -> None:
    """Put the map back if the program has replaced or removed it as a whole in this draft."""
    if draft.document[_FIELD].get(RUNTIME) is draft.runtime:
        return
    if draft.runtime is None:
        del draft.tool_contexts[RUNTIME]
    else:
        draft.tool_contexts[RUNTIME] = Stored(draft.runtime)
        draft.runtime = draft.document[_FIELD][RUNTIME]


def keep_runtime(document: Document, current: Document) -> None:
    """Give a document that replaces ``current`` the entries of ``current``, and no others."""
    if RUNTIME in current[_FIELD]:
        document[_FIELD][RUNTIME] = copy_value(current[_FIELD][RUNTIME])
    else:
        document[_FIELD].pop(RUNTIME, None)


def restore_runtime(document: Document, current: Document) -> None:
    """Give a restored document the entries of ``current``, but its own `NEXT` and `FAILING`.

    If ``current`` is cancelled, these two come from it as well: a restore undoes no cancellation.
    """
    past = runtime_of(document)
    keep_runtime(document, current)
    entries = document[_FIELD].get(RUNTIME)
    if entries is None or CANCELLED in entries:
        return
    for name in (NEXT, FAILING):
        if name in past:
            entries[name] = past[name]
        else:
            entries.pop(name, None)


def replay_runtime(document: Document, patches: Iterable[Sequence[Op]]) -> None:
    """For a repair: apply only the operations on runtime entries. The patches as a whole need not
    apply to this document.
    """
    for op in chain.from_iterable(patches):
        path = op[1]
        if list(path[:2]) == [_FIELD, RUNTIME]:
            document[_FIELD].setdefault(RUNTIME, {})
            with suppress(PatchError):  # the operation changes an entry that was lost before
                apply_patch(document, [op])
