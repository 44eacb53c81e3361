"""The interrupted calls that a class's clean-up may have to undo."""

from __future__ import annotations

import logging

from headwater.agent.ledger_writer import LedgerWriter, OutcomeId
from headwater.errors import Unavailable
from headwater.state.ledger import CLEAN_UP, RecordedEffect
from headwater.text import Content

log = logging.getLogger("headwater.node")


class InterruptedCalls:
    """For one call of ``on_cancel`` or ``on_failure``."""

    def __init__(self, writer: LedgerWriter) -> None:
        self._writer = writer
        self._at_start = _unfinished(writer)

    def check_seen(self) -> None:
        """Before the clean-up's end is stored. Raises if it may have missed a call's result."""
        if late := self._ended():
            raise Unavailable(
                f"agent {self._writer.session.agent_id!r}: the interrupted call {late[0].key!r} "
                "has ended during its clean-up, which is therefore repeated"
            )

    def report(self) -> None:
        """After its end. The outcome cannot name the calls: its text is ``AgentFailed.reason``."""
        if keys := {each.key for each in (*_unfinished(self._writer), *self._ended())}:
            log.warning(
                "agent %s: its clean-up has ended without knowing whether %s took place; "
                "see `headwater effects --all`",
                self._writer.session.agent_id, Content(", ".join(map(repr, sorted(keys)))),
            )  # fmt: skip

    def _ended(self) -> list[RecordedEffect]:
        return [each for each in self._at_start if _has_ended(self._writer, each)]


def late_outcomes(writer: LedgerWriter) -> list[OutcomeId]:
    """The calls that have ended on the thread of an interrupted step. A clean-up must see them."""
    return [writer.id_of(each) for each in _unfinished(writer) if _has_ended(writer, each)]


def _has_ended(writer: LedgerWriter, effect: RecordedEffect) -> bool:
    return writer.local.get(writer.id_of(effect)) is not None


def _unfinished(writer: LedgerWriter) -> list[RecordedEffect]:
    effects = writer.entries().effects(with_result=False)
    return [e for e in effects if not (e.finished or e.unused or e.key == CLEAN_UP)]
