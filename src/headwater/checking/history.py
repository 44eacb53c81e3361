"""Operations of clients on a store, and the JSON lines that record them.

One event a line: ``index`` (its place in the real-time order), ``process``, ``type`` (``invoke``,
``ok``, ``fail`` or ``info``), ``f`` (the function), ``key``, ``value``, and on failures ``error``.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum, StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any

from headwater.config.files import read_text
from headwater.errors import ConfigError, InvalidHistory, describe

if TYPE_CHECKING:
    from _typeshed import StrPath

NEVER = math.inf
"""When an operation completes that may still take effect."""


class Outcome(StrEnum):
    """What a client knows of an operation."""

    OK = "ok"
    REFUSED = "refused"
    """The store answered and declined, as a compare-and-set does if the comparison fails."""
    UNKNOWN = "unknown"
    """It crashed or timed out: it may have taken effect, may still do so, or never will."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """One call of a client, from its invocation to its completion.

    Values are hashable: tuples, not lists. Times only order events; any numbers will do. An
    operation of unknown outcome completes when it can no longer take effect: by default never.
    """

    process: Any
    function: str
    key: Any = None
    value: Any = None
    invoked: float
    outcome: Outcome = Outcome.UNKNOWN
    completed: float = NEVER
    result: Any = None

    @property
    def certain(self) -> bool:
        """Whether the store has answered."""
        return self.outcome is not Outcome.UNKNOWN

    @property
    def refused(self) -> bool:
        """Whether the store has declined."""
        return self.outcome is Outcome.REFUSED

    def __str__(self) -> str:
        arguments = [] if self.key is None else [self.key]
        if self.value is not None:
            arguments += self.value if isinstance(self.value, tuple) else [self.value]
        call = f"{self.function}({', '.join(map(_text, arguments))})"
        if self.outcome is not Outcome.OK:
            return f"{call}: {self.outcome}"
        if self.value is not None and self.result == self.value:  # a write repeats its value
            return call
        return f"{call} = {_text(self.result)}"


_LONGEST = 60


def _text(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False, default=_as_json)
    half = _LONGEST // 2
    return text if len(text) <= _LONGEST else f"{text[:half]}...{text[-half:]}"


def read_history(path: StrPath, *, max_bytes: float = math.inf) -> list[Operation]:
    """The operations of a file, in the order of their invocation.

    Raises :class:`InvalidHistory` if a line is not an event or does not fit those before it, and
    for a file of more than ``max_bytes``.
    """
    try:
        text = read_text(Path(path), max_bytes, errors="surrogateescape")
    except ConfigError as error:
        raise InvalidHistory(f"cannot read {path}: {error}") from None
    return parse_history(text.split("\n"), str(path))


def parse_history(lines: Iterable[str], name: str = "history") -> list[Operation]:
    """The operations that these lines record; ``name`` is for error messages."""
    pending: dict[Any, Operation] = {}
    found: list[Operation] = []
    for place, event in _events(lines, name):
        process, kind = event["process"], event["type"]
        if kind == "invoke":
            if process in pending:
                raise InvalidHistory(
                    f"{place}: process {process!r} invokes an operation before its previous one "
                    "completed"
                )
            pending[process] = _invocation(event)
        elif process in pending:
            operation = pending.pop(process)
            if operation.function != event["f"]:
                raise InvalidHistory(
                    f"{place}: {event['f']!r} completes, but process {process!r} invoked "
                    f"{operation.function!r}"
                )
            found += _completed(operation, event)
        elif kind != "info":  # Jepsen's nemesis records what it does as `info` alone
            raise InvalidHistory(f"{place}: process {process!r} completes without an invocation")
    return sorted([*found, *pending.values()], key=lambda operation: operation.invoked)


_TYPES = ("fail", "info", "invoke", "ok")
_FIELDS = frozenset({"index", "process", "type", "f", "key", "value", "error"})
_MISNAMED = {
    **{name: name for name in _FIELDS},
    **dict.fromkeys(("k", "keys", "register"), "key"),
    **dict.fromkeys(("v", "val", "values"), "value"),
    "idx": "index",
    "err": "error",
}
_WITH_VALUE = {"invoke": ("write", "put", "append", "cas"), "ok": ("read", "get")}
_DEEPEST = 100

_Placed = tuple[str, dict[str, Any]]


def _events(lines: Iterable[str], name: str) -> list[_Placed]:
    """Each event with its place in the file, in real-time order."""
    events: dict[int, _Placed] = {}
    for number, line in enumerate(lines, 1):
        if not (line := line.removeprefix("\ufeff").strip()):
            continue
        place = f"{name}, line {number}"
        event = _event(line, place)
        index = event.setdefault("index", number)
        if isinstance(index, float) and index.is_integer():  # as data frames write it
            index = event["index"] = int(index)
        if not isinstance(index, int) or index in events:
            raise InvalidHistory(f"{place}: index {describe(index)} is not a unique integer")
        events[index] = place, event
    ordered = [events[index] for index in sorted(events)]
    _check_values(ordered)
    return ordered


def _event(line: str, place: str) -> dict[str, Any]:
    try:
        event = json.loads(line)
        if not isinstance(event, dict) or not event.keys() >= {"process", "type", "f"}:
            raise InvalidHistory(f"{place}: an event is an object with process, type and f")
        for name in event.keys() & {"process", "key", "value"}:
            event[name] = _hashable(event[name])
    except ValueError as error:
        raise InvalidHistory(f"{place}: not JSON: {error}; write one object a line") from error
    except RecursionError:
        raise InvalidHistory(f"{place}: nested more than {_DEEPEST} levels deep") from None
    if event["type"] not in _TYPES:
        raise InvalidHistory(f"{place}: type {describe(event['type'])} is not one of {[*_TYPES]}")
    if isinstance(event["f"], list | dict):
        raise InvalidHistory(f"{place}: f must be the name of a function")
    for other in event.keys() - _FIELDS:
        if (meant := _MISNAMED.get(other.strip(" :").lower(), other)) not in event:
            raise InvalidHistory(f"{place}: has {other!r} but no {meant!r}; rename the field")
    return event


def _check_values(events: list[_Placed]) -> None:
    """Refuse values under another name: read as null, they would make any history consistent.

    Recorders may omit a null, and add fields of their own, which then also stand beside values.
    """
    needed = [each for each in events if each[1]["f"] in _WITH_VALUE.get(each[1]["type"], ())]
    usual = {name for _, event in needed if "value" in event for name in event}
    for place, event in needed:
        if "value" not in event and (not usual or event.keys() - usual - _FIELDS):
            raise InvalidHistory(
                f"{place}: this {event['f']} has no 'value'; rename the field that holds it, "
                'or add "value": null'
            )


def _invocation(event: dict[str, Any]) -> Operation:
    return Operation(
        process=event["process"],
        function=event["f"],
        key=event.get("key"),
        value=event.get("value"),
        invoked=event["index"],
    )


def _completed(operation: Operation, event: dict[str, Any]) -> list[Operation]:
    """The operation with its outcome; nothing if it is certain that it did not happen."""
    if event["type"] == "info":
        return [operation]
    if event["type"] == "ok":
        result = event.get("value")
        return [replace(operation, outcome=Outcome.OK, completed=event["index"], result=result)]
    # With an error, the store was not reached or could not answer. Without one, it answered "no",
    # which says something about its state.
    if event.get("error") is not None:
        return []
    return [replace(operation, outcome=Outcome.REFUSED, completed=event["index"])]


class _Boolean(Enum):
    """JSON's booleans: those of Python equal the numbers 0 and 1."""

    FALSE = False
    TRUE = True


def _hashable(value: Any, depth: int = 0) -> Any:
    """A JSON value that can be in a set, and equals no different one: lists as tuples, objects as
    frozen sets of pairs.
    """
    if depth > _DEEPEST:  # before comparing or printing it would raise the same
        raise RecursionError
    if isinstance(value, bool):
        return _Boolean(value)
    if isinstance(value, list):
        return tuple(_hashable(each, depth + 1) for each in value)
    if isinstance(value, dict):
        return frozenset((key, _hashable(each, depth + 1)) for key, each in value.items())
    return value


def _as_json(value: Any) -> Any:
    """The JSON value that :func:`_hashable` replaced, for the encoder."""
    if isinstance(value, _Boolean):
        return value.value
    return dict(sorted(value)) if isinstance(value, frozenset) else str(value)
