"""Detects and resolves conflicts between concurrent writes of a shared state's field.

Two writes of a field are concurrent if neither writer had read the other's. To find that out, the
state has a version vector for each field, in ``metadata`` under :data:`VERSIONS`: a tuple of its
time, its counters, and by writer the values of all concurrent writes except the last.

A *writer* is one `SharedState` object. Its counter is the version of the state that its write made.
A vector keeps only the writers whose values the field still has.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

from headwater.concurrency.clock import wall_ms
from headwater.errors import (
    UnsupportedValue,
)
from headwater.shared.version_vectors import VersionOrder, VersionVector, compare, increment
from headwater.state.drafts.draft import StateView, plain
from headwater.state.drafts.views import MapView

VERSIONS = "headwater.versions"
"""The key in ``metadata`` that holds the version vectors of a shared state."""

_RESOLVED = "+"
"""Ends the writer's name for the result of a resolver, which even that writer has not read."""


class Resolution(Enum):
    """How concurrent writes of one field are resolved."""

    LAST_WRITER_WINS = "last-writer-wins"
    """The last one in the log stays, whatever the clocks say."""
    MULTI_VALUE = "multi-value"
    """All stay, until a later write by a process that has read them."""


LAST_WRITER_WINS = Resolution.LAST_WRITER_WINS
MULTI_VALUE = Resolution.MULTI_VALUE

Custom = Callable[[str, Any, Any], Any]
"""A function ``(field, theirs, mine)`` that returns the value of a field after concurrent writes.
It may be called repeatedly, and must have no side effects.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class FieldVersion:
    """What the state knows about the writes of one field. ``others`` are by writer the values of
    concurrent writes, but for the last one, which is the field's value.
    """

    vector: VersionVector = field(default_factory=VersionVector)
    others: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def of(cls, entry: Any) -> FieldVersion:
        """The version in a field's entry under `VERSIONS`; an empty one if ``entry`` is None."""
        if entry is None:
            return cls()
        at, counters, others = entry
        return cls(vector=VersionVector(counters, at), others=others)

    def entry(self) -> tuple[Any, ...]:
        """The field's entry under `VERSIONS`."""
        return self.vector.at, dict(self.vector.counters), dict(self.others)

    def values(self, last: Any) -> dict[str, Any]:
        """By writer, all values of the field, whose last one is ``last``."""
        # Only the writer of the last value has a counter and no entry in `others`. A field
        # without a version has no writer at all, and gives an empty result.
        writers = [each for each in self.vector.counters if each not in self.others]
        return {**self.others, **dict.fromkeys(writers[:1], last)}

    def after_last(self, seen: VersionVector | None) -> VersionVector:
        """What a reader has seen once it gets the last value, if it had ``seen`` before.

        The other values do not become seen, so with MULTI_VALUE the reader's next write keeps them.
        """
        if not self.others:
            return self.vector
        before = {} if seen is None else seen.counters
        counters = {
            each: before.get(each, 0) if each in self.others else counter
            for each, counter in self.vector.counters.items()
        }
        return VersionVector(counters, self.vector.at)

    def unseen(self, values: Mapping[str, Any], seen: VersionVector, writer: str) -> dict[str, Any]:
        """The ``values`` of other writers that ``writer`` has not read, given what it has ``seen``.

        Its own value is never among them, because its new write replaces that.
        """
        return {
            each: value
            for each, value in values.items()
            if each != writer and self.vector.counters[each] > seen.counters.get(each, 0)
        }


DELETED = object()
"""The value of a `FieldWrite` that deletes its field."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FieldWrite:
    """A writer's new value of one field, or its deletion, and what the writer had read of it."""

    name: str
    value: Any
    seen: VersionVector
    writer: str
    resolution: Resolution | Custom | None
    """None: versions are switched off."""

    def apply(self, state: StateView, version: int) -> bool:
        """Write the field to a draft, which will become the state's version ``version``.

        Returns whether other writes were concurrent. A custom function is not called if either
        side is a deletion, and this write then wins.
        """
        data, name, value, now = state.data, self.name, self.value, wall_ms()
        if self.resolution is None:
            forget_version(state, name)
            _put(data, name, value)
            return False
        known = FieldVersion.of(versions_of(state).get(name))
        mine = increment(self.seen, self.writer, now, least=version)
        # The field has a write that `mine` does not include.
        concurrent = compare(known.vector, mine) not in (VersionOrder.BEFORE, VersionOrder.EQUAL)
        if not known.vector.counters and value is not DELETED:
            concurrent = bool(self.seen.counters)  # it was deleted since this writer has read it
        others: dict[str, Any] = {}
        writer = self.writer
        if concurrent and self.resolution is MULTI_VALUE:
            values = known.values(plain(data.get(name)))
            others = known.unseen(values, self.seen, self.writer)
        elif concurrent and callable(self.resolution) and value is not DELETED and name in data:
            for theirs in self._rivals(known, plain(data[name])):
                value = call_plain(self.resolution, name, theirs, plain(value))
            writer += _RESOLVED
        _put(data, name, value)
        record_version(state, name, known, others, writer, mine.counters[self.writer])
        return concurrent

    def _rivals(self, known: FieldVersion, last: Any) -> list[Any]:
        """The values that a custom function has to resolve, oldest first. There are several where
        other writers use MULTI_VALUE.
        """
        if not known.others:
            return [last]
        return list(map(plain, known.unseen(known.values(last), self.seen, self.writer).values()))


def call_plain[T](function: Callable[..., T], *args: Any) -> T:
    """The result of an application's function, which must not be an async one."""
    result = function(*args)
    if inspect.iscoroutine(result):
        result.close()
        raise UnsupportedValue(
            "a shared state cannot call an async function, and nothing was written; "
            "await first, then pass a plain function"
        )
    return result


def record_version(
    state: StateView,
    name: str,
    known: FieldVersion,
    others: dict[str, Any],
    writer: str,
    counter: int,
) -> None:
    """Store the version of a field that ``writer`` has set or deleted, and the ``others`` of its
    ``known`` values that stay. Call it after the write, because it reads from the draft which of
    the two has happened.

    After a deletion, the newest of the ``others`` becomes the field's value.
    """
    # Of the other writers only those remain whose values do.
    counters = {each: known.vector.counters[each] for each in others}
    if name in state.data:
        counters[writer] = counter
    elif others:  # what the deletion had not seen stays
        state.data[name] = others.pop(max(others, key=counters.__getitem__))
    else:
        versions_of(state).pop(name, None)
        return
    made = FieldVersion(vector=VersionVector(counters, wall_ms()), others=others)
    versions_of(state)[name] = made.entry()


def forget_version(state: StateView, name: str) -> None:
    """Remove the version of a field that is written without versions. A version that another
    writer has left would describe an older value.
    """
    state.metadata.get(VERSIONS, {}).pop(name, None)


def versions_of(state: StateView) -> MapView:
    """The stored `FieldVersion` of each field, by its name. It adds the map if that is missing."""
    versions: MapView = state.metadata.setdefault(VERSIONS, {})
    return versions


def _put(data: MapView, name: str, value: Any) -> None:
    if value is DELETED:
        data.pop(name, None)
    else:
        data[name] = value
