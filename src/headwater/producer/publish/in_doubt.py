"""Settles an owner's records that are in doubt.

The owner claims the agent again, and reads which records precede that claim. Reading alone would
not do, since a missing record may still arrive; see docs/decisions/ownership.md.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

from headwater.errors import ChangesDropped, InDoubt, Unavailable
from headwater.kafka.errors import to_headwater
from headwater.log.chain import hash_after_claim
from headwater.producer.ownership.claim import Claim, Claimant, ClaimAttempt, Claimer
from headwater.producer.publish.pending import PendingRecord, Settled
from headwater.producer.sessions.context import Context

CLAIMS_IN_A_ROW = 3
"""Under load, the lease can lapse during a claim, too. A session renews its claim up to this many
times in one call, and :func:`attempts_within_lease` allows at least this many attempts.
"""


def claim_again(claimer: Claimer, who: Claimant, epoch: int, tried: list[ClaimAttempt]) -> Claim:
    """Claim the agent at the epoch after ``epoch``. The returned claim is admitted unless another
    process has claimed the agent.

    ``tried`` collects all attempts since the session's last known claim. An attempt whose
    acknowledgement was lost may have arrived after all, and the next one then needs a higher epoch.
    """
    claimer.doubt_leaders()  # a late or missing acknowledgement may be due to a new leader
    while True:
        claim = claimer.attempt(who, epoch + 1, tried)
        head = claim.recovered.head
        is_own_attempt = any(head.nonce == attempt.nonce for attempt in tried)
        is_own_claim = is_own_attempt or claimer.is_leftover(head)
        lost_to_itself = head.owned and is_own_claim
        if claim.admitted or not lost_to_itself:
            return claim
        epoch = head.epoch


def has_deleted(context: Context, claim: Claim, sent: PendingRecord) -> bool:
    """Whether a DELETE counts whose delivery was reported late.

    A new claim must not settle this doubt. It would revive the id, or claim a new agent of that id
    that has no owner yet.
    """
    recovery = context.recovery
    claimed = claim.recovered
    deadline_s = time.monotonic() + context.config.read_timeout.total_seconds()
    # The read goes up to a barrier, since an isolated broker may lack the DELETE.
    with recovery.reaching(context.inboxes.true_ends([claimed.partition], deadline_s)):
        deletion = recovery.deletions.last(claimed.agent_id)
    if deletion is None:
        return False
    return deletion.epoch == claim.epoch and deletion.version >= sent.version


def attempts_within_lease(agent_id: str, what: str, patience_s: float) -> Iterator[None]:
    """Yield once for each attempt at a write that must be repeated if the lease lapses meanwhile.

    The caller leaves the loop once it succeeds. This raises only after both ``CLAIMS_IN_A_ROW``
    attempts and ``patience_s``, so that one long pause of the process does not use up the attempts.
    """
    deadline_s = time.monotonic() + patience_s
    for _ in range(CLAIMS_IN_A_ROW):
        yield None
    while time.monotonic() < deadline_s:
        yield None
    raise Unavailable(
        f"agent {agent_id!r}: this process's lease expired during each attempt to write {what}. "
        "Kafka or this process is too slow for the setting `lease`; try again"
    )


def count_applied(
    unsettled: Sequence[PendingRecord], tried: Sequence[ClaimAttempt], head_hash: bytes
) -> int:
    """How many of ``unsettled``, oldest first, are in the log before the claim that made the head.

    The hash after a claim depends on the hash before it. So this computes the head's hash for each
    record that could be the last one before the claims, and finds the one that matches. Of several
    claims for one epoch, only one can be admitted.
    """
    count_by_hash = {pending.hash: count for count, pending in enumerate(unsettled, 1)}
    for epoch in sorted({attempt.epoch for attempt in tried}):
        digests = [attempt.digest for attempt in tried if attempt.epoch == epoch]
        after_claims = {}
        for chain_hash, count in count_by_hash.items():
            for digest in digests:
                after_claims[hash_after_claim(chain_hash, digest)] = count
        count_by_hash = after_claims
        if head_hash in count_by_hash:
            return count_by_hash[head_hash]
    return 0


def mark_outcomes(unsettled: Sequence[PendingRecord], applied: int) -> Settled:
    """Mark the first ``applied`` records as settled and the others as dropped, and wake the tasks
    that wait for them.
    """
    for number, pending in enumerate(unsettled):
        pending.settled, pending.dropped = number < applied, number >= applied
        if pending.notify is not None:
            pending.notify()
    return Settled.of(unsettled)


def dropped_error(agent_id: str, version: int, lost: Settled) -> ChangesDropped:
    """The error for changes that are not in the log; the state is as of ``version``."""
    versions = lost.dropped
    what = []
    if versions:
        what.append(f"{len(versions)} change(s), version {versions[0]} and on")
    if lost.dropped_checkpoints:
        what.append(f"checkpoint(s) {', '.join(lost.dropped_checkpoints)}")
    return ChangesDropped(
        f"agent {agent_id!r}: {' and '.join(what)}, are not in the log; its state is as "
        f"of version {version}: make them again",
        versions,
    )


def in_doubt_error(agent_id: str, doubt: PendingRecord) -> InDoubt:
    """The error while the outcome of the pending record ``doubt`` is not known."""
    cause = to_headwater(doubt.error, "it was not acknowledged") if doubt.error else ""
    return InDoubt(
        f"agent {agent_id!r}: a change was sent and may or may not be in the log; "
        f"call flush() to learn which count. {cause}".rstrip()
    )
