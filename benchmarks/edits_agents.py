"""The benchmark `edits`: the kinds of edit, and the loop and the function that make them."""

from __future__ import annotations

from collections.abc import Callable, MutableMapping
from dataclasses import dataclass
from functools import cache
from typing import Any, NamedTuple

from pydantic import BaseModel

import headwater
from benchmarks.load import Texts

TEXT_BYTES = 400
TOPIC = "edit"
_NEW_TEXTS = 100

Data = MutableMapping[str, Any]


class Task(BaseModel):
    """An item of a `Project`."""

    number: int
    text: str
    done: bool = False


class Project(BaseModel):
    """A Pydantic model with many items."""

    status: str
    tasks: list[Task]


@dataclass
class Notebook:
    """A dataclass with many items."""

    status: str
    notes: list[dict[str, Any]]


TYPES = (Project, Notebook)


class Edit(NamedTuple):
    """A kind of edit. ``first`` makes ``data["value"]`` from a text for each item, and ``apply``
    edits it, given the edit's number and a new text.
    """

    first: Callable[[list[str]], object]
    apply: Callable[[Data, int, str], None]


def _items(texts: list[str]) -> list[dict[str, Any]]:
    return [{"number": number, "text": text} for number, text in enumerate(texts)]


def _project(texts: list[str]) -> Project:
    return Project(status="new", tasks=[Task(**item) for item in _items(texts)])


def _append(data: Data, number: int, text: str) -> None:
    data["value"].append({"number": -number, "text": text})


def _slide(data: Data, number: int, text: str) -> None:
    data["value"] = data["value"][1:] + [{"number": -number, "text": text}]  # noqa: RUF005


def _filter(data: Data, number: int, text: str) -> None:
    dropped = (number, len(data["value"]) - number)  # far apart, so that few items are at the ends
    data["value"] = [item for at, item in enumerate(data["value"]) if at not in dropped]


def _sort(data: Data, number: int, text: str) -> None:
    data["value"].append({"number": len(data["value"]) // 2, "text": text})
    data["value"].sort(key=lambda item: item["number"])


def _merge(data: Data, number: int, text: str) -> None:
    data["value"] = {**data["value"], f"new-{number}": text}


def _add(data: Data, number: int, text: str) -> None:
    data["value"].add(text)


def _grow(data: Data, number: int, text: str) -> None:
    data["value"] += text


def _set_status(data: Data, number: int, text: str) -> None:
    data["value"].status = f"step {number}"


def _add_task(data: Data, number: int, text: str) -> None:
    data["value"].tasks.append(Task(number=-number, text=text))


EDITS = {
    "append": Edit(_items, _append),
    "window": Edit(_items, _slide),
    "filter": Edit(_items, _filter),
    "sort": Edit(_items, _sort),
    "dict_merge": Edit(lambda texts: {f"key-{n}": text for n, text in enumerate(texts)}, _merge),
    "set_add": Edit(set, _add),
    "text": Edit("".join, _grow),
    "dataclass_field": Edit(lambda texts: Notebook("new", _items(texts)), _set_status),
    "model_field": Edit(_project, _set_status),
    "model_append": Edit(_project, _add_task),
}


@cache
def _texts(seed: int, count: int) -> list[str]:
    texts = Texts(seed, 1 << 18)
    return [texts.take(TEXT_BYTES) for _ in range(count)]


def edit(data: Data, kind: str, size: int, number: int) -> None:
    """Make an edit. Number 0 stores the first value, which has ``size`` items."""
    if number:
        EDITS[kind].apply(data, number, _texts(1, _NEW_TEXTS)[number % _NEW_TEXTS])
    else:
        data["value"] = EDITS[kind].first(_texts(0, size))


@headwater.loop(types=TYPES)
def editing_loop(agent: headwater.Session, task: dict[str, Any]) -> None:
    """Makes one edit for each message."""
    while True:
        agent.wait_for_message(TOPIC)
        with agent.change() as state:
            (message,) = state.inbox.take(TOPIC, limit=1)
            edit(state.data, task["kind"], task["size"], message.payload)
            state.inbox.reply(message, None)


@headwater.function(types=TYPES)
def editing_function(ctx: headwater.FunctionContext, task: dict[str, Any]) -> object:
    """Makes one edit in each turn."""
    message = ctx.receive(TOPIC)
    edit(ctx.data, task["kind"], task["size"], message.payload)
    ctx.reply(message, None)
    return headwater.AGAIN
