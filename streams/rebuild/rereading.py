"""Lets sources deliver the records of lost events again, to the agents that lack them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import pairwise
from typing import Any

from msgspec.structs import replace

from headwater.kafka.source_groups import GroupOffsets
from headwater.log.inboxes import SourcePosition, messages_of, raise_position, withdraw_messages
from headwater.log.progress import OffsetRanges, RecordMark, SourceProgress, source_of
from headwater.state.model import Document, new_document
from headwater.state.patch import SET, Op, apply_patch

_NEVER = 1 << 62


class RewoundSource:
    """Returns a partition from its ``newest`` proved progress to the ``earlier`` one in the backup,
    or else to its first record. It leaves out the records that an operator has skipped.
    """

    def __init__(
        self,
        state_id: str,
        earlier: SourceProgress | None,
        newest: SourceProgress,
        group: GroupOffsets,
    ) -> None:
        self.kind, self._place = source_of(state_id)
        if earlier is None or earlier.topic_id != newest.topic_id:
            self._last = replace(newest, reading=0)
            """With the fields that the surviving changes have set."""
            earlier = replace(self._last, waiting=_read_ranges(newest))
        else:
            self._last = earlier
        self._earlier, self._newest, self._group = earlier, newest, group
        self._skips: OffsetRanges = ()

    def take(self, ops: Sequence[Op]) -> None:
        """Take the next surviving change. One that begins a reading is a reset of the group."""
        fields: dict[str, Any] = {}
        for _, path, value in (op for op in ops if op[0] == SET and op[1][0] == "metadata"):
            fields |= {path[1]: value} if path[1:] else value
        before, self._last = self._last, replace(self._last, **fields)
        is_reset = self._last.reading > max(before.reading, self._earlier.reading)
        if is_reset and "topic_id" not in fields and before.topic_id == self._newest.topic_id:
            unfinished = (*before.waiting, (before.position, _NEVER))
            self._skips = _without((*self._skips, *unfinished), self._last.next_offset, _NEVER)

    @cached_property
    def progress(self) -> SourceProgress:
        """After the last change was taken."""
        earlier, newest, skips = self._earlier, self._newest, self._skips
        end = max([newest.position, *(after for _, after in skips)])
        start = min([earlier.position, *(at for at, _ in {*newest.reuses} - {*earlier.reuses})])
        waiting = (*_without(earlier.waiting, start, _NEVER), (max(0, start), end))
        for skip in (*skips, (end, _NEVER)):
            waiting = _without(waiting, *skip)
        unmarked = (RecordMark(end - 1, None, -1, _NEVER),) * (end > newest.position)
        return replace(
            newest,
            position=end,
            waiting=waiting,
            reading=earlier.reading,  # a later one would start deleted agents again
            marks=newest.marks + unmarked,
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
        known, prefix = {each.id for each in messages_of(before)}, f"{self._place}@"
        later = {m.id: m.sender for m in messages_of(inbox) if m.id not in known}
        own = {id_: s.removeprefix(prefix) for id_, s in later.items() if s.startswith(prefix)}
        offsets = [int(each) if each.isdecimal() else -1 for each in own.values()]
        are_due = all(self.progress.unfinished_between(at, at + 1) for at in offsets)
        if are_due and 0 <= self._group.oldest <= max(0, self.progress.next_offset):
            withdraw_messages(inbox, own, {self._position(at).stream for at in offsets}, before)

    def _position(self, offset: int) -> SourcePosition:
        return self.progress.position_of(self._place, offset)


def _read_ranges(progress: SourceProgress) -> OffsetRanges:
    """The offsets below its position, without the ones that it has passed over."""
    marks, unfinished = progress.marks, max(0, progress.next_offset)
    start = marks[0].offset + (marks[0].earliest_ms is None) if marks else unfinished
    ranges: OffsetRanges = ((min(start, unfinished), progress.position),)
    for before, mark in pairwise(marks):
        if mark.earliest_ms is None and mark.offset < unfinished:
            ranges = _without(ranges, before.offset + 1, mark.offset + 1)
    return ranges


def _without(ranges: Iterable[tuple[int, int]], start: int, end: int) -> OffsetRanges:
    parts = (p for at, after in ranges for p in ((at, min(after, start)), (max(at, end), after)))
    return tuple((at, after) for at, after in parts if at < after)
