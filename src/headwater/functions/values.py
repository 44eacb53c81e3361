"""``ctx.now``, ``ctx.uuid`` and ``ctx.random``: values that are identified by their order.

They are in the ledger, since the calls that a restore keeps have got them as arguments.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from uuid import UUID

from headwater.functions.call_sites import CallSite
from headwater.functions.calls.actions import Mode
from headwater.functions.replay import Replay
from headwater.state.drafts.draft import StateView
from headwater.state.runtime.journal import (
    BLOCK_OF,
    DRAWN_AFTER,
    JOURNAL,
    LATER,
    REACHED,
    REDRAWN,
    UUID_VALUE,
    VALUE,
)
from headwater.state.runtime.ledger import RecordedEffect


class TurnValues:
    """The values of one run."""

    def __init__(self, replay: Replay) -> None:
        self._replay, self._journal = replay, replay.journal
        self.uuids: set[str] = set()
        """The names of the turn's UUIDs, whether or not this run has come to them."""
        self._redrawn: set[int] = set()
        self.drawn_after: int = replay.journal.stored.get(DRAWN_AFTER, 0)
        """See `DRAWN_AFTER`."""
        self.has_new_uuid = False
        """Whether the function is past a UUID that may replace a freed one (rule 6). Deriving the
        old one would be unsafe: the turn may now make another payment, or repeat a refunded one."""

    def load(self, effects: list[RecordedEffect]) -> None:
        """Before the function runs. An earlier turn may have passed a UUID on in ``ctx.data``."""
        found = {e.name: e.result for e in effects if e.name.startswith(UUID_VALUE)}
        self.uuids, self._redrawn = set(found), set(self._journal.stored.get(REDRAWN, ()))
        self.has_new_uuid = bool(self._redrawn - {each.time_low for each in found.values()})

    def value(self, site: CallSite, block: str, what: str, draw: Callable[[], Any]) -> Any:
        """A recorded value. For ``block``, see `block_around`."""
        replay, journal = self._replay, self._journal
        replay.records += 1
        name = self._name(f"{VALUE}{what}~{site.branch}", site, block)
        replay.check_handler(name, site)
        replay.unused.reach(name)
        if (found := journal.call(name)) is not None:
            if isinstance(found.result, UUID) and found.result.time_low in self._redrawn:
                self.has_new_uuid = True
            return found.result
        if replay.mode is Mode.RUNNING and not replay.branches.is_parallel:
            replay.check_reached(f"ctx.{what}()", site)
        replay.check_limit(site)
        journal.edit(replay.recording(name, value := draw()))
        if isinstance(value, UUID):
            self._note_uuid(name, value)
        if site.in_finally or replay.handles_cancelled():
            journal.put(BLOCK_OF.of(name), block)
        return value

    def _note_uuid(self, name: str, value: UUID) -> None:
        self.uuids.add(name)
        journal = self._journal
        if (restored_at := self._replay.writer.local.doubt.restored_at) > self.drawn_after:
            self.drawn_after = restored_at
            journal.set_entry(DRAWN_AFTER, restored_at)
        was_freed = REACHED in journal.stored and journal.turn <= self._freed_turn()
        if was_freed and not self.has_new_uuid:
            self.has_new_uuid = True
            journal.edit(partial(_store_redrawn, value.time_low))

    def _freed_turn(self) -> int:
        return self._replay.writer.entries().freed_turn

    def _name(self, stem: str, site: CallSite, block: str) -> str:
        """After a restore, the next numbers belong to the lines that `Cancelled` has skipped. A
        block may have run before, and then needs its own values again. A stopped turn may be
        restored later, so its handlers always have their own numbers.
        """
        journal, unused = self._journal, self._replay.unused
        may_be_restored = LATER in journal.stored or (journal.stopped_at and not site.in_finally)
        if not (may_be_restored and self._replay.handles_cancelled()):
            return journal.numbered(stem)
        drawn = (each for each in unused.spare if each.startswith((f"{stem}.", f"{stem}c.")))
        blocks = {name: journal.get(BLOCK_OF.of(name), "") for name in drawn}
        if own := [name for name, noted in blocks.items() if noted.startswith(block)]:
            return min(own, key=lambda each: (len(each), each))
        while True:  # a skipped handler keeps its values
            name = journal.numbered(f"{stem}c")
            if name not in unused.reached and (name in unused.required or not blocks.get(name)):
                return name


def _store_redrawn(bits: int, _: object, state: StateView) -> None:
    state.tool_contexts[JOURNAL][REDRAWN].append(bits)
