"""Headwater's own data about an agent, such as which messages it took: a map in ``tool_contexts``.

It belongs to the agent, not to a version of its state. A restore, a replacement and a repair keep
it; a copy of the state under another id does not get it. `headwater.state.runtime.kept_calls` then
adjusts the entries about calls.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Protocol

from headwater.errors import PathItem
from headwater.state.model import Document
from headwater.state.patch import Op, PatchError, apply_patch
from headwater.state.values.codec import copy_value
from headwater.state.values.conversion import Stored

RUNTIME = "headwater.runtime"
NEXT = "next"
"""What the agent does after its step. A restore takes this entry from the past, and the next."""
FAILING = "failing"
"""Why the agent has failed, until its ``on_failure`` has ended."""
UNDOES = "undoes"
"""True once a node has had the agent whose class has ``on_failure``."""
CANCELLED = "cancelled"
"""With this entry, a restore keeps `NEXT`, too."""
DEFERRED = "deferred"
"""The messages that are answered later."""

OWN_PREFIX = "headwater."
"""Begins the keys of Headwater's own entries in ``tool_contexts`` and ``metadata``."""

_FIELD = "tool_contexts"


class RuntimeDraft(Protocol):
    """What this module needs of a `Recorder`."""

    document: Document
    runtime: dict[str, Any] | None

    @property
    def tool_contexts(self) -> Any:
        """That field as the document has it, to be changed."""


def is_reserved(place: Sequence[PathItem]) -> bool:
    """Whether a place is within Headwater's own entries, whose code reads the document directly."""
    has_reserved_keys = place[0] in (_FIELD, "metadata")
    return has_reserved_keys and len(place) > 1 and str(place[1]).startswith(OWN_PREFIX)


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
    """Undo it if the program has replaced or removed the map as a whole in this draft."""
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
    """`keep_runtime` for a state of the agent's past."""
    past = runtime_of(document)
    keep_runtime(document, current)
    if (entries := document[_FIELD].get(RUNTIME)) is None or CANCELLED in entries:
        return
    for name in (NEXT, FAILING):
        if name in past:
            entries[name] = past[name]
        else:
            entries.pop(name, None)


def replay_runtime(document: Document, patches: Iterable[Sequence[Op]]) -> None:
    """Apply the changes of the entries alone, of patches that may not apply to this document."""
    for op in (op for patch in patches for op in patch):
        if list(op[1][:2]) == [_FIELD, RUNTIME]:
            document[_FIELD].setdefault(RUNTIME, {})
            with suppress(PatchError):  # it changes an entry that was lost before
                apply_patch(document, [op])
