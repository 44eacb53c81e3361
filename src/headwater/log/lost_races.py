"""The outcomes of races between writers without a claim, as the log shows them.

Refused records stay in the log, so all writers see the losers in the same order. They use that
order as a queue.
"""

from __future__ import annotations

from typing import NamedTuple

from headwater.log.fold import Admission, Head
from headwater.log.records import StateChange

NO_OPS = b"\x90"
"""An empty patch, which only raises the version. Its refusal does not count as a lost race."""
CONNECTION_BYTES = 8
"""In the record of a writer without a claim, this many bytes of the incarnation identify the
writer's connection. The rest is random.
"""
_SPARE_RECORDS = 4
"""A loser is awaited for one admitted record per loser that is already waiting, and for these."""
_MAX_LOSERS = 256
"""A loser that has disconnected never wins, so only this limit removes its entry."""


class LostRaces(NamedTuple):
    """A connection's refused changes since its last admitted record."""

    losses: int
    due_sequence: int
    """A loser that still waits writes again before the head reaches this sequence. After that it
    is ignored, so that a loser that has left does not delay every new writer.
    """


Losers = dict[bytes, LostRaces]
"""By connection, in the order of their first losses."""


def racer_of(change: StateChange, admission: Admission) -> bytes | None:
    """The connection that has won or lost a race with this record, if any."""
    if change.nonce is not None:  # an owner's record, or a claim
        return None
    is_refused = admission in (Admission.CONFLICT, Admission.STALE)
    has_lost = is_refused and change.kind == "CHANGE" and change.patch != NO_OPS
    if has_lost or admission is Admission.ADMITTED:
        return change.incarnation[:CONNECTION_BYTES]
    return None


def note_race(losers: Losers, head: Head, change: StateChange, admission: Admission) -> None:
    """Update ``losers`` with the next record of the log, which follows ``head``."""
    connection = racer_of(change, admission)
    if connection is None:
        return
    if admission is Admission.ADMITTED:
        losers.pop(connection, None)
        return
    losses = losers[connection].losses + 1 if connection in losers else 1
    due_sequence = head.sequence + len(still_waiting(losers, head)) + _SPARE_RECORDS
    losers[connection] = LostRaces(losses, due_sequence)
    if len(losers) > _MAX_LOSERS:
        oldest = next(iter(losers))
        del losers[oldest]


def still_waiting(losers: Losers, head: Head) -> dict[bytes, int]:
    """The connections that may still be waiting to write at ``head``, each with its losses. A new
    writer queues behind them.
    """
    return {
        connection: losses
        for connection, (losses, due_sequence) in losers.items()
        if head.sequence < due_sequence
    }
