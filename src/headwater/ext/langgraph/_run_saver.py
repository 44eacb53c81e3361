"""The saver of a hosted run, which stands between a thread and each graph that continues it."""

from __future__ import annotations

import copy
import sys
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import cache
from types import FrameType
from typing import Any
from weakref import WeakValueDictionary, ref

from langchain_core.runnables import RunnableConfig
from langgraph._internal._config import patch_configurable
from langgraph._internal._constants import (
    CONFIG_KEY_RESUMING,
    CONFIG_KEY_SCRATCHPAD,
    CONFIG_KEY_TASK_ID,
    ERROR_SOURCE_NODE,
)
from langgraph.checkpoint.base import WRITES_IDX_MAP, CheckpointTuple
from langgraph.checkpoint.serde.types import ERROR, INTERRUPT, RESUME
from langgraph.errors import GraphBubbleUp
from langgraph.pregel import Pregel
from langgraph.pregel._call import get_runnable_for_task
from langgraph.pregel._loop import PregelLoop
from langgraph.types import Command, Interrupt

from headwater.ext._common import incompatible
from headwater.ext.graph_threads.history import ThreadHistory
from headwater.ext.graph_threads.segment import TaskWrite
from headwater.ext.langgraph._calls import CALL, Calls
from headwater.ext.langgraph._checkpoints import config_of, is_in_run, place_of
from headwater.ext.langgraph._fit import mismatches
from headwater.ext.langgraph._questions import (
    AskingTask,
    Question,
    Questionnaire,
    TaskAnswers,
    comparable,
)
from headwater.ext.langgraph._saver import HeadwaterSaver

BREAKPOINTS = (
    "has interrupt_before or interrupt_after, which a recovery would pass without an answer; call "
    "interrupt() in a node instead"
)
LEDGER_TIME = "headwater_ledger_time"
"""In the metadata of a chat's checkpoints: later effects have a greater start and version."""
_SEARCHED = 200
"""The newest checkpoints of a thread, among which its open questions are."""


class RunStopped(GraphBubbleUp):
    """Ends a run whose graph does not fit its thread. Tools and retries let this kind pass."""


class RunSaver(HeadwaterSaver):
    """Checks that each graph fits its checkpoint, and gives its tasks their answers by content."""

    thread_id: str
    questions: Questionnaire
    loops: list[PregelLoop]
    """The runs of the root graph. LangGraph's copies of this saver share the lists."""
    problems: list[str]
    """Why the graph cannot continue. Nothing is stored from then on, whoever catches the error."""
    calls: Calls
    callers: WeakValueDictionary[str, PregelLoop]
    """The runs of all graphs, by namespace."""
    errors: list[BaseException]
    """Why a call's number was not stored."""
    ledger_time: Callable[[], list[int]] | None = None

    @staticmethod
    def of(
        saver: HeadwaterSaver, thread_id: str, questions: Questionnaire, calls: Calls
    ) -> RunSaver:
        """A copy of ``saver``, which may be of a subclass."""
        run: Any = copy.copy(saver)
        run.__class__ = _derived(run.__class__)
        run.thread_id, run.questions, run.loops, run.problems = thread_id, questions, [], []
        run.calls, run.callers, run.errors = calls, WeakValueDictionary(), []
        return run  # type: ignore[no-any-return]

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """As stored, unless a graph is about to run from it."""
        loop, config = self._entering(config)
        return self._prepared(super().get_tuple(config), loop)

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """See :meth:`get_tuple`."""
        loop, config = self._entering(config)
        saved = await super().aget_tuple(config)
        if loop is not None and saved is not None and saved.pending_writes:
            return await self._call(self._prepared, saved, loop)
        return self._prepared(saved, loop)

    def _check(self) -> None:
        if self.problems:
            raise RunStopped(self.problems[0])
        if self.errors:
            raise self.errors[0]

    def _is_own(self, config: RunnableConfig) -> bool:
        """A node may run a graph on another thread."""
        return place_of(config)[0] == self.thread_id

    def _entering(self, config: RunnableConfig) -> tuple[PregelLoop | None, RunnableConfig]:
        """The run that asks for its checkpoint, if any, and where that is."""
        loop, name = _loading_loop(config) if self._is_own(config) else (None, "")
        if loop is None:
            return None, config
        if loop.is_nested:
            self._number_subgraph(loop, name)
        self._number_tasks(loop)
        self.callers[place_of(loop.config)[1]] = loop
        return loop, loop.checkpoint_config

    def _number_subgraph(self, loop: Any, name: str) -> None:
        given = loop.config["configurable"]
        id_, callers = given[CONFIG_KEY_TASK_ID], map(self.callers.get, given["checkpoint_map"])
        caller = next((each for each in callers if id_ in getattr(each, "tasks", ())), None)
        if caller is None:
            return
        if isinstance(getattr(caller.nodes.get(caller.tasks[id_].name), "bound", None), Pregel):
            return  # the subgraph is the node, and so its only call
        parts = list(loop.checkpoint_ns)
        position = int(parts.pop()) if len(parts) > 1 and parts[-1].isdigit() else 0
        digests = self.calls.digests(name, loop.input, _stored(caller, id_), loop.nodes)
        attempt = given[CONFIG_KEY_SCRATCHPAD].subgraph_counter
        number = self._number(caller, f"graphs of {id_}", attempt, position, digests)
        loop.checkpoint_ns = (*parts, str(number)) if number else tuple(parts)
        place = {"checkpoint_ns": "|".join(loop.checkpoint_ns)}
        loop.config = patch_configurable(loop.config, place)
        loop.checkpoint_config = patch_configurable(loop.checkpoint_config, place)

    def _number_tasks(self, loop: Any) -> None:
        method = "aaccept_push" if hasattr(loop, "aaccept_push") else "accept_push"
        accept, run = getattr(type(loop), method), ref(loop)

        def numbered(task: Any, position: int, call: Any) -> Any:
            name = str(get_runnable_for_task(call.func).name)
            digests = self.calls.digests(name, call.input, _stored(run(), task.id))
            attempt = task.config["configurable"][CONFIG_KEY_SCRATCHPAD].call_counter
            number = self._number(run(), f"tasks of {task.id}", attempt, position, digests)
            return accept(run(), task, number, call)

        setattr(loop, method, numbered)

    def _number(
        self, loop: Any, caller: str, attempt: object, position: int, digests: list[str]
    ) -> int:
        """A thread's writes are stored in order, so a new number precedes the call's progress."""
        number, is_new = self.calls.number(caller, attempt, position, digests)
        if is_new:
            config = patch_configurable(loop.config, {"checkpoint_id": loop.checkpoint["id"]})
            writes = [(CALL, [caller, number, digests])]
            thread, write = self._putting_writes(config, writes, str(uuid.uuid4()), "")
            thread.write_soon(write).add_done_callback(self._note_error)
        return number

    def _note_error(self, stored: Future[Any]) -> None:
        if error := stored.exception():
            self.errors.append(error)

    def _prepared(self, saved: CheckpointTuple | None, loop: Any) -> CheckpointTuple | None:
        if loop is not None and not loop.is_nested:
            self.loops.append(loop)
        if saved is None or loop is None:
            return saved
        _, ns, id_ = place_of(saved.config)
        if not ns:
            self.questions.root = id_ or ""
        for _, name, value in saved.pending_writes or ():
            if name == CALL:
                self.calls.add(*value)
        has_no_input = loop.input is None or isinstance(loop.input, Command)
        if not loop.config["configurable"].get(CONFIG_KEY_RESUMING, has_no_input):
            return saved
        rows = self._rows(saved)
        graph = f"the subgraph in {ns.partition(':')[0]!r}" if ns else "the graph"
        if found := "; ".join(mismatches(saved, rows, loop.nodes, loop.specs)):
            self.problems.append(f"{graph} does not fit its thread: {found}; roll the code back")
        if loop.interrupt_before or loop.interrupt_after:
            self.problems.append(f"{graph} {BREAKPOINTS}")
        self._check()
        writes = [write for write in saved.pending_writes or () if write[1] != RESUME]
        for task, asked, stored in _asking_tasks(saved, rows):
            answers = self.questions.answers_for(task, stored)
            answers.last_asked = [self.questions.content(each.value) for each in asked]
            writes.append((task.id, RESUME, answers))
        return saved._replace(pending_writes=writes)

    def _rows(self, saved: CheckpointTuple) -> list[TaskWrite]:
        """The pending writes with the paths of their tasks."""
        thread_id, ns, id_ = place_of(saved.config)

        def select(history: ThreadHistory) -> list[TaskWrite]:
            return list(whole.writes) if (whole := history.whole(ns, id_)) else []

        return (
            self._store.thread(thread_id).read(select, fresh=False) if saved.pending_writes else []
        )

    def _putting(self, config: RunnableConfig, checkpoint: Any, metadata: Any, *more: Any) -> Any:
        self._check()
        if is_in_run(config) and self._is_own(config) and not place_of(config)[1]:
            self.questions.root = checkpoint["id"]
        if self.ledger_time is not None and is_in_run(config):
            metadata = metadata | {LEDGER_TIME: self.ledger_time()}
        return super()._putting(config, checkpoint, metadata, *more)

    def _putting_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, path: str
    ) -> Any:
        self._check()
        _, ns, id_ = place_of(config)
        by_name = dict(writes)
        if INTERRUPT in by_name and self._is_own(config):
            self.questions.note_asked(AskingTask(ns, id_ or "", task_id, path), by_name[INTERRUPT])
        if ERROR in by_name and ERROR_SOURCE_NODE not in by_name:
            # With an output, a task counts as finished, even if its edges have raised.
            writes = [write for write in writes if write[0] in WRITES_IDX_MAP]
        writes = [(k, v.given.copy() if isinstance(v, TaskAnswers) else v) for k, v in writes]
        return super()._putting_writes(config, writes, task_id, path)

    # Before and after a run.

    def adopt(self, id_: str, answer: Any) -> Question | None:
        """The question that an older release has shown under an id, if the thread still has it."""
        thread: RunnableConfig = {"configurable": {"thread_id": self.thread_id}}
        for saved in self.list(thread, limit=_SEARCHED):
            rows = self._rows(saved)
            found = [
                (task, each.value, stored)
                for task, asked, stored in _asking_tasks(saved, rows)
                for each in asked
                if each.id == id_
            ]
            if found:
                task, value, stored = max(found, key=lambda each: each[0].depth)
                has_run = any(r[1] == task.id and r[3] not in (INTERRUPT, RESUME) for r in rows)
                was_used = has_run and comparable(stored[-1:]) == comparable([answer])
                return Question(
                    id=id_,
                    content=self.questions.content(value),
                    task=task,
                    root=saved.metadata.get("parents", {}).get("", task.checkpoint),
                    seen=len(stored) - was_used,
                )
        return None

    async def review(self, interrupts: Sequence[Interrupt]) -> dict[str, Any]:
        """See :meth:`Questionnaire.review`. Raises unless the run has finished, or has asked."""
        if not self.loops:
            raise incompatible("the graph has loaded its thread in an unknown way", "langgraph")
        has_questions = interrupts or self.questions.questions
        again: dict[str, Any] = await self._call(self._review, interrupts) if has_questions else {}
        if not (self.loops.pop().status == "done" or again or self.questions.shown):
            self.problems.append("the graph has stopped without a question; call interrupt()")
        self._check()
        return again

    def _review(self, interrupts: Sequence[Interrupt]) -> dict[str, Any]:
        thread_id, questions, updated = self.thread_id, self.questions, []
        for task in {q.task for q in questions.questions if q.task and q.has_unused_answer}:
            # An attempt that has crashed may have used it.
            if saved := self.get_tuple(config_of(thread_id, task.ns, task.checkpoint)):
                questions.answers_for(task, stored_answers(saved, task.id))
        if interrupts and any(q.root != questions.root and not q.used for q in questions.questions):
            saved = self.get_tuple(config_of(thread_id, "", questions.root))
            while saved and saved.parent_config and saved.metadata.get("source") == "update":
                updated.append(place_of(saved.parent_config)[2] or "")
                saved = self.get_tuple(saved.parent_config)
        return questions.review(interrupts, updated)


@cache
def _derived(cls: type[HeadwaterSaver]) -> type[RunSaver]:
    return RunSaver if cls is HeadwaterSaver else type(cls.__name__, (RunSaver, cls), {})


def _loading_loop(config: RunnableConfig) -> tuple[PregelLoop | None, str]:
    """The run of a graph that asks for its checkpoint, and the graph's name. It is the only way
    to the nodes of a subgraph that a tool calls.
    """
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        if frame.f_code.co_name in ("__enter__", "__aenter__"):
            loop = frame.f_locals.get("self")
            if isinstance(loop, PregelLoop) and loop.checkpoint_config is config:
                graph = frame.f_back and frame.f_back.f_locals.get("self")
                return loop, getattr(graph, "name", "")
        frame = frame.f_back
    return None, ""


def _asking_tasks(
    saved: CheckpointTuple, rows: Sequence[TaskWrite]
) -> list[tuple[AskingTask, Sequence[Interrupt], list[Any]]]:
    """The tasks that were interrupted, with their last questions and their stored answers."""
    _, ns, id_ = place_of(saved.config)
    paths = {row[1]: row[0] for row in rows}
    return [
        (AskingTask(ns, id_ or "", task, paths.get(task, "")), asked, stored_answers(saved, task))
        for task, name, value in saved.pending_writes or ()
        if name == INTERRUPT and (asked := value if isinstance(value, Sequence) else [value])
    ]


def stored_answers(saved: CheckpointTuple, task_id: str) -> list[Any]:
    """The answers that a task has taken."""
    for task, name, value in saved.pending_writes or ():
        if (task, name) == (task_id, RESUME):
            return value if isinstance(value, list) else [value]
    return []


def _stored(loop: Any, task_id: str) -> Any:
    """What a task has from its thread: its input, and the results of its calls."""
    writes = [value for _, channel, value in loop.checkpoint_pending_writes if channel != CALL]
    return getattr(loop.tasks.get(task_id), "input", None), writes
