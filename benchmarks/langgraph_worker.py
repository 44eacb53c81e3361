"""One web worker of the LangGraph benchmark, with either saver. Reads a call from each line of
stdin, and answers with a line of JSON. A call returns its wall and CPU time in milliseconds.
"""

import asyncio
import base64
import gc
import json
import os
import random
import sys
import time

import psycopg
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver
from langgraph.graph import START, MessagesState, StateGraph
from psycopg.rows import dict_row
from psycopg_pool import AsyncConnectionPool

import headwater
from headwater.ext.langgraph import HeadwaterSaver

_POSTGRES = {"autocommit": True, "prepare_threshold": 0, "row_factory": dict_row}
_AT_ONCE = 50


def _text():
    return base64.b64encode(os.urandom(768)).decode()


def _chat(saver):
    graph = StateGraph(MessagesState)
    graph.add_node("model", lambda _: {"messages": [AIMessage(_text())]})
    return graph.add_edge(START, "model").compile(checkpointer=saver)


def _on(thread):
    return {"configurable": {"thread_id": thread, "checkpoint_ns": ""}}


def _timed(call, *args):
    wall, cpu = time.perf_counter(), time.process_time()
    result = call(*args)
    return result, ((time.perf_counter() - wall) * 1e3, (time.process_time() - cpu) * 1e3)


class SaverWorker:
    """With ``url`` it uses PostgreSQL, else Headwater with ``settings``."""

    def __init__(self, url=None, **settings):
        self._url, self._runner, self._graphs, self._large = url, asyncio.Runner(), [], {}
        if url:
            self._saver = PostgresSaver(psycopg.connect(url, **_POSTGRES))
        else:
            self._saver = HeadwaterSaver(headwater.connect(follow_index=True, **settings).open())
        self._graph = _chat(self._saver)

    def setup(self):
        """Create the tables."""
        if self._url:
            self._saver.setup()

    def turn(self, thread, number):
        """A thread's turn with this number, counted from 1."""
        state, times = _timed(
            self._graph.invoke, {"messages": [HumanMessage(_text())]}, _on(thread)
        )
        assert len(state["messages"]) == 2 * number
        return times

    def crowd(self, number):
        """That turn of many threads at once, by asyncio."""

        async def one(n, graph):
            state = await graph.ainvoke({"messages": [HumanMessage(_text())]}, _on(f"crowd-{n}"))
            assert len(state["messages"]) == 2 * number

        async def everyone():
            await asyncio.gather(*(one(n, graph) for n, graph in enumerate(self._graphs)))

        self._graphs = self._graphs or self._runner.run(self._async_graphs())
        return _timed(self._runner.run, everyone())[1]

    async def _async_graphs(self):
        if not self._url:
            return [self._graph] * _AT_ONCE
        pool = AsyncConnectionPool(self._url, min_size=10, kwargs=_POSTGRES, open=False)
        await pool.open(wait=True)
        return [_chat(AsyncPostgresSaver(pool)) for _ in range(_AT_ONCE)]  # they share no lock

    def put(self, thread):
        """Save a value of 1 MB, of which 1 KB has changed."""
        if thread not in self._large:
            self._large = {thread: ({str(n): os.urandom(1024) for n in range(1000)}, _on(thread))}
        value, config = self._large[thread]
        value[str(random.randrange(1000))] = os.urandom(1024)
        versions = {"large": self._saver.get_next_version(None, None)}
        made = empty_checkpoint()
        made.update(channel_values={"large": value}, channel_versions=versions)
        config, times = _timed(self._saver.put, config, made, {}, versions)
        self._large[thread] = value, config
        return times

    def get(self, thread):
        """Read that value."""
        saved, times = _timed(self._saver.get, _on(thread))
        value = saved["channel_values"]["large"]
        assert value == self._large[thread][0] if thread in self._large else len(value) == 1000
        return times

    def table_bytes(self):
        """PostgreSQL's tables, without its write-ahead log."""
        tables = ("checkpoints", "checkpoint_blobs", "checkpoint_writes")
        total = "+".join(f"pg_total_relation_size('{table}')" for table in tables)
        return self._saver.conn.execute(f"select {total} as total").fetchone()["total"]


if __name__ == "__main__":
    worker = SaverWorker(**json.loads(input()))
    gc.freeze()
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        print(json.dumps(getattr(worker, method)(*arguments)), flush=True)
