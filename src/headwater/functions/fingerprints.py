"""Notices a record that has gone to the wrong call, as after a deploy that swaps two calls.

A *fingerprint* is a digest of what a call's identity leaves out. It may change by itself, as
prompts and tokens do, so only a second call that fits the first one's record proves a mix-up.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from types import FunctionType, ModuleType
from typing import Any, NamedTuple
from uuid import UUID

from headwater.agent.call_inputs import captured_by, digest_of
from headwater.functions.identity import essence_of, function_in
from headwater.functions.replay import Replay
from headwater.functions.sites import CallSite
from headwater.state.defaults import is_generated
from headwater.state.journal import MODEL, CallNote
from headwater.state.objects import family_of

_SCALARS = str, int, float, UUID
_DEEPEST = 3


class Fingerprint(NamedTuple):
    """The ``digest`` is empty if the identity leaves nothing out."""

    digest: str
    objects: list[object]
    """The objects whose attributes it covers."""


def fingerprint_of(call: partial[Any], kind: str) -> Fingerprint:
    """Covers the public texts, numbers and UUIDs of objects, the numbers in a lambda, and the
    arguments of a model. Of a list, only the first and the last item count.
    """
    function: Any = call.func
    objects: list[object] = []
    given = [_outline(each, objects, _DEEPEST) for each in (*call.args, *call.keywords.values())]
    parts = given if kind == MODEL else []
    if not isinstance(function, FunctionType):
        owner = getattr(function, "__self__", function)
        objects += [owner] * _has_attributes(owner)
    elif "<" in function.__qualname__:
        objects += (each for _, each in captured_by(function) if _is_plain_object(each))
        if function.__name__ == "<lambda>":
            parts += sorted(repr(e) for e in function.__code__.co_consts if type(e) in (int, float))
    if attributes := [found for each in objects if (found := _attributes_of(each))]:
        parts.append(attributes)
    return Fingerprint(digest_of(*parts) if parts else "", objects)


def _outline(value: Any, objects: list[object], depth: int) -> Any:
    """A value with shortened lists. Its plain objects are moved to ``objects``."""
    if value is None or isinstance(value, _SCALARS):
        return value
    cls: Any = type(value)
    if family_of(cls) is not None:
        return _outline(essence_of(value, is_generated), objects, depth) if depth else None
    if isinstance(value, list | tuple):
        ends = value if len(value) <= 2 else (value[0], value[-1])
        return [_outline(each, objects, depth - 1) for each in ends] if depth else None
    if isinstance(value, dict):
        return {key: _outline(item, objects, depth) for key, item in value.items()}
    if _has_attributes(value):
        objects.append(value)
        return None
    return value


def _has_attributes(value: object) -> bool:
    is_code = isinstance(value, type | FunctionType | ModuleType)
    is_own = type(value).__module__.startswith("headwater.")
    return not (is_code or is_own) and object.__getstate__(value) is not None


def _is_plain_object(value: object) -> bool:
    return not isinstance(value, _SCALARS) and _has_attributes(value)


def _attributes_of(value: object) -> dict[str, Any]:
    state: Any = object.__getstate__(value)  # a pair if it has slots
    found = {**(state[0] or {}), **state[1]} if type(state) is tuple else state
    return {
        name: each
        for name, each in found.items()
        if isinstance(each, _SCALARS) and not str(name).startswith("_")
    }


class _Misfit(NamedTuple):
    """A call that has taken a record with another fingerprint."""

    name: str
    where: str
    objects: list[object]


class MixUps:
    """For one run."""

    def __init__(self, replay: Replay) -> None:
        self._replay = replay
        self._misfits: defaultdict[tuple[str, ...], list[_Misfit]] = defaultdict(list)
        """By the identity and the fingerprint of their records."""

    def check(self, name: str, site: CallSite, mine: CallNote, objects: list[object]) -> None:
        """For a call that has got its name. Pauses the agent if its record is another call's."""
        unused = self._replay.unused
        noted = unused.notes.get(name) if name in unused.calls else None
        if noted and (
            noted.fingerprint == mine.fingerprint or (mine.key and noted.key == mine.key)
        ):
            return
        identity = function_in(name), mine.code, mine.essence
        for other in self._misfits.get((*identity, mine.fingerprint), ()):
            # One object may return to an earlier state, as a client's counter does in a new process.
            if mine.kind == MODEL or [*map(id, other.objects)] != [*map(id, objects)]:
                self._replay.pause(
                    f"the call at {site.where} fits the record {other.name}, which the call at "
                    f"{other.where} has taken. Give both calls a key=, or keep their old order "
                    "under `if not ctx.since(NAME)`"
                )
        if noted and noted.fingerprint:
            self._misfits[*identity, noted.fingerprint].append(_Misfit(name, site.where, objects))
