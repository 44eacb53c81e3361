"""Settles what is in doubt: claims the agent again, and reads what stands before that claim.

Why that is final, and reading alone is not: docs/decisions/ownership.md.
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
"""Under load, the lease can lapse again during a claim."""


def claim_again(claimer: Claimer, who: Claimant, epoch: int, tried: list[ClaimAttempt]) -> Claim:
    """A claim at the epoch after ``epoch``, admitted unless another process claimed the agent.

    ``tried`` collects all attempts since the session's last known claim: one whose acknowledgement
    was lost may have arrived after all, and then another epoch is due.
    """
    claimer.doubt_leaders()
    while True:
        claim = claimer.attempt(who, epoch + 1, tried)
        head = claim.recovered.head
        ours = any(head.nonce == attempt.nonce for attempt in tried) or claimer.is_leftover(head)
        if claim.admitted or not (head.owned and ours):
            return claim
        epoch = head.epoch


def has_deleted(context: Context, claim: Claim, sent: PendingRecord) -> bool:
    """Whether a DELETE counts that was reported late. A new claim must not settle that: it would
    revive the id, or take a successor that has no owner yet.
    """
    recovery, found = context.recovery, claim.recovered
    deadline_s = time.monotonic() + context.config.read_timeout.total_seconds()
    with recovery.reaching(context.inboxes.true_ends([found.partition], deadline_s)):
        last = recovery.deletions.last(found.agent_id)
    return last is not None and last.epoch == claim.epoch and last.version >= sent.version


def attempts_within_lease(agent_id: str, what: str, patience_s: float) -> Iterator[None]:
    """Yields for each attempt at a write that has to be repeated if the lease lapses meanwhile.
    One long pause of the process does not use up the attempts.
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
    left: Sequence[PendingRecord], tried: Sequence[ClaimAttempt], head_hash: bytes
) -> int:
    """How many of ``left``, oldest first, stand in the log before the claim that made the head.

    The last of them is the record that the first admitted claim of ``tried`` extends. Of several
    claims for one epoch only one can be admitted.
    """
    counts = {pending.hash: count for count, pending in enumerate(left, 1)}
    for epoch in sorted({attempt.epoch for attempt in tried}):
        digests = [attempt.digest for attempt in tried if attempt.epoch == epoch]
        counts = {hash_after_claim(h, digest): n for h, n in counts.items() for digest in digests}
        if head_hash in counts:
            return counts[head_hash]
    return 0


def settled(left: Sequence[PendingRecord], applied: int) -> Settled:
    """The outcome of ``left``, of which the first ``applied`` are in the log."""
    for number, pending in enumerate(left):
        pending.settled, pending.dropped = number < applied, number >= applied
        if pending.notify is not None:
            pending.notify()
    return Settled.of(left)


def dropped_error(agent_id: str, version: int, lost: Settled) -> ChangesDropped:
    """The error for changes that are not in the log; the state is as of ``version``."""
    versions, what = lost.dropped, []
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
