"""Rule 6: the effects without a record that may have been made, after a restore of the agent
or its cluster, or in a fork.

Such an effect gets an intent. A check or a person then decides it like any other unknown effect.
"""

from __future__ import annotations

from headwater.errors import EffectUnknown
from headwater.functions.call_sites import CallSite
from headwater.functions.calls.actions import CallKind, Mode
from headwater.functions.calls.planned import PlannedCall
from headwater.functions.replay import Replay
from headwater.functions.values import TurnValues
from headwater.state.drafts.draft import StateView
from headwater.state.runtime.journal import ATTEMPTS, DOUBTED, INHERITED, MAY_UNDO
from headwater.state.runtime.ledger import LedgerEntries, RecordedEffect, unknown_effects
from headwater.state.runtime.ledger_notes import StepCall
from headwater.state.runtime.lifecycle import parent_of


def id_of_earlier_child(_task: object) -> None:
    """A person confirms this call with the id of a child that has the task, or withdraws it."""


class TurnDoubts:
    """For one run."""

    def __init__(self, replay: Replay, values: TurnValues) -> None:
        self._replay, self._journal, self._values = replay, replay.journal, values
        self._doubt = replay.writer.local.doubt
        names = replay.journal.stored.get(INHERITED, {}).get(str(replay.journal.turn), ())
        self._inherited: set[str] | None = None if names is True else set(names)
        """In a fork, the original's records; None if they are unknown."""
        self._has_inherited_effect = self._inherited is None

    def is_in_inherited_part(self) -> bool:
        """Whether the original of this fork may have been past the running line."""
        unused = self._replay.unused
        if not self._inherited:
            return self._inherited is None
        return not self._inherited.isdisjoint((*unused.required, *unused.spare, *unused.starts))

    def may_undo_inherited(self, name: str, site: CallSite) -> bool:
        """For each effect, in order: whether it is clean-up code after one of the original's."""
        may_undo = site.cleans_up and self._has_inherited_effect
        self._has_inherited_effect |= name in (self._inherited or ())
        return may_undo

    def may_get_uuid(self, call: PlannedCall) -> bool:
        """Whether it is an effect in a turn that has drawn one. No argument is searched."""
        return call.kind is not CallKind.READ and bool(self._values.uuids)

    def _is_new(self, call: PlannedCall) -> bool:
        return not self._journal.get(ATTEMPTS.of(call.name))

    def rivals_of(self, call: PlannedCall) -> set[str]:
        """The unused effects from before a restore that a new one may repeat."""
        if self._is_new(call) and (not call.idempotent or self.may_get_uuid(call)):
            return self._replay.unused.later_of(call.name)
        return set()

    def is_doubted(self, call: PlannedCall) -> bool:
        """For a call that the ledger lacks. Each is doubted only once."""
        if call.is_inherited and self._journal.get(MAY_UNDO.of(call.name)) is None:
            return True
        if call.kind is CallKind.READ or self._journal.get(DOUBTED.of(call.name)) is not None:
            return False
        return self._has_other_cause(call) or self._may_follow_backup(call)

    def _has_other_cause(self, call: PlannedCall) -> bool:
        """Whether a restore of the agent is a reason to doubt a call."""
        has_rivals = bool(self.rivals_of(call))
        return self._values.has_new_uuid or has_rivals or self._may_have_expired(call)

    def _may_follow_backup(self, call: PlannedCall) -> bool:
        """Whether it may have been made after the backup, so that a repetition would do harm."""
        may_repeat = call.idempotent and not self._has_uuid_after_backup()
        return bool(self._doubt.restored_at) and self._is_new(call) and not may_repeat

    def _has_uuid_after_backup(self) -> bool:
        """A child may have got one from its parent."""
        is_child = parent_of(self._replay.control.document) is not None
        return bool(self._doubt.restored_at) and (
            is_child or self._values.drawn_after >= self._doubt.restored_at
        )

    def _may_have_expired(self, call: PlannedCall) -> bool:
        """The ledger doubts the calls of a freed turn itself, but not in a clean-up's own round."""
        if self._replay.mode is Mode.RUNNING or call.idempotent:
            return False
        entries = self._replay.writer.entries()
        return entries.cancelled_step is not None and entries.lacks_cancelled_step

    def record(self, call: PlannedCall, entries: LedgerEntries, state: StateView) -> None:
        """The edit that makes an unknown effect of a call."""
        journal, intent = self._journal, self._replay.intent_of(call.name)
        has_other_cause = self._has_other_cause(call) or call.is_inherited
        if self._may_follow_backup(call) and not has_other_cause:
            entries.doubt(intent, self._doubt.restored_at)
        if call.is_inherited:
            journal.put(MAY_UNDO.of(call.name), False)
        journal.put_call_note(call.name, call.note)
        journal.put(DOUBTED.of(call.name), list(intent.token))
        journal.put(ATTEMPTS.of(call.name), 0)  # the decision covers an earlier start too
        journal.write(entries, state)
        entries.put(intent, StepCall(entries.rounds.current, False))
        if self._replay.mode is Mode.ENDING:
            entries.note_clean_up(intent)

    def note_start(self, call: PlannedCall) -> None:
        """Before a call is made. From then on, an undo's intent is the fork's own."""
        if call.is_inherited:
            self._journal.put(MAY_UNDO.of(call.name), True)

    def require_person(self, call: PlannedCall, intent: RecordedEffect) -> None:
        """Raises for an unknown effect of which no check can prove that it was not made."""
        agent_id = self._replay.session.agent_id
        if call.is_inherited and not self._journal.get(MAY_UNDO.of(call.name)):
            raise EffectUnknown(
                f"agent {agent_id!r} is a fork, and {intent.key!r} may undo a call of its "
                "original. Confirm it to leave that to the original, or withdraw it to let the "
                "fork undo the call; see `headwater effects`",
                [intent],
            )
        doubt: object = self._journal.get(DOUBTED.of(call.name))
        has_skipped_uuid = not self._values.uuids.isdisjoint(self._replay.unused.spare)
        has_new_uuid = self._values.has_new_uuid or self._has_uuid_after_backup()
        if doubt in (True, list(intent.token)) and (has_new_uuid or has_skipped_uuid):
            raise EffectUnknown(
                f"{unknown_effects(agent_id, [intent])}. Before a restore, {call.site.where} may "
                "have made this call with another ctx.uuid()",
                [intent],
            )
