"""What a call leaves in its LangGraph task beside its result, and whether the thread has it."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from langgraph._internal._constants import (
    CONFIG_KEY_READ,
    CONFIG_KEY_SCRATCHPAD,
    CONFIG_KEY_SEND,
    ERROR,
    INTERRUPT,
    RESUME,
)
from langgraph.checkpoint.base import BaseCheckpointSaver, CheckpointTuple
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.runtime import ExecutionInfo
from langgraph.types import Command

from headwater.ext._common import incompatible
from headwater.ext._serialized import dump, load

SERIALIZED = "langchain.serialized"
"""In the result of an effect of the middleware: what the model or tool has returned."""
TaskPlace = tuple[str, str, str, str]
"""Thread, namespace, checkpoint and task."""
_StoredWrite = tuple[str, tuple[str, bytes] | None]


class TaskOutput:
    """The writes of a running task: to channels, and of the answers that it has taken."""

    def __init__(
        self, configurable: Mapping[str, Any], info: ExecutionInfo, serde: SerializerProtocol
    ) -> None:
        # Not from the sending function, which a node's timeout wraps.
        read_with = getattr(configurable.get(CONFIG_KEY_READ), "args", ())
        writes = next((each.writes for each in read_with if hasattr(each, "writes")), None)
        if not isinstance(writes, deque | list):
            raise incompatible("a task's writes cannot be read", "langchain")
        self._writes, self._send, self._serde = writes, configurable[CONFIG_KEY_SEND], serde
        self._scratchpad = configurable[CONFIG_KEY_SCRATCHPAD]
        namespace = info.checkpoint_ns.rpartition("|")[0]  # the last part names the task
        self.place: TaskPlace = str(info.thread_id), namespace, info.checkpoint_id, info.task_id

    @property
    def position(self) -> int:
        """How many writes there are."""
        return len(self._writes)

    def since(self, position: int) -> list[_StoredWrite]:
        """The writes from a position on, serialized."""
        stored: list[_StoredWrite] = []
        for channel, value in list(self._writes)[position:]:
            with suppress(TypeError):  # no checkpoint has it either, as of an UntrackedValue
                stored += [(channel, None if channel == RESUME else dump(self._serde, value))]
        return stored

    def replay(self, stored: Iterable[_StoredWrite]) -> None:
        """Make recorded writes again."""
        for channel, value in stored:
            if value is None:
                self._pass_answer()
            else:
                self._send([(channel, load(self._serde, value))])

    def _pass_answer(self) -> None:
        """As ``interrupt()`` did, or the task's next question would get this one's answer."""
        pad = self._scratchpad
        if pad.interrupt_counter() >= len(pad.resume):
            pad.resume.append(pad.get_null_resume(True))
        self._send([(RESUME, pad.resume)])


def messages_in[T](result: Any, kind: type[T]) -> Iterator[T]:
    """Those of a kind in a tool's result, which may be a ``Command``, or several."""
    if isinstance(result, kind):
        yield result
    elif isinstance(result, list | tuple | dict):
        for each in result.values() if isinstance(result, dict) else result:
            yield from messages_in(each, kind)
    elif isinstance(result, Command):
        yield from messages_in(result.update, kind)


def has_checkpoint(saver: BaseCheckpointSaver[Any], place: TaskPlace) -> bool:
    """Whether a task's checkpoint is in its thread."""
    names = "thread_id", "checkpoint_ns", "checkpoint_id"
    return saver.get_tuple({"configurable": dict(zip(names, place, strict=False))}) is not None


def stored_calls(
    saver: BaseCheckpointSaver[Any], places: Mapping[str, TaskPlace | None]
) -> Iterator[str]:
    """The keys of the calls whose results their threads have, or that have no place."""
    by_namespace: dict[tuple[str, str], dict[str, TaskPlace]] = {}
    for key, place in places.items():
        if place is None:
            yield key
        else:
            by_namespace.setdefault(place[:2], {})[key] = place
    for (thread, namespace), calls in by_namespace.items():
        oldest = min(place[2] for place in calls.values())
        config = {"configurable": {"thread_id": thread, "checkpoint_ns": namespace}}
        finished, sources = _read_since(saver.list(config), oldest)  # type: ignore[arg-type]
        for key, (_, _, checkpoint, task) in calls.items():
            if checkpoint not in finished:  # deleted on purpose, or lost with its process
                if not isinstance(saver, InMemorySaver):
                    yield key
                continue
            following = sources.get(checkpoint, set())
            # A new input discards the writes of the tasks that had finished.
            if "loop" in following or (task in finished[checkpoint] and "input" not in following):
                yield key


def _read_since(
    newest_first: Iterable[CheckpointTuple], oldest: str
) -> tuple[dict[str, set[str]], dict[str, set[str]]]:
    """By checkpoint: its finished tasks, and the sources of its children."""
    finished: dict[str, set[str]] = {}
    sources: dict[str, set[str]] = {}
    for each in newest_first:
        if each.checkpoint["id"] < oldest:
            break
        writes = each.pending_writes or ()
        tasks = {task for task, channel, _ in writes if channel not in (INTERRUPT, RESUME)}
        failed = {task for task, channel, _ in writes if channel == ERROR}
        finished[each.checkpoint["id"]] = tasks - failed
        if each.parent_config is not None:
            parent = each.parent_config["configurable"]["checkpoint_id"]
            sources.setdefault(parent, set()).add(each.metadata.get("source", ""))
    return finished, sources
