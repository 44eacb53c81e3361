"""The names under which an agent has asked. A name answers only the first question of that name,
since a late or repeated answer cannot say which question its sender has seen.

The runtime entry `ASKED` maps a name's digest to the id of its only question, or to `_SEVERAL`. So
it outlasts turns, runs and restores. A copy of the state under another id inherits it.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from typing import Any

from headwater.state.model import Document
from headwater.state.runtime.child_reports import put_entry
from headwater.state.runtime.entries import RUNTIME, RuntimeDraft, runtime_of

ASKED = "asked"
MOST_NAMES = 1000
"""No name is ever removed. Once there are so many, a further name answers no question."""
NEEDS_ID = (
    "a name, or the lack of one, answers only an agent's first question of that name; read the "
    'open question in data["interrupts"], and answer with topic=question["id"]'
)
_SEVERAL = ""


class AskedNames:
    """A copy of an agent's entry."""

    def __init__(self, document: Document) -> None:
        self._ids: dict[str, str] = dict(runtime_of(document).get(ASKED, {}))
        self._changed: dict[str, str] = {}

    def answers(self, name: str, question_id: str) -> bool:
        """Whether a message with this name answers an open question of that name."""
        if (first := self._ids.get(_digest(name))) is None:
            return len(self._ids) < MOST_NAMES
        return first == question_id

    def add(self, name: str, question_id: str) -> bool:
        """Note an open question. Returns whether there is anything to :meth:`write`."""
        key = _digest(name)
        if key in self._ids or len(self._ids) < MOST_NAMES:
            entry = question_id if self.answers(name, question_id) else _SEVERAL
            if entry != self._ids.get(key):
                self._ids[key] = self._changed[key] = entry
        return bool(self._changed)

    def write(self, draft: RuntimeDraft) -> None:
        """Put the additions into a change."""
        changed, self._changed = self._changed, {}
        for key, entry in changed.items():
            put_entry(draft, ASKED, key, entry)


def inherit_asked(document: Document, given: Mapping[str, Any]) -> None:
    """For a new state that came with the runtime entries ``given``."""
    if ASKED in given:
        document["tool_contexts"].setdefault(RUNTIME, {}).setdefault(ASKED, dict(given[ASKED]))


def _digest(name: str) -> str:
    """Two names with one digest count as one name, which is safe."""
    return sha256(name.encode(errors="surrogatepass")).hexdigest()[:12]
