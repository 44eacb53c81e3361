"""Brings a thread to the point at which a restored or forked agent is.

The *work* of a hosted graph is one input, answer or wake, over all attempts. It has a random id,
which the agent stores before the graph runs, and the thread with each run's fence. After a crash,
the thread has the agent's current work or the one before. Any other is from an undone future.
"""

from __future__ import annotations

import hashlib
import secrets
from typing import Any

from langchain_core.runnables import RunnableConfig

from headwater import AsyncSession, CodeMismatch, current_agent, plain
from headwater.ext.langgraph._checkpoints import config_of
from headwater.ext.langgraph._questions import comparable
from headwater.ext.langgraph._run_saver import RunSaver, stored_answers
from headwater.recovery.history.thread_marks import LIFE, MARK, ThreadMark
from headwater.state.runtime.belongings import RESTORED_RUN
from headwater.state.runtime.entries import runtime_of, set_runtime
from headwater.state.runtime.ledger import LEDGER


def has_work(state: Any) -> bool:
    """Whether :func:`begin_work` was called, and not yet :func:`end_work`."""
    return "work" in state.data.get(MARK, ())


def settle_fork(state: Any, agent_id: str, *, is_attached: bool) -> None:
    """Before work is taken: a fork of a finished graph continues its run, unless it has another
    task. That one, like a fork of an idle chat, takes its copy of the thread as it is.
    """
    has_ended = state.status in ("done", "failed")
    if (mark := state.data.get(MARK)) is None:
        if (
            has_ended
            and not is_attached
            and "run_id" in state.data
            and LEDGER in state.tool_contexts
        ):
            state.status = "running"
    elif mark["thread"] != agent_id:
        if has_ended and mark.get("task") == _task_digest(state):
            state.status = "running"
        elif state.data.get("interrupts"):  # not by the status, which a clean-up may have set
            state.status = "interrupted"
        elif has_work(state):
            state.status = "running"
        else:
            state.status = state.status if has_ended else "idle"
            state.data[MARK] = {"thread": agent_id, "life": _life(state)}


def begin_work(state: Any, agent_id: str) -> None:
    """In the change that precedes a run."""
    if MARK not in state.data:
        # After its first step, a state without a mark takes the thread as it is.
        life = secrets.token_hex(8) if state.step else _life(state)
        state.data[MARK] = {"thread": agent_id, "life": life}
    state.data[MARK].setdefault("work", secrets.token_hex(8))


def end_work(state: Any) -> None:
    """In the change that follows a run, once it has its status."""
    mark = state.data.get(MARK, {})  # a node may have replaced the data
    mark["ended"] = mark.pop("work", None)
    if state.status in ("done", "failed"):
        mark["task"] = _task_digest(state)


def _life(state: Any) -> str:
    if (life := runtime_of(state._recorder.document).get(LIFE)) is None:
        set_runtime(state._recorder, LIFE, life := secrets.token_hex(8))
    return str(life)


def _task_digest(state: Any) -> str:
    return hashlib.sha256(ascii(comparable(plain(state.task))).encode()).hexdigest()[:16]


async def take_thread(agent: AsyncSession, saver: RunSaver) -> str:
    """Copy or rewind the thread if need be, and fence it; returns the run's token."""
    stored, host = agent.state.data[MARK], current_agent()
    mark = ThreadMark(*map(stored.get, ThreadMark._fields))
    thread = saver._store.thread(agent.agent_id)
    if is_fork := mark.thread != agent.agent_id:
        await saver._call(thread.copy_from, host, mark)
    token, is_rewound = await saver._call(thread.fence, host, mark)
    restored_run, step = runtime_of(agent._session._document).get(RESTORED_RUN, (None, None))
    if step == agent.state.step and await saver._call(_is_ahead, saver, restored_run):
        raise CodeMismatch(
            f"thread {saver.thread_id!r} has continued since the version to which its agent was "
            "restored, and that version does not name its checkpoint; restore "
            f"{saver.agent_id(saver.thread_id)!r} to the same time and resume the agent, or undo "
            "the restore"
        )
    if is_fork or is_rewound or restored_run:
        async with agent.change() as state:
            state.data[MARK].update(thread=agent.agent_id, travelled=True)
            set_runtime(state._recorder, RESTORED_RUN, None)
    return token


def _is_ahead(saver: RunSaver, run_id: str) -> bool:
    """Whether a hosted run has passed the agent. Older releases name no work in a thread."""
    root: RunnableConfig = {"configurable": {"thread_id": saver.thread_id, "checkpoint_ns": ""}}
    last = next(saver.list(root, filter={"source": "loop"}, limit=1), None)
    if last is None or last.metadata.get("run_id") is None:
        return False
    for question in saver.questions.questions:
        if (task := question.task) is not None:
            saved = saver.get_tuple(config_of(saver.thread_id, task.ns, task.checkpoint))
            is_answered = saved and len(stored_answers(saved, task.id)) > question.seen
            if is_answered or last.checkpoint["id"] > question.root:
                return True
    own = next(saver.list(root, filter={"run_id": run_id}, limit=1), None)
    return own is not None and own.checkpoint["id"] < last.checkpoint["id"]


async def has_begun(agent: AsyncSession, saver: RunSaver, config: RunnableConfig) -> bool:
    """Whether the thread has the agent's run. Raises if only the ledger has."""
    run = {"run_id": agent.state.data["run_id"]}
    if [each async for each in saver.alist(config, filter=run, limit=1)]:
        return True
    if any(each.step is None for each in agent.effect.unused()):
        raise CodeMismatch(
            f"thread {agent.agent_id!r} lacks a run that has called tools, and would call them "
            "again; restore the thread, or give a fork its origin's with copy_thread, and resume "
            "the agent"
        )
    return False
