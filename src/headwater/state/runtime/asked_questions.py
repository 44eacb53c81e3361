"""The names of the questions that an agent has asked.

An answer that is addressed by name applies only to the first question of that name, since a late or
repeated answer does not say which question its sender saw.

The runtime entry `ASKED` maps a name's digest to the id of its only question, or to `_SEVERAL`.
Like all runtime entries, it outlasts turns, runs and restores. Unlike the others, it is inherited
by a copy of the state under another id.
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
"""No name is ever removed. Once the entry is full, a new name answers no question."""
NEEDS_ID = (
    "a name, or the lack of one, answers only an agent's first question of that name; read the "
    'open question in data["interrupts"], and answer with topic=question["id"]'
)
_SEVERAL = ""
"""Replaces the id of a name that was used for several questions. It matches no question."""


class AskedNames:
    """A working copy of an agent's `ASKED` entry."""

    def __init__(self, document: Document) -> None:
        self._ids: dict[str, str] = dict(runtime_of(document).get(ASKED, {}))
        self._unwritten: dict[str, str] = {}
        """The items of `_ids` that have changed since the last :meth:`write`."""

    def answers(self, name: str, question_id: str) -> bool:
        """Whether a message with this name answers the open question ``question_id``."""
        first_id = self._ids.get(_digest(name))
        if first_id is None:
            return len(self._ids) < MOST_NAMES
        return first_id == question_id

    def add(self, name: str, question_id: str) -> bool:
        """Note an open question. Returns whether there is anything to :meth:`write`."""
        key = _digest(name)
        if key in self._ids or len(self._ids) < MOST_NAMES:
            entry = question_id if self.answers(name, question_id) else _SEVERAL
            if entry != self._ids.get(key):
                self._ids[key] = self._unwritten[key] = entry
        return bool(self._unwritten)

    def write(self, draft: RuntimeDraft) -> None:
        """Put the changed names into a draft."""
        unwritten, self._unwritten = self._unwritten, {}
        for key, entry in unwritten.items():
            put_entry(draft, ASKED, key, entry)


def inherit_asked(document: Document, given: Mapping[str, Any]) -> None:
    """Copy `ASKED` from ``given``, the runtime entries that a replacing state came with, unless the
    agent has its own.
    """
    if ASKED in given:
        runtime = document["tool_contexts"].setdefault(RUNTIME, {})
        runtime.setdefault(ASKED, dict(given[ASKED]))


def _digest(name: str) -> str:
    """A name's key. A collision is safe: the two names then count as one repeated name."""
    return sha256(name.encode(errors="surrogatepass")).hexdigest()[:12]
