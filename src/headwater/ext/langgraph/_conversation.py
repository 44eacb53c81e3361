"""Reads a hosted graph's messages from another process, without writing."""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from typing import Any, NamedTuple

from langgraph.pregel import Pregel

from headwater import CodeMismatch
from headwater.ext.graph_threads.history import ThreadHistory
from headwater.ext.graph_threads.store import _PageMissing
from headwater.ext.langgraph._failed_turns import is_turn_error
from headwater.ext.langgraph._questions import as_data
from headwater.ext.langgraph._saver import HeadwaterSaver
from headwater.ext.langgraph._stopped_turns import REPORT_ID, messages_of, subgraph_updates
from headwater.recovery.history.thread_marks import WORK, before_any_work, next_mark
from headwater.state.conversations import FORK_COPY
from headwater.state.model import Document
from headwater.state.runtime.entries import runtime_of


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
    hw = store.connect()

    def newest(thread_id: str) -> Document:
        return hw._context.replica.newest(saver.agent_id(thread_id)).agent.document

    def messages(history: ThreadHistory) -> list[Any]:
        pinned = copy.copy(saver)
        pinned._pinned = _PinnedHistory(history)
        return _messages(graph.copy({"checkpointer": pinned}), pinned, agent_id)

    def read() -> list[Any]:
        own, source = newest(agent_id), saver.agent_id(mark.thread)
        found: Document | None = own  # a fork keeps a thread that a program has given it
        if mark.thread == agent_id:
            found = mark.find(hw.at, source, own) or own
        elif FORK_COPY in own["data"]:
            found = before_any_work(hw.at, saver.agent_id(agent_id), own, mark)
        elif WORK in runtime_of(own) or not own["data"]:
            found = mark.find(hw.at, source, newest(mark.thread))
        return store.thread(agent_id).view(found["data"], messages) if found else []

    for _ in range(2):  # it may be pruned meanwhile
        with suppress(CodeMismatch, _PageMissing):
            return read()
    return []  # that version is lost, which the agent's next run reports


def _messages(graph: Pregel[Any, Any, Any, Any], saver: HeadwaterSaver, id_: str) -> list[Any]:
    config: Any = {"configurable": {"thread_id": id_}}
    while True:
        try:
            state = graph.get_state(config, subgraphs=True)
        except Exception as error:
            # A failed turn may have left a bad update, in its writes or in its last state.
            is_bad = is_turn_error(error) and not isinstance(error, _PageMissing)
            if not (is_bad and (saved := saver.get_tuple(config))):
                raise
            if not (config := saved.parent_config if config == saved.config else saved.config):
                raise
        else:
            more = (value for key, value in subgraph_updates(graph, state) if key == "messages")
            return [m for m in as_data([*chain(messages_of(state), *more)]) if not _is_internal(m)]


def _is_internal(message: Any) -> bool:
    """A summary and a stopped turn's report are for the model, and can quote any result."""
    match message:
        case {"additional_kwargs": {"lc_source": "summarization"}}:
            return True
        case {"tool_call_id": str(id_)} | {"tool_calls": [{"id": str(id_)}]}:
            return id_.startswith(REPORT_ID)
    return False
