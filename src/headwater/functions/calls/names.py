"""Which record a call takes (rule 3), and the name that a new call gets.

A name is ``FUNCTION#DIGEST.COUNT`` or ``FUNCTION#KEY``, with ``~`` if the call was a read or
idempotent. Names are stored data, by which a later release finds the same records.
"""

from __future__ import annotations

import math
import sys
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import cache, partial
from types import CodeType
from typing import Any

from headwater.errors import ConfigError
from headwater.functions.call_sites import CallSite
from headwater.functions.calls.actions import Mode
from headwater.functions.calls.identity import digest_for_name, is_like, label_of, name_of
from headwater.functions.replay import Replay
from headwater.producer.effects.call_inputs import digest_of
from headwater.state.runtime.journal import MODEL, VOID, CallNote

_NO_ARGUMENTS = digest_of()


class CallNames:
    """The names of one run. A call that is only planned has a note too, and so keeps its place
    among equal calls: an undo call that was never needed must not take the record of a later one.
    """

    def __init__(self, replay: Replay, body: CodeType) -> None:
        self._replay, self._journal, self._body = replay, replay.journal, body
        self._notes: dict[str, CallNote] = {}
        self._places: dict[str, int] = {}
        """The order of the notes."""
        self._free: defaultdict[tuple[object, ...], dict[str, None]] = defaultdict(dict)
        """The names that no call has taken, in that order, under each of their `_headings`."""
        self._with_key: defaultdict[tuple[str, str | None], list[str]] = defaultdict(list)
        self._known: set[str] = set()
        """All names that have a note, a start or a record."""
        self._without_note: set[str] = set()
        self._made: set[str] = set()
        """The calls that have begun, except for those that followed a restored version."""
        self._taken: set[str] = set()
        self._last_place: float = -1
        self._counts: Counter[str] = Counter()
        self._keyed: dict[str, tuple[object, str]] = {}
        self._owners: dict[str, object] = {}
        """For each key of this run, the object of its first method."""

    def load(self) -> None:
        """After `UnusedRecords.load`."""
        unused = self._replay.unused
        self._notes, self._made = unused.notes, unused.calls - unused.later
        self._known = unused.calls | self._notes.keys()
        self._without_note = unused.calls - self._notes.keys()
        for place, (name, note) in enumerate(self._notes.items()):
            self._places[name] = place
            self._with_key[_stem_of(name), note.key].append(name)
            for heading in _headings(_stem_of(name), note):
                self._free[heading][name] = None

    # Questions and children.

    def plain(self, stem: str, digest: str, key: object) -> str:
        """The name of a question or child. A key replaces digest and count."""
        if key is None:
            return self._journal.numbered(stem + digest)
        return self._once(name := stem + label_of(key), digest, lambda: name)

    def _once(self, keyed: str, arguments: object, find: Callable[[], str]) -> str:
        if keyed not in self._keyed:
            self._keyed[keyed] = arguments, find()
        if self._keyed[keyed][0] != arguments:
            raise ConfigError(
                f"this turn has used {keyed} with other arguments, or for another function of "
                "that name; give each its key"
            )
        return self._keyed[keyed][1]

    # Calls.

    def take(self, stem: str, call: partial[Any], mine: CallNote, site: CallSite) -> str:
        """The name of a call. ``stem`` is its function, with the mark of its kind."""
        find = partial(self._take, stem, call, mine, site)
        if mine.key is None:
            return find()
        keyed, owner = f"{stem[:-1]}#{mine.key}", getattr(call.func, "__self__", None)
        is_same_owner = is_like(owner, self._owners.setdefault(keyed, owner))
        return self._once(keyed, (mine.module, mine.code, mine.arguments, is_same_owner), find)

    def _take(self, stem: str, call: partial[Any], mine: CallNote, site: CallSite) -> str:
        function = stem[:-1]
        if name := self._by_key(function, call, mine, site) or self._by_note(function, call, mine):
            noted = self._notes[name]
            for heading in _headings(function, noted):
                self._free[heading].pop(name, None)
            mine = self._updated(name, mine)
        else:
            digest = cache(partial(digest_for_name, call, self._body, mine))
            name = self._by_name(stem, digest, mine) or self._new_name(stem, digest, mine)
        self._taken.add(name)
        self._without_note.discard(name)
        self._last_place = max(self._last_place, self._places.get(name, math.inf))
        self._journal.put_call_note(name, mine)
        return name

    def _updated(self, name: str, mine: CallNote) -> CallNote:
        """A record that may be another call's does not get this call's key."""
        noted = self._notes[name]
        if (noted.kind, noted.key, noted.fingerprint) == (mine.kind, mine.key, mine.fingerprint):
            return noted
        if name not in self._replay.unused.calls:
            noted = noted._replace(fingerprint=mine.fingerprint)
        fits = noted.fingerprint in ("", mine.fingerprint)
        return noted._replace(kind=mine.kind, key=noted.key or (mine.key if fits else None))

    def _by_key(self, function: str, call: partial[Any], mine: CallNote, site: CallSite) -> str:
        for name in self._with_key[function, mine.key] if mine.key else ():
            if name in self._taken:  # this call would be made a second time
                self._replay.diverge(site, f"an earlier call has taken the record of {name}")
            if self._may_take(name, call, mine):
                return name
        return ""

    def _by_note(self, function: str, call: partial[Any], mine: CallNote) -> str:
        """The oldest record with equal arguments; for a model, the oldest of its function. A call
        that a deploy has given a key prefers a record with its fingerprint.
        """

        def is_own(name: str) -> bool:
            return self._is_same(name, mine) and self._may_take(name, call, mine)

        exact, essence, by_order = _headings(function, mine)
        headings = [by_order] if mine.kind == MODEL else [exact, essence]
        for name in (each for heading in headings if mine.key for each in self._free[heading]):
            if self._notes[name].fingerprint == mine.fingerprint != "" and is_own(name):
                return name
        oldest = (next(filter(is_own, self._free[each]), "") for each in headings)
        return min(filter(None, oldest), key=self._places.__getitem__, default="")

    def _is_same(self, name: str, mine: CallNote) -> bool:
        """For a record under one of the call's headings."""
        noted = self._notes[name]
        if noted.key is not None:
            # A deploy may have changed the key. Among models or tasks, or after a restore, it
            # rather tells equal calls apart.
            return mine.kind != MODEL and mine.in_main and name in self._made
        # An earlier record of another kind of call was left out, and is not a model's reply.
        return mine.kind != MODEL or noted.kind == MODEL or self._places[name] > self._last_place

    def _may_take(self, name: str, call: partial[Any], mine: CallNote) -> bool:
        """A function may have moved to another module, unless the noted one still has it."""
        module = self._notes[name].module
        other = getattr(sys.modules.get(module), name_of(call), call.func)
        return (module == mine.module or other is call.func) and not self._is_void(name, mine)

    def _is_void(self, name: str, mine: CallNote) -> bool:
        return mine.kind == MODEL and name in self._journal.get(VOID, [])

    def _by_name(self, stem: str, digest: Callable[[], str], mine: CallNote) -> str:
        """For a record without a note. Its call may have had the other mark, and no key. But a
        task or a clean-up may come to a call that was never made, and looks like a later one.
        """
        if not self._without_note:
            return ""
        names = [self._next_name(stem + _NO_ARGUMENTS)] if mine.kind == MODEL else []
        is_in_order = mine.in_main and self._replay.mode is Mode.RUNNING
        for mark in (stem[-1], *"#~") if is_in_order else stem[-1]:
            names += (
                f"{stem[:-1]}{mark}{mine.key or ''}",
                self._next_name(stem[:-1] + mark + digest()),
            )
        found = (each for each in names if each in self._without_note)
        return next((each for each in found if not self._is_void(each, mine)), "")

    def _new_name(self, stem: str, digest: Callable[[], str], mine: CallNote) -> str:
        if mine.key and (keyed := stem + mine.key) not in self._known:
            return keyed
        start = stem + (_NO_ARGUMENTS if mine.kind == MODEL else digest())
        while (name := self._next_name(start)) in self._known:
            self._counts[start] += 1
        return name

    def _next_name(self, start: str) -> str:
        """With the lowest count that is neither taken nor noted."""
        while (name := f"{start}.{self._counts[start] + 1}") in self._taken or name in self._notes:
            self._counts[start] += 1
        return name


def _headings(function: str, note: CallNote) -> list[tuple[object, ...]]:
    """Other calls look for a record under each digest, and a model among those of its own task."""
    code = function, note.code
    return [(*code, note.arguments), (*code, note.essence), (*code, note.in_main)]


def _stem_of(name: str) -> str:
    return name.replace("~", "#").partition("#")[0]
