"""What belongs to an agent beside its state. Deletion, erasure, expiry and restores walk this list.

========== ===========================================================================
inbox      its id follows from the agent's; it is deleted after the agent
children   the runtime entry ``children``
attached   the runtime entry ``attached``: by id, whether only an erasure deletes it
========== ===========================================================================

A restore keeps these entries, and a fork gets only copies of its origin's conversations. Format 3
attaches nothing, so its threads and pages are found by the layout of
`headwater.ext.graph_threads.store`. Services cannot import that module, so this one repeats
the layout.

A *thread* is the state that holds a LangGraph thread, and its *pages* are further states with parts
of it. Its *layout* is the fields of its ``data`` that name them. A *format* is a version of the
stored data.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from typing import NamedTuple

import msgspec

from headwater.errors import ConfigError
from headwater.state.ids import IdLike, check_agent_id, prefixed_id
from headwater.state.model import Document
from headwater.state.runtime.entries import (
    RUNTIME,
    RuntimeDraft,
    reinstate_runtime,
    runtime_of,
    set_runtime,
)
from headwater.state.runtime.lifecycle import children_of, parent_of
from headwater.state.values.codec import shallow

ATTACHED = "attached"
RESTORED_RUN = "restored_run"
"""A runtime entry: run id and step of a restored state, until its graph has checked its thread."""
THREAD_PREFIX, PAGE_PREFIX, LAYOUT_KEY = "langgraph/", "langgraph-page/", "langgraph_layout"


class Relation(Enum):
    """How an id is related to its owner."""

    CHILD = "child"
    ATTACHED = "attached"
    THREAD = "thread"
    """The thread that the agent has if a hosted graph of format 3 ran under its id."""


class Belonging(NamedTuple):
    """An id that may belong to ``owner``."""

    agent_id: str
    relation: Relation
    owner: str

    def includes(self, document: Document) -> bool:
        """Whether the agent with this id, whose state is ``document``, really belongs to the owner.
        An unrelated agent may have the id.
        """
        if self.relation is Relation.CHILD:
            return parent_of(document) == self.owner
        if self.relation is Relation.THREAD:
            return LAYOUT_KEY in document["data"] and document["data"].get("host") == self.owner
        return True


def belongings_of(agent_id: str, document: Document, *, kept: bool = False) -> Iterator[Belonging]:
    """The ids that are deleted with an agent. ``kept`` adds the ids that only an erasure deletes.

    Children come first, since they may use the rest.
    """
    attached = attached_to(agent_id, document)
    relations = dict.fromkeys(children_of(document), Relation.CHILD)
    relations |= {name: Relation.ATTACHED for name, keep in attached.items() if kept or not keep}
    is_thread_or_page = agent_id.startswith((THREAD_PREFIX, PAGE_PREFIX))
    if kept and not is_thread_or_page:
        relations.setdefault(prefixed_id(THREAD_PREFIX, agent_id), Relation.THREAD)
    return (
        Belonging(name, relation, agent_id)
        for name, relation in relations.items()
        if name != agent_id
    )


def has_relatives(agent_id: str, document: Document) -> bool:
    """Whether deleting the agent can take several writes.

    Only its life entry, the summary of its lifecycle, shows that such a deletion has begun.
    So senders must read that entry for an agent with relatives, and need not for any other.
    """
    return bool(children_of(document) or parent_of(document) or attached_to(agent_id, document))


def attached_to(agent_id: str, document: Document) -> dict[str, bool]:
    """The ids that are attached to an agent. True marks an id that only an erasure deletes."""
    declared: dict[str, bool] = runtime_of(document).get(ATTACHED, {})
    return dict.fromkeys(_pages_in_layout(agent_id, document), False) | declared


def _is_thread(agent_id: str, document: Document) -> bool:
    """Whether the state is a LangGraph thread under its own id. That excludes an older release's
    fork of a thread, whose data name the original's pages.
    """
    data = document["data"]
    if LAYOUT_KEY not in data:
        return False
    return prefixed_id(THREAD_PREFIX, str(data.get("thread_id"))) == agent_id


def _pages_in_layout(agent_id: str, document: Document) -> list[str]:
    """The ids of the pages that a thread's data name; empty for any other state."""
    if not _is_thread(agent_id, document):
        return []
    data = document["data"]
    with suppress(LookupError, TypeError, msgspec.DecodeError):  # not written by a saver
        pages = msgspec.msgpack.decode(shallow(data["pages"]))
        names = [page[0] for page in pages]  # each page's entry begins with its id
        names.extend(data["loose"])
        return [name for name in names if str(name).startswith(PAGE_PREFIX)]
    return []


def thread_labels(agent_id: str, document: Document) -> dict[str, str]:
    """The labels that a thread's data list. Undoing its deletion must set them again, since a
    LangGraph saver assumes that they are set, and skips them.
    """
    return dict(document["data"].get("labels", ())) if _is_thread(agent_id, document) else {}


def keep_belongings(agent_id: str, document: Document, present: Document) -> None:
    """Attach to a restored state the pages that only the layout of ``present`` names.

    The restored layout lacks the newer pages, so a deletion would otherwise leave them behind.
    """
    known = attached_to(agent_id, document)
    for name, keep in attached_to(agent_id, present).items():
        if name not in known:
            entries = document["tool_contexts"].setdefault(RUNTIME, {})
            entries.setdefault(ATTACHED, {})[name] = keep


def note_restored_run(agent_id: str, document: Document, present: Document) -> None:
    """Set `RESTORED_RUN` if a hosted graph is restored to a point between two runs.

    Its thread is another state, which this restore does not rewind. The entry makes the graph check
    that the thread has not continued since. ``document`` must already have the runtime entries of
    ``present``.
    """
    has_thread = prefixed_id(THREAD_PREFIX, agent_id) in attached_to(agent_id, present)
    if not has_thread:
        return
    entries = document["tool_contexts"][RUNTIME]
    data = document["data"]
    is_between_runs = document["status"] in ("interrupted", "idle") and "run_id" in data
    if not is_between_runs:
        entries.pop(RESTORED_RUN, None)
    elif data != present["data"]:
        entries[RESTORED_RUN] = [data["run_id"], document["step"]]


def attach(draft: RuntimeDraft, agent_id: IdLike, keep: bool) -> None:
    """See ``StateView.attach``."""
    agent_id = check_agent_id(agent_id)
    if not isinstance(keep, bool):
        raise ConfigError("keep must be True or False")
    reinstate_runtime(draft)
    if ATTACHED not in runtime_of(draft.document):
        set_runtime(draft, ATTACHED, {})
    draft.tool_contexts[RUNTIME][ATTACHED][agent_id] = keep


def detach(draft: RuntimeDraft, agent_id: IdLike) -> None:
    """See ``StateView.detach``."""
    agent_id = check_agent_id(agent_id)
    reinstate_runtime(draft)
    if agent_id in runtime_of(draft.document).get(ATTACHED, ()):
        del draft.tool_contexts[RUNTIME][ATTACHED][agent_id]
