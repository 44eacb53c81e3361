"""Which record a call takes (rule 3), and the name that a new call gets.

A name is ``FUNCTION#DIGEST.COUNT`` or ``FUNCTION#KEY``, with ``~`` if the call was a read or
idempotent. Names are stored data, by which 0.11.0 finds the same records.
"""

from __future__ import annotations

import math
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from functools import cache, partial
from types import CodeType
from typing import Any

from headwater.agent.call_inputs import digest_of
from headwater.errors import ConfigError
from headwater.functions.identity import digest_for_name, label_of, name_of
from headwater.functions.replay import Replay
from headwater.functions.sites import CallSite
from headwater.state.journal import EFFECT, MODEL, PARALLEL, VOID, CallNote

_NO_ARGUMENTS = digest_of()


class CallNames:
    """The names of one run. A call that is only planned has a note too, and so keeps its place
    among equal calls: an undo call that was never needed must not take the record of a later one.
    """

    def __init__(self, replay: Replay, body: CodeType) -> None:
        self._replay, self._journal, self._body = replay, replay.journal, body
        self._notes: dict[str, CallNote] = {}
        self._places: dict[str, int] = {}
        """The order of the records. Those without a note follow the others."""
        self._free: defaultdict[tuple[str, ...], dict[str, None]] = defaultdict(dict)
        """The names that no call has taken, in that order, under each of their `_headings`."""
        self._with_key: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
        self._without_note: set[str] = set()
        self._taken: set[str] = set()
        self._last_place: float = -1
        self._counts: Counter[str] = Counter()
        self._keyed: dict[str, tuple[object, str]] = {}

    def load(self) -> None:
        """After `UnusedRecords.load`."""
        self._notes = self._replay.unused.notes
        old = [name for name in self._replay.unused.calls if name not in self._notes]
        self._without_note = set(old)
        self._places = {name: place for place, name in enumerate((*self._notes, *old))}
        for name in self._places:
            for heading in self._headings(name):
                self._free[heading][name] = None
            if (note := self._notes.get(name)) and note.key:
                self._with_key[_stem_of(name), note.key].append(name)

    def _headings(self, name: str) -> list[tuple[str, ...]]:
        """A model looks under its function alone, and other calls under their arguments."""
        function = _stem_of(name)
        if (note := self._notes.get(name)) is None:
            # Only without parallel tasks is the order of the results that of the calls.
            return [(function,)] if "~" in name and not self._journal.get(PARALLEL) else []
        found = [(function, note.code, note.arguments), (function, note.code, note.essence)]
        return [*found, (function,)] if note.in_main else [*found]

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
            raise ConfigError(f"this turn has used {keyed} with other arguments; give each its key")
        return self._keyed[keyed][1]

    # Calls.

    def take(self, stem: str, call: partial[Any], mine: CallNote, site: CallSite) -> str:
        """The name of a call. ``stem`` is its function, with the mark of its kind."""
        find = partial(self._take, stem, call, mine, site)
        if mine.key is None:
            return find()
        return self._once(f"{stem[:-1]}#{mine.key}", (mine.module, mine.code, mine.arguments), find)

    def _take(self, stem: str, call: partial[Any], mine: CallNote, site: CallSite) -> str:
        digest = cache(partial(digest_for_name, call, self._body, mine))
        name = (
            self._by_key(stem[:-1], call, mine, site)
            or self._by_note(stem[:-1], call, mine)
            or self._by_name(stem, call, digest, mine)
            or self._new_name(stem, digest, mine)
        )
        self._taken.add(name)
        self._last_place = max(self._last_place, self._places.get(name, math.inf))
        for heading in self._headings(name):
            self._free[heading].pop(name, None)
        noted = self._notes.get(name, mine)
        self._journal.put_call_note(name, noted._replace(kind=mine.kind, key=noted.key or mine.key))
        return name

    def _by_key(self, function: str, call: partial[Any], mine: CallNote, site: CallSite) -> str:
        if mine.key is None:
            return ""
        marks = (f"{function}{mark}{mine.key}" for mark in "#~")
        for name in (*self._with_key[function, mine.key], *self._without_note.intersection(marks)):
            if name in self._taken and mine.kind == EFFECT:  # it would be made a second time
                self._replay.diverge(site, f"an earlier call has taken the record of {name}")
            if name not in self._taken and self._may_take(name, call, mine):
                return name
        return ""

    def _by_note(self, function: str, call: partial[Any], mine: CallNote) -> str:
        """The oldest record with equal arguments; for a model, the oldest of its function."""
        headings: list[tuple[str, ...]] = [(function,)]
        if mine.kind != MODEL:
            headings = [(function, mine.code, mine.arguments), (function, mine.code, mine.essence)]
        found = [name for each in headings for name in self._first_under(each, call, mine)]
        return min(found, key=self._places.__getitem__, default="")

    def _first_under(
        self, heading: tuple[str, ...], call: partial[Any], mine: CallNote
    ) -> Iterator[str]:
        for name in self._free[heading]:
            if self._is_same(name, mine) and self._may_take(name, call, mine):
                yield name
                return

    def _is_same(self, name: str, mine: CallNote) -> bool:
        """For a record under one of the call's headings."""
        noted = self._notes.get(name) or mine._replace(kind=EFFECT, key=None)
        if mine.kind == MODEL:
            # An earlier record of another kind of call was left out, and is not this reply.
            is_in_place = noted.kind == MODEL or self._places[name] > self._last_place
            return noted.key is None and noted.code == mine.code and is_in_place
        # A deploy may have changed the key. Among tasks or after a restore, it is another call's.
        return noted.key is None or (mine.in_main and name not in self._replay.unused.later)

    def _may_take(self, name: str, call: partial[Any], mine: CallNote) -> bool:
        """A function may have moved to another module, unless the noted one still has it."""
        if mine.kind == MODEL and name in (self._journal.get(VOID) or ()):
            return False
        module = self._notes.get(name, mine).module
        other = getattr(sys.modules.get(module), name_of(call), call.func)
        return module == mine.module or other is call.func

    def _by_name(
        self, stem: str, call: partial[Any], digest: Callable[[], str], mine: CallNote
    ) -> str:
        """For a record without a note. Its call may have had the other mark, and no key."""
        if self._without_note:
            for mark in (stem[-1], *"#~"):
                name = self._next_name(stem[:-1] + mark + digest())
                if name in self._without_note and self._may_take(name, call, mine):
                    return name
        return ""

    def _new_name(self, stem: str, digest: Callable[[], str], mine: CallNote) -> str:
        if mine.key is not None and (keyed := stem + mine.key) not in self._places:
            return keyed
        start = stem + (_NO_ARGUMENTS if mine.kind == MODEL else digest())
        while (name := self._next_name(start)) in self._without_note:
            self._counts[start] += 1
        return name

    def _next_name(self, start: str) -> str:
        """With the lowest count that is neither taken nor noted."""
        while True:
            name = f"{start}.{self._counts[start] + 1}"
            if name not in self._taken and name not in self._notes:
                return name
            self._counts[start] += 1


def _stem_of(name: str) -> str:
    return name.replace("~", "#").partition("#")[0]
