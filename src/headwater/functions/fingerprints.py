"""Notices a record that has gone to the wrong call, as after a deploy that swaps two calls.

A *fingerprint* is a digest of what a call's identity leaves out. It may change by itself, as
prompts and tokens do, so only a second call that fits the first one's record proves a mix-up.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from types import FunctionType, ModuleType
from typing import Any, NamedTuple
from uuid import UUID

from headwater.agent.call_inputs import captured_by, digest_of
from headwater.functions.identity import function_in
from headwater.functions.replay import Replay
from headwater.functions.sites import CallSite
from headwater.state.defaults import is_generated
from headwater.state.journal import MODEL, CallNote
from headwater.state.objects import family_of

_SCALARS = str, int, float, UUID
_WITHOUT_ATTRIBUTES = (*_SCALARS, type, FunctionType, ModuleType)
_DEEPEST = 6


class Fingerprint(NamedTuple):
    """Both digests are empty if the identity leaves nothing out."""

    of_values: str
    """Of a model's arguments, and the numbers in a lambda."""
    of_objects: str
    """Of the public texts, numbers and UUIDs of the ``objects``."""
    objects: list[object]

    @property
    def digest(self) -> str:
        """What the call's note has."""
        return self.of_values + self.of_objects

    def is_same_call(self, other: Fingerprint) -> bool:
        """One object may return to an earlier state, as a client's counter does in a new process."""
        is_same = [*map(id, self.objects)] == [*map(id, other.objects)]
        return is_same and self.of_values == other.of_values


def fingerprint_of(call: partial[Any], kind: str) -> Fingerprint:
    """Of a list among the arguments, only the first and the last item count."""
    function: Any = call.func
    objects: list[object] = []
    given = [_outline(each, objects, _DEEPEST) for each in (*call.args, *call.keywords.values())]
    values = given if kind == MODEL else []
    if not isinstance(function, FunctionType):
        objects += filter(_has_attributes, [getattr(function, "__self__", function)])
    elif "<" in function.__qualname__:
        objects += (each for _, each in captured_by(function) if _has_attributes(each))
        if function.__name__ == "<lambda>":
            values += sorted(
                repr(e) for e in function.__code__.co_consts if type(e) in (int, float)
            )
    attributes = [*filter(None, map(_attributes_of, objects))]
    return Fingerprint(_digest(values), _digest(attributes), objects)


def _digest(parts: list[Any]) -> str:
    return digest_of(*parts) if parts else ""


def _outline(value: Any, objects: list[object], depth: int) -> Any:
    """A value with shortened lists, and without generated fields. It adds to ``objects``."""
    if value is None or isinstance(value, _SCALARS):
        return value
    if not depth:
        return None
    if isinstance(value, list | tuple):
        return [_outline(each, objects, depth - 1) for each in _ends_of(value)]
    if isinstance(value, dict):
        return {key: _outline(item, objects, depth - 1) for key, item in value.items()}
    if not _has_attributes(value):
        return value
    objects.append(value)
    cls: Any = type(value)
    fields = family.fields(value) if (family := family_of(cls)) else {}
    nested = {name: each for name, each in fields.items() if isinstance(each, list | tuple | dict)}
    return _outline(nested, objects, depth)


def _ends_of(items: Sequence[Any]) -> Sequence[Any]:
    return (items[0], items[-1]) if len(items) > 1 else items


def _has_attributes(value: object) -> bool:
    if isinstance(value, _WITHOUT_ATTRIBUTES) or type(value).__module__.startswith("headwater."):
        return False
    return object.__getstate__(value) is not None


def _attributes_of(value: object) -> dict[str, Any]:
    state: Any = object.__getstate__(value)  # a pair if it has slots
    found = {**(state[0] or {}), **state[1]} if type(state) is tuple else state
    return {
        name: each
        for name, each in found.items()
        if isinstance(each, _SCALARS)
        and not (str(name).startswith("_") or is_generated(type(value), name, each))
    }


class _Misfit(NamedTuple):
    """A call that has taken a record with another fingerprint."""

    name: str
    where: str
    fingerprint: Fingerprint


class MixUps:
    """For one run."""

    def __init__(self, replay: Replay) -> None:
        self._replay = replay
        self._misfits: defaultdict[tuple[str, ...], list[_Misfit]] = defaultdict(list)
        """By the identity and the fingerprint of their records."""

    def check(self, name: str, site: CallSite, mine: CallNote, found: Fingerprint) -> None:
        """For a call that has got its name. Pauses the agent if its record is another call's."""
        unused = self._replay.unused
        noted = unused.notes.get(name) if name in unused.calls else None
        if noted and (
            noted.fingerprint == mine.fingerprint or (mine.key and noted.key == mine.key)
        ):
            return
        identity = function_in(name), mine.code, mine.essence
        for other in self._misfits.get((*identity, mine.fingerprint), ()):
            if not found.is_same_call(other.fingerprint):
                self._replay.pause(
                    f"the call at {site.where} fits the record {other.name}, which the call at "
                    f"{other.where} has taken. Give both calls a key=, or keep their old order "
                    "under `if not ctx.since(NAME)`"
                )
        if noted and noted.fingerprint:
            self._misfits[*identity, noted.fingerprint].append(_Misfit(name, site.where, found))
