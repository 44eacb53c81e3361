"""Which stored call of a subgraph or ``@task`` a repeated call continues. No I/O.

LangGraph numbers a task's calls in their order, and finds progress, answers and results by that
number. A hosted run gives a call the number that its callee and input had before.
"""

from __future__ import annotations

import dataclasses
import hashlib
import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count
from typing import Any

from langchain_core.messages import BaseMessage
from pydantic import BaseModel

from headwater.concurrency.locks import SafeLock
from headwater.ext._bounded import bounded

CALL = "__headwater_call"
"""The channel of a pending write that has a caller, a number, and the digests of that call."""

_RECENT_S = 600
_TIME = re.compile(
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:\d\d)?|\b\d{10}(\d{3}){0,3}\b(\.\d+)?"
)
_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|(?=\d*[a-f])[0-9a-f]{16,}")
_ADDRESS = re.compile(r" at 0x[0-9a-f]+")


class Calls:
    """The calls of one step's tasks. ``identify`` selects what counts of a call's input."""

    def __init__(self, identify: Callable[[str, Any], Any]) -> None:
        self._identify = identify
        self._known: defaultdict[str, set[int]] = defaultdict(set)
        self._numbers: defaultdict[tuple[str, str], set[int]] = defaultdict(set)
        self._taken: defaultdict[object, set[int]] = defaultdict(set)
        self._lock = SafeLock()

    def add(self, caller: str, number: int, digests: Iterable[str]) -> None:
        """Note a call."""
        with self._lock:
            self._known[caller].add(number)
            for digest in digests:
                self._numbers[caller, digest].add(number)

    def digests(self, name: str, given: Any, stored: Any, nodes: Iterable[str] = ()) -> list[str]:
        """What a call is known by, the most exact first. A deploy may change a graph's nodes.

        An id that is not in ``stored``, the caller's input and results, may be a new random one.
        """
        exact = _text(bounded(self._identify(name, given)))
        inputs = [exact, _TIME.sub(_unless_recent, exact)]
        if _ID.search(exact):
            known = _text(bounded(stored))
            inputs.append(_ID.sub(lambda id_: id_[0] if id_[0] in known else "id", inputs[-1]))
        texts = [ascii((name, shape, each)) for shape in (sorted(nodes), []) for each in inputs]
        return [hashlib.sha256(text.encode()).hexdigest()[:24] for text in dict.fromkeys(texts)]

    def number(
        self, caller: str, attempt: object, position: int, digests: list[str]
    ) -> tuple[int, bool]:
        """A call's number, and whether it is new. A new one keeps its position if that is free."""
        with self._lock:
            taken = self._taken[attempt]
            for digest in digests:
                if free := self._numbers[caller, digest] - taken:
                    taken.add(min(free))
                    return min(free), False
            number = next(n for n in count(position) if n not in self._known[caller])
            taken.add(number)
            self.add(caller, number, digests)
            return number, True


def _text(value: Any, parents: tuple[int, ...] = ()) -> str:
    """The same in each process, and without ids of messages. It consumes no iterator."""
    if id(value) in parents:
        return "..."
    parents = (*parents, id(value))
    if isinstance(value, BaseMessage):
        value = {**vars(value), "id": None}
    elif isinstance(value, BaseModel):
        value = dict(iter(value))
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = {each.name: getattr(value, each.name, None) for each in dataclasses.fields(value)}
    elif isinstance(value, Mapping) and {"role", "content"} <= value.keys():
        value = {**value, "id": None}
    if isinstance(value, Mapping):
        return f"{{{','.join(sorted(_text(each, parents) for each in value.items()))}}}"
    if isinstance(value, list | tuple | set | frozenset):
        items = [_text(each, parents) for each in value]
        return f"[{','.join(items if isinstance(value, list | tuple) else sorted(items))}]"
    return value.isoformat() if isinstance(value, datetime) else _ADDRESS.sub("", repr(value))


def _unless_recent(found: re.Match[str]) -> str:
    """A timestamp that the caller has just taken differs each time."""
    text, times_s = found[0], []
    if text[:10].isdigit():
        times_s = [float(text[:10])]
    else:
        with suppress(ValueError, OverflowError):
            at = datetime.fromisoformat(text)
            times_s = [at.timestamp(), at.replace(tzinfo=at.tzinfo or UTC).timestamp()]
    return "now" if any(0 <= time.time() - each < _RECENT_S for each in times_s) else text
