"""Lets sources deliver the records of lost events again, to the agents that lack them.

Sources continue from their positions in the backup. Their records start a lost agent anew, which
repeats its effects. Dead letters and the records of deleted agents are left out. So are skipped
records, unless that decision was itself in the missing events.

An agent that took only some of its lost messages gets all those records again: its cursor has ids
of messages, and only the missing events had their offsets.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import pairwise
from typing import Any

from msgspec.structs import replace

from headwater.kafka.groups.source_lag import GroupOffsets
from headwater.log.messages.dead_letters import DeadLetter
from headwater.log.messages.inboxes import (
    SourcePosition,
    messages_of,
    raise_position,
    withdraw_messages,
)
from headwater.log.messages.source_progress import (
    OffsetRanges,
    RecordMark,
    SourceProgress,
    source_of,
)
from headwater.state.model import Document, new_document
from headwater.state.patch import SET, Op, apply_patch

_NEVER = 1 << 62
_MOST_RANGES = 40_000
"""So many fit into one event. With more, a source continues later, at the offset that is named."""


class RewoundSource:
    """Returns a partition from its ``newest`` verified progress to the ``earlier`` one in the
    backup, or else to its first record. It leaves out the records that an operator has skipped.
    """

    def __init__(
        self,
        state_id: str,
        earlier: SourceProgress | None,
        newest: SourceProgress,
        group: GroupOffsets,
    ) -> None:
        self.kind, self.place = source_of(state_id)
        if earlier is None or earlier.topic_id != newest.topic_id:
            self._last = replace(newest, reading=0)
            """With the fields that the surviving changes have set."""
            earlier = replace(self._last, waiting=_read_ranges(newest))
        else:
            self._last = earlier
        self._earlier, self._newest, self._group = earlier, newest, group
        self._skips: OffsetRanges = ()
        self._letters: list[int] = []

    def take(self, ops: Sequence[Op]) -> None:
        """Take the next surviving change. One that begins a reading is a reset of the group."""
        fields: dict[str, Any] = {}
        for _, path, value in (op for op in ops if op[0] == SET and op[1][0] == "metadata"):
            fields |= {path[1]: value} if path[1:] else value
        before, self._last = self._last, replace(self._last, **fields)
        is_reset = self._last.reading > max(before.reading, self._earlier.reading)
        if is_reset and "topic_id" not in fields and before.topic_id == self._newest.topic_id:
            self._note_reset(before, fields.get("reset_from", -1), self._last.next_offset)

    def take_letter(self, letter: DeadLetter) -> None:
        """Leave out a record that became a dead letter. It may have been redelivered, or erased."""
        if letter.kind in ("", self.kind) and letter.found_at >= self._newest.alert[0]:
            self._letters.append(letter.offset)

    def _note_reset(self, before: SourceProgress, start: int, end: int) -> None:
        unfinished = _without((*before.waiting, (before.position, _NEVER)), (-1, start))
        self._skips = _without(sorted((*self._skips, *unfinished)), (end, _NEVER))

    @cached_property
    def progress(self) -> SourceProgress:
        """After the last change and dead letter were taken."""
        earlier, newest, last = self._earlier, self._newest, self._last
        read_until = max(newest.position, last.position, self._group.committed)
        left_out = [(at, at + 1) for at in self._letters if at < read_until]  # or another kind's
        if last.reading > earlier.reading and last.next_offset < earlier.next_offset:
            earlier, left_out = last, []  # an operator's replay has yet to reach the gap
        if is_applied := self._group.reset > max(0, earlier.next_offset):
            self._note_reset(last, -1, self._group.reset)
        left_out += self._skips
        end = max([newest.position, *(after for _, after in left_out)])
        start = min([earlier.position, *(at for at, _ in {*newest.reuses} - {*earlier.reuses})])
        waiting = (*_without(earlier.waiting, (start, _NEVER)), (max(0, start), end))
        unmarked = (RecordMark(end - 1, None, -1, _NEVER),) if end > newest.position else ()
        return replace(
            newest,
            position=end,
            waiting=_without(waiting, *left_out, (end, _NEVER))[-_MOST_RANGES:],
            reading=earlier.reading,  # a later one would start deleted agents again
            marks=newest.marks + unmarked,
            applied_reset=self._group.reset if is_applied else -1,
        )

    def document(self) -> Document:
        """The progress as a state."""
        apply_patch(document := new_document(), self.progress.ops(None))
        return document

    def withhold_from(self, inbox: Document) -> None:
        """Let an inbox drop all repeated records, because its agent's state includes them."""
        finished = max(self._last.next_offset, self._group.committed)
        for after in (*(at for at, _ in self.progress.reuses), finished):
            raise_position(inbox, self._position(after - 1))

    def take_back(self, inbox: Document, before: Document) -> None:
        """Return an inbox to its offset ``before`` the loss, so that it gets the lost records and
        the later ones in order. It keeps the later ones unless all of them will come again.
        """
        known, prefix = {each.id for each in messages_of(before)}, f"{self.place}@"
        later = {m.id: m.sender for m in messages_of(inbox) if m.id not in known}
        own = {id_: s.removeprefix(prefix) for id_, s in later.items() if s.startswith(prefix)}
        offsets = [int(each) if each.isdecimal() else -1 for each in own.values()]
        are_due = all(self.progress.unfinished_between(at, at + 1) for at in offsets)
        if are_due and 0 <= self._group.oldest <= max(0, self.progress.next_offset):
            withdraw_messages(inbox, own, {self._position(at).stream for at in offsets}, before)

    def _position(self, offset: int) -> SourcePosition:
        return self.progress.position_of(self.place, offset)


def _read_ranges(progress: SourceProgress) -> OffsetRanges:
    """The offsets below its position, without the ones that it has passed over."""
    marks, unfinished = progress.marks, max(0, progress.next_offset)
    if not marks:
        start = unfinished
    elif marks[0].earliest_ms is None:  # its records were passed over
        start = marks[0].offset + 1
    else:
        start = marks[0].offset
    ranges: OffsetRanges = ((min(start, unfinished), progress.position),)
    for before, mark in pairwise(marks):
        if mark.earliest_ms is None and mark.offset < unfinished:
            ranges = _without(ranges, (before.offset + 1, mark.offset + 1))
    return ranges


def _without(ranges: Iterable[tuple[int, int]], *holes: tuple[int, int]) -> OffsetRanges:
    """``ranges`` are in order."""
    left, parts = sorted((each for each in holes if each[0] < each[1]), reverse=True), []
    for at, after in ranges:
        while left and left[-1][0] < after and at < after:
            parts.append((at, left[-1][0]))
            if (at := max(at, left[-1][1])) < after:
                left.pop()
        parts.append((at, after))
    return tuple((at, after) for at, after in parts if at < after)
