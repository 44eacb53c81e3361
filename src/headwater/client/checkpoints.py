"""Forks, and checkpoints that are made, deleted, exported and imported outside of a session."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from msgspec.structs import replace

from headwater.client.conversations import ConversationCopier, check_exportable
from headwater.encryption import keyring_of
from headwater.encryption.exports import decrypt_export, encrypt_export
from headwater.errors import (
    AgentExists,
    AgentNotFound,
    AgentOwned,
    PointNotFound,
    Unprovable,
)
from headwater.log.checkpoint_markers import MAX_REASON, Forget, Note
from headwater.log.checkpoints import Checkpoint
from headwater.log.fold import Head
from headwater.log.records import IdLike
from headwater.log.snapshots.exports import encode_export
from headwater.producer.publish.markers import send_note
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.lifetime import releasing
from headwater.producer.sessions.session import Session
from headwater.recovery import Recovered
from headwater.recovery.history.checkpoints import (
    find_checkpoint,
    head_of,
    list_checkpoints,
)
from headwater.recovery.history.time_travel import Moment, last_state, travel
from headwater.state.diff import is_unchanged
from headwater.state.ids import check_not_own
from headwater.state.model import Document, check_structure
from headwater.state.runtime.fork_calls import note_inherited
from headwater.state.runtime.journal import keep_outcome
from headwater.state.runtime.ledger import LEDGER, LedgerEntries, restore_ledger
from headwater.state.runtime.lifecycle import cancel_reason, is_failing, outcome_of, start_of
from headwater.state.values.codec import copy_stored, pack
from headwater.wire.compression import check_codec

_CONVERSATION_SESSION = "copy"
_HAS_LATER_EFFECTS = "headwater.has_later_effects"
"""In the details of an exported checkpoint."""
_OPT_OUT = "To let the new agent make them again, pass later_effects=False or --no-later-effects"


class AgentHistories:
    """Implements the calls of :class:`Client` that have the same names. ``own`` claims an agent for
    a session id, or raises :class:`AgentOwned` at once.
    """

    def __init__(self, context: Context, own: Callable[[str, IdLike | None], Session]) -> None:
        self._context = context
        self._recovery = context.recovery
        self._own = own
        beginning = partial(self._beginning, session=_CONVERSATION_SESSION)
        self._conversations = ConversationCopier(context, beginning, self._erase)

    def fork(
        self,
        agent_id: str,
        at: Moment,
        new_id: str,
        session: IdLike | None,
        *,
        later_effects: bool,
    ) -> Recovered:
        """Begin an agent with a past state of another."""
        check_not_own(new_id)
        with self._recovery.sharing_snapshots():
            trip = travel(self._recovery, agent_id, at)
            trip.check_usable()
            known = self.check_unused(new_id)
            write = self.plan_fork(trip.recovered, new_id, later_effects=later_effects)
        return self._create(new_id, session, known, write)

    def plan_fork(
        self, origin: Recovered, new_id: str, *, later_effects: bool
    ) -> Callable[[Session], None]:
        """Raise unless a fork of ``origin`` can be whole. Returns the function that writes it."""
        document = self._forked(origin)
        if later_effects:
            self._add_later_effects(document, origin)
        note_inherited(document)
        return self._plan_copy(origin.agent_id, origin.agent.document, new_id, document)

    def _add_later_effects(self, document: Document, origin: Recovered) -> None:
        """Give the copy of a past state what its agent has made since."""
        newest = self._newest(origin)
        if newest.version > origin.version:
            restore_ledger(document, self._forked(newest))

    def _plan_copy(
        self, agent_id: str, stored: Document, new_id: str, document: Document
    ) -> Callable[[Session], None]:
        """Raise unless a copy of an agent's state ``stored`` can be whole. Returns what writes the
        new agent's conversations, and then its state ``document``.
        """
        copier = self._conversations
        if (conversation := copier.as_conversation(agent_id, stored, new_id)) is not None:
            return lambda opened: copier.write(opened, conversation)
        copies = copier.plan(agent_id, stored, new_id)
        copier.continue_runs(agent_id, new_id, document, copies)
        attached = {each.agent_id: each.keep for each in copies if each.keep is not None}

        def write(opened: Session) -> None:
            copier.write_all(opened, copies)
            opened._put(document, attached=attached)

        return write

    def _erase(self, agent_id: str) -> None:
        with releasing(self._own(agent_id, _CONVERSATION_SESSION)) as opened:
            opened.delete(erase=True)

    def _forked(self, origin: Recovered) -> Document:
        document = _copy_to_continue(origin.agent.document)
        is_cancelled = cancel_reason(document) is not None
        needs_past = is_cancelled and LedgerEntries(document["tool_contexts"]).lacks_cancelled_step
        _continue_last_step(document, self._before_cancellation(origin) if needs_past else None)
        return document

    def _before_cancellation(self, cancelled: Recovered) -> Document | None:
        """None if it is no longer kept. No bisection, which could end in an earlier life."""
        with suppress(PointNotFound, Unprovable):
            for version in range(cancelled.version - 1, 0, -1):
                found = travel(self._recovery, cancelled.agent_id, version).recovered.agent.document
                if found["session_id"] and cancel_reason(found) is None:
                    return found
        return None

    def _newest(self, past: Recovered) -> Recovered:
        """The last state of the agent that had the state ``past``."""
        now = self._recovery.recover_or_empty(past.agent_id)
        has_state = now.agent.document["session_id"]
        last = now if has_state else last_state(self._recovery, past.agent_id, now.version)
        if last is None or start_of(past.agent.document) not in (
            None,
            start_of(last.agent.document),
        ):
            raise PointNotFound(
                f"agent {past.agent_id!r}: version {past.version} is that of an earlier agent with "
                f"this id, whose later effects are not known. {_OPT_OUT}"
            )
        return last

    def _create(
        self, new_id: str, session: IdLike | None, known: Head, write: Callable[[Session], None]
    ) -> Recovered:
        """Begin an agent by ``write``, and return it. Only what follows its state is read back."""
        with self._beginning(new_id, session, known) as opened:
            write(opened)
            written = opened._as_recovered()
        head = written.head
        if opened.version == head.version:  # otherwise the release has changed the document
            seen = self._context.causality.past.offsets.get(written.partition, 0)
            found = self._recovery.advance(written, until=max(seen, written.next_offset))
            if found.head.exists and found.head.sequence > head.sequence:
                return found
        return self._written(new_id)

    def _written(self, agent_id: str) -> Recovered:
        """With all that this process has written: an isolated broker may have an older log."""
        found = self._recovery.recover_or_empty(agent_id)
        seen = self._context.causality.past.offsets.get(found.partition, 0)
        if found.head.exists and found.next_offset >= seen:
            return found
        return self._recovery.recover(agent_id, until=max(seen, found.next_offset))

    def checkpoint(self, agent_id: str, note: Note) -> Checkpoint:
        """Append a checkpoint's marker, and read it back."""
        head_of(self._recovery, agent_id)
        offset = send_note(self._context, agent_id, note)
        for found in list_checkpoints(self._recovery, agent_id, until=offset + 1):
            if found.checkpoint_id == note.id:
                return found
        raise AgentNotFound(f"agent {agent_id!r} was deleted before its checkpoint was made")

    def delete_checkpoint(self, agent_id: str, checkpoint_id: str, reason: str) -> Checkpoint:
        """Append a checkpoint's deletion, and read it back."""
        found, _ = find_checkpoint(self._recovery, agent_id, checkpoint_id)
        note = Forget(forget=checkpoint_id, reason=reason[:MAX_REASON])
        offset = send_note(self._context, agent_id, note)
        left = list_checkpoints(self._recovery, agent_id, until=offset + 1)
        if any(each.checkpoint_id == checkpoint_id for each in left):
            raise AgentNotFound(
                f"agent {agent_id!r} was deleted, so its checkpoint {checkpoint_id!r} stays until "
                "it expires; erase the agent to remove it sooner"
            )
        return found

    def export_checkpoint(self, agent_id: str, checkpoint_id: str, codec: str) -> bytes:
        """Encode a checkpoint with its state."""
        check_codec(codec)
        with self._recovery.sharing_snapshots():
            trip = travel(self._recovery, agent_id, checkpoint_id)
            if trip.checkpoint is None:
                raise PointNotFound(f"agent {agent_id!r}: {checkpoint_id!r} is no checkpoint")
            check_exportable(agent_id, trip.recovered.agent.document)
            has_later_effects = self._has_later_effects(trip.recovered)
        checkpoint = trip.checkpoint
        if has_later_effects:
            details = {**checkpoint.details, _HAS_LATER_EFFECTS: True}
            checkpoint = replace(checkpoint, metadata=pack(details))
        data = encode_export(checkpoint, trip.recovered.agent.document, codec, trip.state_hash)
        return encrypt_export(keyring_of(self._recovery.config), data)

    def _has_later_effects(self, past: Recovered) -> bool:
        """Whether the ledger has changed since a past state, or cannot be compared."""
        try:
            newest = self._newest(past)
        except PointNotFound, Unprovable:
            return True
        before, now = (each.agent.document["tool_contexts"].get(LEDGER) for each in (past, newest))
        return bool(before != now)

    def import_checkpoint(
        self, data: bytes, new_id: str, session: IdLike | None, *, later_effects: bool
    ) -> Recovered:
        """Begin an agent with an exported state."""
        from headwater.upgrade.exports import read_export  # only imports need former formats

        checkpoint, stored = read_export(decrypt_export(keyring_of(self._recovery.config), data))
        check_not_own(new_id)
        check_structure(stored, checkpoint.agent_id)
        known = self.check_unused(new_id)
        document = _copy_to_continue(stored)
        _continue_last_step(document, None)
        details = checkpoint.details
        has_later_effects = details.pop(_HAS_LATER_EFFECTS, False)
        with self._recovery.sharing_snapshots():
            if later_effects and (original := self._original(checkpoint, stored)):
                self._add_later_effects(document, original)
            elif later_effects and has_later_effects:
                raise PointNotFound(
                    f"agent {checkpoint.agent_id!r} had made effects after this checkpoint, and "
                    f"this cluster lacks their records. {_OPT_OUT}"
                )
        note_inherited(document)
        write = self._plan_copy(checkpoint.agent_id, stored, new_id, document)
        origin = {"agent_id": checkpoint.agent_id, "checkpoint_id": checkpoint.checkpoint_id}

        def write_with_checkpoint(opened: Session) -> None:
            write(opened)
            opened.checkpoint(checkpoint.type, checkpoint.label, {**details, "imported": origin})

        return self._create(new_id, session, known, write_with_checkpoint)

    def _original(self, checkpoint: Checkpoint, stored: Document) -> Recovered | None:
        """The exported state in this cluster's log, where another agent may have the same id."""
        with suppress(AgentNotFound, PointNotFound):
            past = travel(self._recovery, checkpoint.agent_id, checkpoint.version).recovered
            if is_unchanged(past.agent.document, stored):
                return past
        return None

    def check_unused(self, new_id: str) -> Head:
        """The head of an id that no agent has; :class:`AgentExists` otherwise."""
        head = self._recovery.recover_or_empty(new_id).head
        if head.exists:
            raise _exists(new_id)
        return head

    @contextmanager
    def _beginning(
        self, new_id: str, session: IdLike | None, known: Head | None = None
    ) -> Iterator[Session]:
        """Own an agent that did not exist; :class:`AgentExists` if it does. ``known`` is a result
        of :meth:`check_unused`.
        """
        known = known or self.check_unused(new_id)
        try:
            owned = self._own(new_id, session)
        except AgentOwned as error:
            raise _exists(new_id) from error
        with releasing(owned) as opened:
            if opened.recovered.head.sequence != known.sequence + 1:
                raise _exists(new_id)
            yield opened


def _copy_to_continue(stored: Document) -> Document:
    """A document for a new agent. It shares the two lists, which no fork or import edits."""
    lists = ("messages", "execution_history")
    return {name: value if name in lists else copy_stored(value) for name, value in stored.items()}


def _continue_last_step(document: Document, before_cancellation: Document | None) -> None:
    """A copy has neither cancellation nor outcome, so it repeats the step that those have ended."""
    entries = LedgerEntries(document["tool_contexts"])
    if cancel_reason(document) is not None or entries.cancelled_step is not None:
        document["step"] = entries.undo_cancellation(document["step"], before_cancellation)
        if is_failing(document):
            entries.repeat_step(document["step"])
    elif outcome_of(document) is not None or is_failing(document):
        entries.repeat_step(document["step"])
        keep_outcome(document)


def _exists(agent_id: str) -> AgentExists:
    return AgentExists(f"agent {agent_id!r} exists already; delete it, or choose another id")
