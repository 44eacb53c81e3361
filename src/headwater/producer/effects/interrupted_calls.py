"""The interrupted calls whose outcomes a hosted class needs before it cleans up or ends."""

from __future__ import annotations

from headwater.producer.effects.ledger_writer import LedgerWriter, OutcomeId


def late_outcomes(writer: LedgerWriter) -> list[OutcomeId]:
    """The unrecorded outcomes of calls that ended on the thread of an interrupted step.

    They include intents of which this process knows that their call never began. The node records
    them all first, so that no one has to decide these effects.
    """
    ids = (writer.id_of(effect) for effect in writer.entries().unanswered())
    return [id_ for id_ in ids if writer.local.get(id_) is not None]


def awaits_call(writer: LedgerWriter, longest_s: float) -> bool:
    """Whether this process is about to record the outcome of a call, so that nothing has to be
    decided yet. A call that has run for ``longest_s`` counts as hung.
    """
    oldest_ms = writer.local.now_ms() - 1000 * longest_s
    # A call notes its outcome before it stops running, so the running ones are checked first.
    for effect in writer.entries().unanswered():
        if effect.began_at <= oldest_ms:
            continue
        if writer.id_of(effect) in writer.local.running or writer.is_local(effect):
            return True
    return bool(late_outcomes(writer))
