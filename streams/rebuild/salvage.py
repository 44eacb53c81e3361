"""What the events after a loss still say about a state to which they cannot be applied.

An inbox gets their messages, which were acknowledged. An agent gets their runtime entries, as it
will by its repair.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from contextlib import suppress

from headwater.errors import Unprovable
from headwater.kafka.offsets import offset_of
from headwater.log.fold import OUTSIDE, Admission, FoldedAgent, Head, admit, advance
from headwater.log.large_patches import ReadEvents, joined
from headwater.log.lifecycle.entry import ops_in
from headwater.log.messages.inboxes import inherit_offsets, is_inbox
from headwater.log.messages.limits import LIMIT_PREFIX
from headwater.log.messages.source_progress import PROGRESS_PREFIX
from headwater.log.records import SKIPPED, StateChange
from headwater.recovery.fallbacks import head_before
from headwater.state.model import Document, new_document
from headwater.state.patch import SPLICE, Op, PatchError, apply_patch
from headwater.state.runtime.child_reports import AWAITED
from headwater.state.runtime.entries import RUNTIME, replay_runtime, runtime_of
from headwater.state.runtime.lifecycle import CHILDREN
from headwater.state.values.codec import copy_value

from .scratch import ScratchStore

_ENTRY_DEPTH = 3
"""The length of a path into one of the maps in an inbox's ``metadata``."""


class SalvagedState:
    """Begins with a replayed state, which is ``before`` the loss. ``deletion`` is the DELETE that
    ends its events, if any.
    """

    def __init__(self, head: Head, document: Document | None) -> None:
        self.deletion: StateChange | None = None
        is_empty = document is not None and not document["session_id"]
        self.lacks_beginning = is_empty or not head.exists
        document = document or new_document()
        runtime = runtime_of(document)
        self._taken = runtime.get(CHILDREN, {}).keys() - runtime.get(AWAITED, ())
        if not is_inbox(head.agent_id):
            document = new_document() | {"tool_contexts": {RUNTIME: runtime}}
        else:
            inherit_offsets(FoldedAgent(head, document))
        self.before, self._head = FoldedAgent(head, document), head
        self.document: Document = copy_value(document)
        self._last: StateChange | None = None
        """Not applied yet: the next record may show that it lost against a missing one."""

    def take(self, change: StateChange, offset: int, read: ReadEvents) -> None:
        """Take the next event."""
        head = self._head
        if admit(head, change) is not Admission.ADMITTED:
            if (change.epoch, change.sequence) <= (head.epoch, head.sequence):
                return
            if change.kind != "CLAIM":
                head = head_before(change)
                self._last = self._last if head.sequence > self._head.sequence else None
        self._apply_last()
        with suppress(Unprovable):  # its parts are lost
            self._last = joined(head, change, offset, read)
        self._head = advance(head, change)

    def finish(self) -> None:
        """After the last event. A repair owes the reports that only these events have taken."""
        self._apply_last()
        if AWAITED in (runtime := runtime_of(self.document)):
            for child in runtime.get(CHILDREN, {}).keys() - self._taken:
                runtime[AWAITED].setdefault(child, 0)

    def _apply_last(self) -> None:
        change, self._last = self._last, None
        if change is None or change.agent_id.startswith((LIMIT_PREFIX, PROGRESS_PREFIX)):
            return
        if change.kind == "DELETE":
            self.deletion, self.document, self._taken = change, new_document(), set()
        elif change.kind in ("CHANGE", "RESTORE"):
            self.deletion = None
            if is_inbox(change.agent_id):
                _add_to_inbox(self.document, ops_in(change.patch))
            else:
                replay_runtime(self.document, [ops_in(change.patch)])


def _add_to_inbox(inbox: Document, ops: list[Op]) -> None:
    """Removals count places, which the lost messages have moved. The cursor tells what is taken."""
    for op in (each for each in ops if each[0] != SPLICE):
        if len(path := op[1]) == _ENTRY_DEPTH and path[0] == "metadata":
            inbox["metadata"].setdefault(path[1], {})
        with suppress(PatchError):
            apply_patch(inbox, [op])


def salvage(
    store: ScratchStore, states: Mapping[bytes, SalvagedState], ignored: Container[bytes]
) -> None:
    """Give these states their events, apart from the ones whose digests are ``ignored``."""
    events = store.events
    for event, change in store.changes(events.first, store.position.next_offset, states):
        if change.kind not in (*OUTSIDE, SKIPPED) and change.digest not in ignored:
            state = states[change.agent_id.encode()]
            state.take(change, offset_of(event), lambda _, offsets: events.fetch(offsets))
    for state in states.values():
        state.finish()
