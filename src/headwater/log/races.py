"""The outcomes of races between writers without a claim, as the log shows them."""

from __future__ import annotations

from typing import NamedTuple

from headwater.log.fold import Admission, Head
from headwater.log.records import StateChange

NO_OPS = b"\x90"
CONNECTION_BYTES = 8
"""How much of the incarnation in such a writer's record is its connection's; the rest is random."""
_SPARE_TURNS, _MOST_LOSERS = 4, 256


class LostRaces(NamedTuple):
    """A connection's refused changes since its last admitted record."""

    losses: int
    due_sequence: int
    """A loser that still waits has written again by then. One that has left must not delay every
    new writer.
    """


Losers = dict[bytes, LostRaces]
"""By connection, in the order of their first losses."""


def racer_of(change: StateChange, admission: Admission) -> bytes | None:
    """The connection that has won or lost a race with this record, if any."""
    is_refused = admission in (Admission.CONFLICT, Admission.STALE)
    has_lost = is_refused and change.kind == "CHANGE" and change.patch != NO_OPS
    has_raced = change.nonce is None and (has_lost or admission is Admission.ADMITTED)
    return change.incarnation[:CONNECTION_BYTES] if has_raced else None


def note_race(losers: Losers, head: Head, change: StateChange, admission: Admission) -> None:
    """Update ``losers`` with the next record of the log, which follows ``head``."""
    if (who := racer_of(change, admission)) is None:
        return
    if admission is Admission.ADMITTED:
        losers.pop(who, None)
        return
    losses = losers[who].losses + 1 if who in losers else 1
    losers[who] = LostRaces(losses, head.sequence + len(still_waiting(losers, head)) + _SPARE_TURNS)
    if len(losers) > _MOST_LOSERS:
        del losers[next(iter(losers))]


def still_waiting(losers: Losers, head: Head) -> dict[bytes, int]:
    """The losers that may still wait for their turns at ``head``, each with its losses."""
    return {who: losses for who, (losses, due) in losers.items() if head.sequence < due}
