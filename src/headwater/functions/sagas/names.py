"""The names under which a turn notes that its sagas have ended."""

from __future__ import annotations

import re

from headwater.functions.journal import TurnJournal
from headwater.state.runtime.journal import SAGAS_OF

_HAS_LATER_COUNT = re.compile(r"[0-9a-f]{8}\.(?!1$)\d+$")


class SagaNames:
    """A saga's name is its *place* in the order of entry. A deploy that removes a call can change
    that order among parallel tasks, so a saga finds its earlier name by its first undo call.
    """

    def __init__(self, journal: TurnJournal) -> None:
        self._journal = journal
        self._names: dict[str, str] = {}
        self._places: dict[str, str] = {}
        self._seen: set[str] = set()

    def at(self, place: str) -> str:
        """The name of the saga at a place."""
        return self._names.get(place, place)

    def identify(self, places: list[str], undo: str, *, is_parallel: bool) -> None:
        """For a saga that registers its first undo call, and the sagas around it."""
        if undo in self._seen or _HAS_LATER_COUNT.search(undo):
            return  # an earlier saga has the same call
        self._seen.add(undo)
        if not is_parallel:
            return
        names = self._journal.get(note := SAGAS_OF.of(undo))
        if names is None or len(names) != len(places):
            self._journal.put(note, [*map(self.at, places)], is_urgent=False)
            return
        for place, name in zip(places, names, strict=True):
            other, spare = self._places.get(name, name), self.at(place)
            self._names |= {other: spare, place: name}
            self._places |= {spare: other, name: place}
