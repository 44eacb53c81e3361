"""Writing without a claim: a record extends one head, and counts if it is the first that does."""

from __future__ import annotations

import secrets

from headwater.agent.claim import Claimant
from headwater.agent.lease import INCARNATION_BYTES, Lease
from headwater.agent.pending import Flight, Pending
from headwater.log.chain import record_digest
from headwater.log.fold import Head
from headwater.log.records import Encoder

CONNECTION_BYTES = 8
"""How much of the incarnation in such a record is its connection's; the rest is random."""


class AttemptEncoder:
    """Encodes one writer's records without a claim, for one thread at a time. No two attempts of
    any writers have the same bytes, so a writer knows its own by its hash.

    The random bytes stay while each record extends the one before: those differ in ``prev``, and
    readers admit them by :mod:`~headwater.log.fastpath`.
    """

    def __init__(self, lease: Lease, who: Claimant) -> None:
        self._lease = lease
        self._who = who
        self._last: tuple[bytes, Encoder] | None = None
        """The hash of the last record, and what encoded it."""

    def extend(self, head: Head, kind: str, patch: bytes, now_ms: int) -> tuple[Pending, bytes]:
        """What takes the delivery report of a record that extends ``head``, and that record."""
        last = self._last
        encoder = last[1] if last and last[0] == head.hash else self._new_encoder(head.epoch)
        value = encoder.record(kind, head.hash, head.sequence + 1, patch, now_ms)
        self._last = (digest := record_digest(value)), encoder
        return Flight(self._lease, -1).add(digest, head.version + 1), value

    def _new_encoder(self, epoch: int) -> Encoder:
        unique = secrets.token_bytes(INCARNATION_BYTES - CONNECTION_BYTES)
        return Encoder(
            agent_id=self._who.agent_id,
            epoch=epoch,
            nonce=None,
            session_id=self._who.session_id,
            request_id=self._who.request_id,
            node_id=self._lease.node_id,
            incarnation=self._lease.incarnation[:CONNECTION_BYTES] + unique,
            lease_ms=0,
        )
