"""Keeps an idempotent call from being repeated with another ``ctx.uuid()``.

Values are identified by their order, so lines or tasks that change places swap their UUIDs. A
supplier would take the repetition for a new payment.
"""

from __future__ import annotations

import re
from collections import defaultdict
from functools import partial
from types import CodeType
from typing import Any
from uuid import UUID

from headwater.errors import CodeMismatch
from headwater.functions.replay import Replay
from headwater.functions.signatures import digest_of_call, name_of
from headwater.state.journal import LATER, NOTES, UUIDS_OF

_UUID = re.compile(
    rb"\xd8\x07(.{16})|[\da-f]{8}-?[\da-f]{4}-?4[\da-f]{3}-?[89ab][\da-f]{3}-?[\da-f]{12}",
    re.DOTALL | re.IGNORECASE,
)
"""In its stored form, or as text."""


class TurnUuids:
    """A call's note has its *pattern*, which leaves out the UUIDs, their first 32 bits, and the
    round of the clean-up that made the call, if any.
    """

    def __init__(self, replay: Replay, body: CodeType) -> None:
        self._replay, self._journal, self._body = replay, replay.journal, body
        self._by_pattern: defaultdict[str, list[str]] | None = None

    def note_for(self, call: partial[Any]) -> list[Any] | None:
        """None if the call gets no recorded UUID."""
        if not (recorded := self._journal.uuids):
            return None
        used: list[int] = []

        def leave_out(found: re.Match[bytes]) -> bytes:
            value = UUID(bytes=found[1]) if found[1] else UUID(found[0].decode())
            if value.time_low not in recorded:
                return found[0]
            used.append(value.time_low)
            return b""

        pattern = name_of(call) + digest_of_call(call, self._body, partial(_UUID.sub, leave_out))
        return [pattern, used, self._round()] if used else None

    def _round(self) -> int | None:
        return self._replay.writer.entries().rounds.current if self._replay.is_cleaning else None

    def _counts(self, note: list[Any]) -> bool:
        """A restored turn may take another course, and the values of an ended turn are gone."""
        journal = self._journal
        if journal.is_on_detour or (self._replay.is_cleaning and LATER in journal.stored):
            return False
        return note[2] in (None, self._round()) and journal.uuids.issuperset(note[1])

    async def check(self, name: str, note: list[Any], where: str) -> None:
        """Stop the function if its new call is an earlier one with other UUIDs."""
        if (own := self._journal.get(UUIDS_OF + name)) is not None:  # its `key` may hide a swap
            is_swapped = own[0] == note[0] and own[1] != note[1] and self._counts(own)
        else:
            if (skipped := partial(self._skipped, note[0]))():
                await self._replay.branches.catch_up(skipped)
            is_swapped = skipped() > 0
        if is_swapped:
            text = (
                f"the function has diverged at {where}: {name} would repeat a call with another "
                "ctx.uuid(). Roll back the deploy that moved it. Without a deploy, the order of "
                "its calls or tasks varies, as in a loop over a set"
            )
            self._replay.stop(CodeMismatch(text))

    def _skipped(self, pattern: str) -> int:
        """Above 0 until the run has come to all earlier calls with this pattern."""
        journal = self._journal
        if self._by_pattern is None:
            self._by_pattern = defaultdict(list)
            for key, note in journal.stored.get(NOTES, {}).items():
                if key.startswith(UUIDS_OF) and self._counts(note):
                    self._by_pattern[note[0]].append(key.removeprefix(UUIDS_OF))
        names = self._by_pattern[pattern]
        names[:] = (each for each in names if each not in journal.reached)
        return 0 if self._replay.halt is not None or journal.is_on_detour else len(names)
