"""A hosted graph's questions, and the delivery of each answer to its question. No I/O.

LangGraph gives a task's n-th answer to its n-th call of ``interrupt()``, whatever that asks. A
hosted run replaces the task's list of answers by one that looks at the question.
"""

from __future__ import annotations

import copy
import hashlib
import json
import re
import sys
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, NamedTuple

from langgraph.types import Interrupt, _validate_resume
from pydantic import TypeAdapter, ValidationError
from pydantic_core import to_jsonable_python

from headwater.concurrency.locks import SafeLock
from headwater.ext._bounded import bounded
from headwater.ext._common import incompatible

_ANY = TypeAdapter[Any](Any)
_OLDER_RELEASE = "an older release has continued the graph"
_NO_ANSWER: Any = object()


class AskingTask(NamedTuple):
    """A task in a thread. ``path`` is LangGraph's text for its place in the superstep."""

    ns: str
    checkpoint: str
    id: str
    path: str

    @property
    def depth(self) -> tuple[int, int]:
        """A question passes through the tasks that have called the asking one, the deepest."""
        subgraphs = len(self.ns.split("|")) if self.ns else 0
        return subgraphs, len(self.path)

    @property
    def node(self) -> str:
        """What stays the same if ``update_state`` schedules it anew."""
        return re.sub(r":[^|]*", "", self.ns) + re.sub(r"\d{10}", "", self.path)


@dataclass(slots=True, kw_only=True, eq=False)
class Question:
    """One entry of ``state.data["questions"]``, which lasts as long as its superstep."""

    id: str
    content: str
    number: int | None = None
    """How many equal questions its task asks before it; None if an older release has shown it."""
    task: AskingTask | None = None
    root: str = ""
    """The root graph's checkpoint."""
    seen: int = 0
    """How many answers the thread had for its task after the last run."""
    answers: list[Any] = field(default_factory=list)
    """Empty, or its answer; that may be None."""
    inherited: int | None = None
    """Instead: the position in the thread of an answer that was given to LangGraph directly."""
    used: bool = False

    @property
    def is_open(self) -> bool:
        """Whether it has no answer yet."""
        return not self.answers and self.inherited is None

    @property
    def has_unused_answer(self) -> bool:
        """Whether its answer has not reached the graph yet."""
        return bool(self.answers) and not self.used

    @classmethod
    def load(cls, entry: Mapping[str, Any]) -> Question:
        """The reverse of :meth:`dump`."""
        return cls(**{**entry, "task": entry["task"] and AskingTask(*entry["task"])})

    def dump(self) -> dict[str, Any]:
        """As a value of a state."""
        entry = {name: getattr(self, name) for name in self.__slots__}
        return entry | {"task": self.task and list(self.task)}


class Questionnaire:
    """The questions during one step. ``identify`` selects what counts of a question's value."""

    def __init__(self, data: Mapping[str, Any], identify: Callable[[Any], Any]) -> None:
        self._identify = identify
        self.questions = [Question.load(entry) for entry in data.get("questions", ())]
        self.closed: list[str] = list(data.get("closed", ()))
        self.root = ""
        self.shown: dict[Question, dict[str, Any]] = {}
        """The open questions of the last run, with their entries in ``data["interrupts"]``."""
        self.unused: list[tuple[Question, Any, str]] = []
        """Answers that were given up, and why."""
        self.refusal = ""
        self.has_ended = False
        """From then on, a coroutine that its task has left behind gets no answer."""
        self.lock = SafeLock()
        self._tasks: dict[str, TaskAnswers] = {}
        self._askers: dict[str, AskingTask] = {}
        self._forwarded: set[Question] = set()

    def content(self, value: Any) -> str:
        """The digest by which a question is known."""
        text = json.dumps(comparable(self._identify(comparable(value))), sort_keys=True)
        return hashlib.sha256(text.encode()).hexdigest()[:32]

    def find(self, id_: str) -> Question | None:
        """The question with an id."""
        return next((each for each in self.questions if each.id == id_), None)

    def of_task(self, task: AskingTask) -> list[Question]:
        """A task's questions."""
        return [each for each in self.questions if each.task and each.task.id == task.id]

    def note_shown(self, id_: str, value: Any) -> None:
        """A question is open. An older release may have shown it, or another ``identify``."""
        if (known := self.find(id_)) and known.is_open:
            known.content = self.content(value)
            return
        if known:
            self.give_up(known, _OLDER_RELEASE)
        self.closed = [each for each in self.closed if each != id_]
        self.questions.append(Question(id=id_, content=self.content(value)))

    def adopt(self, question: Question) -> None:
        """Add the question of an older release, which has outdated the others of its task."""
        assert question.task is not None
        for each in self.of_task(question.task):
            self.give_up(each, _OLDER_RELEASE)
        if shown := self.find(question.id):
            question.content = shown.content
            self.questions.remove(shown)
        self.questions.append(question)

    def answers_for(self, task: AskingTask, stored: Sequence[Any]) -> TaskAnswers:
        """What replaces ``stored``, the thread's list of answers for a task."""
        with self.lock:
            if task.id not in self._tasks:
                self._tasks[task.id] = TaskAnswers(self, task, stored)
            return self._tasks[task.id]

    def note_asked(self, task: AskingTask, interrupts: Iterable[Interrupt]) -> None:
        """A task has ended with these questions."""
        with self.lock:
            for each in interrupts:
                known = self._askers.get(each.id, task)
                self._askers[each.id] = max(task, known, key=lambda asker: asker.depth)

    def review(self, interrupts: Sequence[Interrupt], updated: Collection[str]) -> dict[str, Any]:
        """Take in the questions with which a run has ended. Returns answers, by LangGraph's ids, if
        it has to run again. Only ``update_state`` has followed the checkpoints ``updated``.
        """
        with self.lock:
            self._end_forwarding()
            # If the graph's state is a plain dict, it may have kept earlier interrupts.
            askers, self._askers = self._askers, {}
            current = {each.id: each for each in interrupts if each.id in askers}.values()
            asked = [(each, askers[each.id], self.content(each.value)) for each in current]
            self._follow_updates([(task, content) for _, task, content in asked], updated)
            self.shown, again = {}, {}
            for interrupt, task, content in asked:
                question = self._question(interrupt.id, task, content)
                if question in self._forwarded:
                    self.give_up(question, "the graph has not taken it")
                    question = self._question(interrupt.id, task, content)
                if question.is_open:
                    self.shown[question] = {"id": question.id, "value": comparable(interrupt.value)}
                    if (schema := interrupt.response_schema) is not None:
                        self.shown[question]["response_schema"] = as_data(schema)
                else:
                    again[interrupt.id] = question.answers[0]
                    self._forwarded.add(question)
            for question in self.questions:
                if question.task and (answers := self._tasks.get(question.task.id)) is not None:
                    question.seen = len(answers.given)
            return again

    def _end_forwarding(self) -> None:
        """A ``RemoteGraph`` calls ``interrupt()`` elsewhere, and takes its answer by the id."""
        for question in self._forwarded:
            answers = question.task and self._tasks.get(question.task.id)
            question.used |= answers is None or not answers.has_missed_or_given

    def _follow_updates(
        self, asked: list[tuple[AskingTask, str]], updated: Collection[str]
    ) -> None:
        """Move a question to the task that asks it now, unless it could be another one."""
        old = [
            (q, (q.task.node, q.content)) for q in self.questions if q.task and q.root in updated
        ]
        before = Counter(key for _, key in old)
        now = Counter((task.node, content) for task, content in asked)
        tasks = {(task.node, content): task for task, content in asked}
        for question, key in old:
            if before[key] == now[key] == 1 and not question.used:
                question.task, question.root = tasks[key], self.root
                question.number = question.seen = 0

    def _question(self, id_: str, task: AskingTask, content: str) -> Question:
        equal = [each for each in self.of_task(task) if each.content == content]
        number = sum(each.used for each in equal)
        if (answers := self._tasks.get(task.id)) is not None:
            number = answers.missed.pop(content, number)
        for each in equal:
            if each.number in (number, None) and not each.used:
                each.number = number
                return each
        return self.add(id_, task, content, number)

    def add(self, id_: str, task: AskingTask, content: str, number: int) -> Question:
        """A new question. It has LangGraph's id, unless another one has had that."""
        while id_ in self.closed or self.find(id_):
            id_ = hashlib.sha256(f"{id_}{content}".encode()).hexdigest()[:32]
        question = Question(id=id_, content=content, number=number, task=task, root=self.root)
        self.questions.append(question)
        return question

    def give_up(self, question: Question, reason: str) -> None:
        """Forget a question, and note its answer if that was not used."""
        if question.has_unused_answer:
            self.unused.append((question, question.answers[0], reason))
        self.questions.remove(question)
        self.closed.append(question.id)

    def end(self) -> None:
        """Forget the questions of finished supersteps."""
        for question in [q for q in self.questions if not self.shown or q.root != self.root]:
            self.give_up(question, "the graph has continued without asking this question again")


class TaskAnswers(list[Any]):
    """Stands in for a task's answers. ``interrupt()`` tests it for truth, compares its length with
    the call's position, reads an item, and then writes a slice to the thread.

    As a list it is empty, so code that uses it in another way finds no answer.
    """

    def __init__(self, all_: Questionnaire, task: AskingTask, stored: Sequence[Any]) -> None:
        self._all, self._task = all_, task
        self.given = list(stored)
        """The answers in the order of their first use, which is what the thread stores."""
        self.missed: dict[str, int] = {}
        """By content, the number of the first question that had no answer."""
        self.has_missed_or_given = False
        self.last_asked: Collection[str] = ()
        """The content of the questions with which the task was interrupted."""
        self._unknown = self._answers_of_others()
        self._counts: Counter[tuple[object, str]] = Counter()
        self._call = threading.local()

    def _answers_of_others(self) -> list[int]:
        """Where the thread has answers to unknown questions. Of those that are new, some may be
        this agent's, from an attempt that has crashed.
        """
        own = self._all.of_task(self._task)
        seen = max((each.seen for each in own), default=0)
        others = []
        for position, stored in enumerate(self.given[seen:], seen):
            unused = (each for each in reversed(own) if each.has_unused_answer)
            same = (each for each in unused if comparable(each.answers) == comparable([stored]))
            if question := next(same, None):
                question.used = True
            else:
                others.append(position)
        for question in [each for each in own if others and not each.used]:
            self._all.give_up(question, "the thread has got another answer first")
        is_adopted = all(each.number is None for each in own)
        return [*range(seen if is_adopted else 0), *others]

    def __bool__(self) -> bool:
        frame = sys._getframe(1)
        self._call.answer = _NO_ANSWER
        if frame.f_code.co_name == "interrupt":
            with self._all.lock:
                self._call.answer = _NO_ANSWER if self._all.has_ended else self._answer(frame)
        return self._call.answer is not _NO_ANSWER

    def __len__(self) -> int:
        has_answer = getattr(self._call, "answer", _NO_ANSWER) is not _NO_ANSWER
        return sys.maxsize if has_answer else len(self.given)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return self
        answer, self._call.answer = self._call.answer, _NO_ANSWER
        return copy.deepcopy(answer)

    def append(self, _: Any) -> None:
        """Ignore an answer by position."""

    def _answer(self, frame: FrameType) -> Any:
        try:
            value, adapter, pad = (frame.f_locals[n] for n in ("value", "adapter", "scratchpad"))
        except KeyError as error:
            raise incompatible(f"interrupt() has no variable {error}", "langgraph") from None
        self.has_missed_or_given = True
        content = self._all.content(value)
        key = pad.interrupt_counter, content  # a node's retry has a new counter
        number, self._counts[key] = self._counts[key], self._counts[key] + 1
        question = self._question(content, number, frame)
        if question is not None and question.inherited is not None:
            return self.given[question.inherited]
        if question is None or question.is_open or not self._fits(question, adapter):
            self.missed.setdefault(content, number)
            return _NO_ANSWER
        if not question.used:
            question.used = True
            self.given.append(question.answers[0])
        return question.answers[0]

    def _question(self, content: str, number: int, frame: FrameType) -> Question | None:
        equal = {q.number: q for q in self._all.of_task(self._task) if q.content == content}
        if number in equal:
            return equal[number]
        # A node may repeat a question, but a tool that asks the open one has overtaken another.
        if self._unknown and not (content in self.last_asked and _is_in_tool(frame)):
            question = self._all.add(self._task.id, self._task, content, number)
            question.inherited, question.used = self._unknown.pop(0), True
            return question
        if None in equal:
            equal[None].number = number
        return equal.get(None)

    def _fits(self, question: Question, adapter: TypeAdapter[Any] | None) -> bool:
        try:
            if adapter is not None:
                _validate_resume(adapter, copy.deepcopy(question.answers[0]))
        except ValidationError as error:
            question.answers, question.used, self._all.refusal = [], False, str(error)
        return bool(question.answers)


def _is_in_tool(frame: FrameType | None) -> bool:
    while frame and not frame.f_globals.get("__name__", "").startswith("langchain_core.tools"):
        frame = frame.f_back
    return frame is not None


def as_data(value: Any) -> Any:
    """A value as JSON's types."""
    return to_jsonable_python(bounded(value), bytes_mode="base64", serialize_unknown=True)


def comparable(value: Any) -> Any:
    """:func:`as_data` with sorted sets, whose order differs between processes."""
    return _with_sets_sorted(as_data(value), _ANY.dump_python(value, warnings=False))


def _with_sets_sorted(data: Any, python: Any) -> Any:
    if isinstance(data, list) and isinstance(python, set | frozenset):
        return sorted(data, key=repr)
    if isinstance(data, list) and isinstance(python, list | tuple) and len(data) == len(python):
        return list(map(_with_sets_sorted, data, python, strict=False))
    if isinstance(data, dict) and isinstance(python, dict) and len(data) == len(python):
        return dict(
            zip(
                data,
                map(_with_sets_sorted, data.values(), python.values(), strict=False),
                strict=True,
            )
        )
    return data
