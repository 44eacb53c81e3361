"""Notices a record that has gone to the wrong call, as after a deploy that swaps two calls.

A *fingerprint* is a digest of what a call's identity leaves out. It may change by itself, as
prompts and tokens do, so only a second call that fits the first one's record proves a mix-up.
"""

from __future__ import annotations

import dis
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache, partial
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple
from uuid import UUID

from headwater.functions.call_sites import CallSite
from headwater.functions.calls.identity import function_in
from headwater.functions.replay import Replay
from headwater.producer.effects.call_inputs import captured_by, digest_of
from headwater.state.runtime.journal import MODEL, CallNote
from headwater.state.values.defaults import is_generated
from headwater.state.values.objects import family_of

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
        """An object may return to an earlier state, as a client's counter does after a crash."""
        is_same = [*map(id, self.objects)] == [*map(id, other.objects)]
        return is_same and self.of_values == other.of_values


def fingerprint_of(call: partial[Any], kind: str) -> Fingerprint:
    """Of a list among the arguments, only the first and the last item count."""
    with suppress(AttributeError, TypeError, ValueError):  # as from a half-built object
        return _fingerprint_of(call, kind)
    return Fingerprint("", "", [])


def _fingerprint_of(call: partial[Any], kind: str) -> Fingerprint:
    function: Any = call.func
    scalars: list[object] = []
    objects: list[object] = []
    _collect((*call.args, *call.keywords.values()), scalars, objects, _DEEPEST)
    values = scalars if kind == MODEL else []
    if not isinstance(function, FunctionType):
        objects += filter(_has_attributes, [getattr(function, "__self__", function)])
    elif "<" in function.__qualname__:
        objects += (each for _, each in captured_by(function) if _has_attributes(each))
        if function.__name__ == "<lambda>":
            values += _numbers_in(function.__code__)
    attributes = [value for each in objects for value in _attributes_of(each)]
    return Fingerprint(_digest(values), _digest(attributes) if objects else "", objects)


@lru_cache(maxsize=1024)
def _numbers_in(code: CodeType) -> tuple[float, ...]:
    """Python keeps small whole numbers in the instructions, and others among the constants."""
    small = [each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_SMALL_INT"]
    return tuple(sorted({e for e in (*small, *code.co_consts) if type(e) in (int, float)}))


def _digest(values: list[object]) -> str:
    texts = [str(each) for each in values if isinstance(each, _SCALARS)]
    return digest_of("\0".join(texts)) if texts else ""


def _collect(
    values: Iterable[Any], scalars: list[object], objects: list[object], depth: int
) -> None:
    """Add these values, and those at the ends of their lists, in their dicts and their fields."""
    for value in values:
        if isinstance(value, _SCALARS):
            scalars.append(value)
            continue
        parts: Iterable[Any] = ()
        if isinstance(value, dict):
            parts = value.values()
        elif isinstance(value, list | tuple):
            parts = (value[0], value[-1]) if value else ()
        else:
            objects += filter(_has_attributes, [value])
            cls: Any = type(value)
            if family := family_of(cls):
                parts = [e for e in family.fields(value).values() if not isinstance(e, _SCALARS)]
        if depth > 1:
            _collect(parts, scalars, objects, depth - 1)


def _has_attributes(value: object) -> bool:
    if isinstance(value, _WITHOUT_ATTRIBUTES) or type(value).__module__.startswith("headwater."):
        return False
    return object.__getstate__(value) is not None


def _attributes_of(value: object) -> list[object]:
    """The public ones, unless they are generated."""
    state: Any = object.__getstate__(value)  # a pair if it has slots
    found = {**(state[0] or {}), **state[1]} if type(state) is tuple else dict(state)
    public = sorted(name for name in found if not name.startswith("_"))
    return [found[name] for name in public if not is_generated(type(value), name, found[name])]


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
