"""What became of records that were in doubt, once the log has told."""

from __future__ import annotations

from headwater.log.chain import hash_after_claim
from headwater.producer.ownership.claim import ClaimAttempt
from headwater.producer.publish.in_doubt import count_applied, mark_outcomes
from headwater.producer.publish.pending import PendingRecord, Settled


def pending(number: int, version: int, checkpoint_id: str | None = None) -> PendingRecord:
    """A record that was sent, and of which nothing is known."""
    made = PendingRecord(None, bytes([number]) * 32, version)  # type: ignore[arg-type]
    made.checkpoint_id = checkpoint_id
    return made


def test_a_checkpoint_is_told_from_the_change_whose_version_it_marks() -> None:
    """Both have the same version; each is applied or dropped by itself."""
    left = [pending(1, 5), pending(2, 5, "manual-5"), pending(3, 6), pending(4, 6, "manual-6")]
    assert mark_outcomes(left, 4) == Settled(applied=(5, 6))
    assert not any(each.dropped for each in left)
    assert mark_outcomes(left, 1) == Settled(
        applied=(5,), dropped=(6,), dropped_checkpoints=("manual-5", "manual-6")
    )
    assert [each.dropped for each in left] == [False, True, True, True]


def test_a_claim_behind_a_checkpoint_shows_that_it_is_in_the_log() -> None:
    """The claim's place tells how many came before it, checkpoints counted."""
    left = [pending(1, 5), pending(2, 5, "manual-5"), pending(3, 6)]
    claims = [ClaimAttempt(2, b"n" * 16, b"c" * 32), ClaimAttempt(3, b"m" * 16, b"d" * 32)]
    first = hash_after_claim(left[1].hash, claims[0].digest)
    assert count_applied(left, claims[:1], first) == 2
    assert count_applied(left, claims, hash_after_claim(first, claims[1].digest)) == 2


def test_claims_whose_acknowledgements_were_lost_cost_little() -> None:
    """A session tries again and again while the brokers are away; one claim an epoch counts."""
    left = [pending(1, 5), pending(2, 6)]
    claims = [ClaimAttempt(2, bytes([i]) * 16, bytes([i]) * 32) for i in range(200)]
    assert count_applied(left, claims, hash_after_claim(left[0].hash, claims[150].digest)) == 1
