"""Keeps an idempotent call from being repeated with another ``ctx.uuid()``.

Values are identified by their order, so lines or tasks that change places swap their UUIDs. A
supplier would take the repetition for a new payment.

A restored turn whose records were freed has to redraw its UUIDs. Deriving the old ones would be
unsafe: the turn may now make another payment, or repeat a refunded one, and the supplier would
ignore it. So a person decides each call that gets a redrawn UUID.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from functools import partial
from types import CodeType
from typing import Any, NamedTuple, NoReturn
from uuid import UUID

from headwater.errors import CodeMismatch
from headwater.functions.model_calls import gets_conversation
from headwater.functions.replay import MOST_RECORDS, Replay
from headwater.functions.signatures import digest_of_call, name_of
from headwater.functions.sites import CallSite
from headwater.state.draft import StateView
from headwater.state.journal import JOURNAL, LATER, NOTES, REACHED, REDRAWN, UUID_VALUE, UUIDS_OF

_MOST_NOTED = 8
"""A prompt may have a UUID in each of its messages."""
_STORED_BYTES = 18
_START = re.compile(rb"(?=\xd8\x07(.{4})|([\da-fA-F]{8}))", re.DOTALL)
"""The first 32 bits of a UUID, in its stored form or as text."""


class UuidNote(NamedTuple):
    """What an idempotent call notes about its UUIDs. It is stored as a list."""

    pattern: str
    """The call's function, and a digest of its arguments without the UUIDs."""
    used: list[int]
    """The first 32 bits of each."""
    round: int | None
    """The round of the clean-up that made the call, if any."""


class TurnUuids:
    """Compares the calls of one run with the notes of earlier runs."""

    def __init__(self, replay: Replay, body: CodeType) -> None:
        self._replay, self._journal, self._body = replay, replay.journal, body
        self._by_pattern: defaultdict[str, list[str]] | None = None
        self._redrawn: set[int] = set(self._journal.stored.get(REDRAWN, ()))

    def note_draw(self, value: object) -> None:
        """For each new value. A later turn may get a redrawn UUID through ``ctx.data``."""
        journal = self._journal
        if not isinstance(value, UUID) or REACHED not in journal.stored:
            return
        if journal.turn <= self._replay.writer.entries().freed_turn:
            self._redrawn.add(value.time_low)
            journal.edit(partial(_store_redrawn, value.time_low))

    def redrawn_in(self, call: partial[Any]) -> int | None:
        """A redrawn UUID that a call gets, other than in a conversation."""
        if not self._redrawn:
            return None
        found: set[int] = set()

        def search(data: bytes) -> bytes:
            found.update(map(_bits_of, _START.finditer(data)))
            return data

        given = (*call.args, *call.keywords.values())
        others = (each for each in given if not gets_conversation(partial(call.func, each)))
        digest_of_call(partial(call.func, *others), self._body, search)
        return min(found & self._redrawn, default=None)

    def note_for(self, call: partial[Any]) -> UuidNote | None:
        """None if the call gets no recorded UUID."""
        if not self._journal.uuids:
            return None
        used: list[int] = []
        pattern = name_of(call) + digest_of_call(call, self._body, partial(self._leave_out, used))
        return UuidNote(pattern, used[:_MOST_NOTED], self._round()) if used else None

    def has_key(self, call: partial[Any]) -> bool:
        """Whether a call gets a UUID other than in a list, such as a prompt."""
        given = (e for e in (*call.args, *call.keywords.values()) if not isinstance(e, list))
        return self.note_for(partial(call.func, *given)) is not None

    def gets_other_than(self, call: partial[Any], names: Iterable[str]) -> bool:
        """Whether a call gets a UUID of this turn that is recorded under none of these names."""
        if (note := self.note_for(call)) is None:
            return False
        values = (self._journal.call(each) for each in names if each.startswith(UUID_VALUE))
        return not {each.result.time_low for each in values if each}.issuperset(note.used)

    def _leave_out(self, used: list[int], data: bytes) -> bytes:
        """Also a UUID that was shortened for a supplier."""
        kept, end = [], 0
        for found in _START.finditer(data):
            bits, start = _bits_of(found), found.start()
            if (value := self._journal.uuids.get(bits)) is not None:
                text = data[start : start + 36].lower()
                forms = str(value).encode(), value.hex.encode()
                length = max(n for each in forms for n in range(37) if text[:n] == each[:n])
                used.append(bits)
                kept.append(data[end:start])
                end = start + (length if found[2] else _STORED_BYTES)
        return b"".join(kept) + data[end:]

    def _noted(self, name: str) -> UuidNote | None:
        stored = self._journal.get(UUIDS_OF + name)
        return None if stored is None else UuidNote(*stored)

    def _round(self) -> int | None:
        return self._replay.writer.entries().rounds.current if self._replay.is_cleaning else None

    def _counts(self, note: UuidNote) -> bool:
        """A restored turn may take another course, and the values of an ended turn are gone."""
        journal = self._journal
        if journal.is_on_detour or (self._replay.is_cleaning and LATER in journal.stored):
            return False
        return note.round in (None, self._round()) and journal.uuids.keys() >= set(note.used)

    def check(self, name: str, note: UuidNote, site: CallSite) -> None:
        """Stop the function if this call began with other UUIDs. A ``key`` keeps its name then."""
        if (own := self._noted(name)) is not None and self._counts(own):
            old, new = set(own.used), set(note.used)
            if (old - new and new - old) or (own.pattern == note.pattern and own.used != note.used):
                self._stop(name, site)

    async def catch_up(self, name: str, note: UuidNote, site: CallSite) -> bool:
        """Before a new call: wait for the tasks to come to the earlier calls with its pattern, and
        stop the function if they do not. Returns whether it has waited.
        """
        skipped = partial(self._skipped, note.pattern, note.used)
        if self._noted(name) is not None or not skipped():
            return False
        await self._replay.branches.catch_up(skipped)
        if skipped():
            self._stop(name, site)
        return True

    def _stop(self, name: str, site: CallSite) -> NoReturn:
        text = (
            f"the function has diverged at {site.where}: {name} would repeat a call with another "
            "ctx.uuid(). Roll back the deploy that moved it. Without a deploy, the order of its "
            "calls or tasks varies, as in a loop over a set"
        )
        self._replay.stop(CodeMismatch(text))

    def _skipped(self, pattern: str, used: list[int]) -> int:
        """How many calls with this pattern the run has not come to; 0 if one had these UUIDs."""
        journal = self._journal
        if self._by_pattern is None:
            self._by_pattern = defaultdict(list)
            for key, stored in journal.stored.get(NOTES, {}).items():
                if key.startswith(UUIDS_OF) and self._counts(note := UuidNote(*stored)):
                    self._by_pattern[note.pattern].append(key.removeprefix(UUIDS_OF))
        names = self._by_pattern[pattern]
        names[:] = (each for each in names if each not in journal.reached)
        if any(each and each.used == used for each in map(self._noted, names)):
            return 0
        return 0 if self._replay.halt is not None or journal.is_on_detour else len(names)


def _bits_of(start: re.Match[bytes]) -> int:
    return int(start[2] or start[1].hex(), 16)


def _store_redrawn(bits: int, _: object, state: StateView) -> None:
    (redrawn := state.tool_contexts[JOURNAL][REDRAWN]).append(bits)
    if len(redrawn) > MOST_RECORDS:
        del redrawn[0]
