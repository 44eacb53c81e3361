"""The interrupted calls whose outcomes a class needs before it cleans up or ends."""

from __future__ import annotations

from headwater.producer.effects.ledger_writer import LedgerWriter, OutcomeId


def late_outcomes(writer: LedgerWriter) -> list[OutcomeId]:
    """The calls that have ended on the thread of an interrupted step, which the ledger lacks."""
    ids = map(writer.id_of, writer.entries().unanswered())
    return [each for each in ids if writer.local.get(each) is not None]


def awaits_call(writer: LedgerWriter, longest_s: float) -> bool:
    """Whether this process is about to record the outcome of a call, so that nothing has to be
    decided yet. A call that has run for ``longest_s`` counts as hung.
    """
    oldest_ms = writer.local.now_ms() - 1000 * longest_s
    recent = (each for each in writer.entries().unanswered() if each.began_at > oldest_ms)
    # In this order: a call notes its outcome before it stops running.
    is_running = any(writer.id_of(e) in writer.local.running or writer.is_local(e) for e in recent)
    return is_running or bool(late_outcomes(writer))
