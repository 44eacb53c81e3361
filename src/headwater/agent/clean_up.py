"""Keeps a class's clean-up from ending while it may have missed a call that it has to undo."""

from __future__ import annotations

from headwater.agent.ledger_writer import LedgerWriter, OutcomeId
from headwater.errors import Unavailable
from headwater.state.ledger import CLEAN_UP, RecordedEffect, unknown_effects
from headwater.state.life import LISTED, completes_clean_up, is_cleaning
from headwater.state.runtime import RuntimeDraft, runtime_of, set_runtime


class CleanUpGuard:
    """For one call of ``on_cancel`` or ``on_failure``. A clean-up that has got unknown effects from
    ``pending()`` is responsible for them, in its later steps too.
    """

    def __init__(self, writer: LedgerWriter) -> None:
        self._writer = writer
        self._at_start = _unfinished(writer)
        writer.mine.has_listed = False

    def __call__(self, draft: RuntimeDraft) -> None:
        """Before each change is sealed. Raises if it would end the clean-up too early."""
        writer, agent_id = self._writer, self._writer.session.agent_id
        if LISTED in runtime_of(draft.document):
            return
        if writer.mine.has_listed:
            if is_cleaning(draft.document):
                set_runtime(draft, LISTED, True)
        elif completes_clean_up(draft.document):
            if late := next(filter(writer.is_local, self._at_start), None):
                raise Unavailable(
                    f"agent {agent_id!r}: the interrupted call {late.key!r} has ended during its "
                    "clean-up, which is therefore repeated"
                )
            if unknown := [each for each in _unfinished(writer) if not writer.is_local(each)]:
                raise unknown_effects(agent_id, unknown)


def late_outcomes(writer: LedgerWriter) -> list[OutcomeId]:
    """The calls that have ended on the thread of an interrupted step. A clean-up must see them."""
    ids = map(writer.id_of, _unfinished(writer))
    return [each for each in ids if writer.local.get(each) is not None]


def _unfinished(writer: LedgerWriter) -> list[RecordedEffect]:
    effects = writer.entries().effects(with_result=False)
    return [e for e in effects if not (e.finished or e.unused or e.key == CLEAN_UP)]
