"""Reads a hosted graph's messages from another process, without writing."""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from langgraph.pregel import Pregel

from headwater import CodeMismatch
from headwater.ext.graph_threads.history import ThreadHistory
from headwater.ext.graph_threads.marks import WORK, ThreadMark
from headwater.ext.graph_threads.store import StoredThread, _PageMissing
from headwater.ext.langgraph._failed_turns import is_turn_error
from headwater.ext.langgraph._questions import as_data
from headwater.ext.langgraph._saver import HeadwaterSaver
from headwater.ext.langgraph._travel import next_mark
from headwater.state.model import Document
from headwater.state.runtime import runtime_of


class _PinnedHistory(NamedTuple):
    """Stands in for a saver's store and its thread, so that all reads see one version."""

    history: ThreadHistory

    def thread(self, _: str) -> _PinnedHistory:
        return self

    def read(self, select: Callable[[ThreadHistory], Any], **_: bool) -> Any:
        return select(self.history)


def read_conversation(
    graph: Pregel[Any, Any, Any, Any], saver: HeadwaterSaver, agent_id: str, document: Document
) -> list[Any]:
    """The messages with which the agent would continue from ``document``."""
    store, mark = saver._store, next_mark(document, agent_id)

    def messages(thread: StoredThread, at: ThreadMark, history: ThreadHistory) -> list[Any]:
        present = thread._agent._document
        with suppress(CodeMismatch):  # the version is lost, and the next run pauses the agent
            found = at.find(store.connect(), thread._agent_id, present)
            if found is not None and found is not present:
                history = store.history_of(found["data"])
            elif found is None and thread is not own:
                return []
            pinned = copy.copy(saver)
            pinned._pinned = _PinnedHistory(history)
            return _messages(graph.copy({"checkpointer": pinned}), pinned, agent_id)
        return []

    def is_copied(history: ThreadHistory) -> bool:
        return bool(history.latest("")) and WORK not in runtime_of(own._agent._document)

    source = own = store.thread(agent_id)
    if mark.thread != agent_id and not own.read(is_copied):
        source = store.thread(mark.thread)
    return source.read(partial(messages, source, mark))


def _messages(graph: Pregel[Any, Any, Any, Any], saver: HeadwaterSaver, id_: str) -> list[Any]:
    config: Any = {"configurable": {"thread_id": id_}}
    while True:
        try:
            values = graph.get_state(config).values
        except Exception as error:
            # A failed turn may have left a bad update, in its writes or in its last state.
            is_bad = is_turn_error(error) and not isinstance(error, _PageMissing)
            if not (is_bad and (saved := saver.get_tuple(config))):
                raise
            if not (config := saved.parent_config if config == saved.config else saved.config):
                raise
        else:
            found = as_data(values.get("messages")) if isinstance(values, dict) else None
            return found if isinstance(found, list) else []
