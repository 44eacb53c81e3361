"""Processes that kill themselves at named places: whatever that leaves behind, no guarantee breaks.

``HEADWATER_CRASH_AT=place:n`` ends a process with SIGKILL when it comes to a place for the n-th
time, so each crash is an item in a list, and happens.
"""

from __future__ import annotations

import pytest

from tests.support.fleet import Fleet, spread
from tests.support.scheduling import first_by_default

pytestmark = [pytest.mark.kafka, pytest.mark.fault, pytest.mark.timeout(240)]

AGENTS = spread(4)

SESSION = [
    ("after_claim", 2, 1),
    ("before_send", 30, 1),
    ("after_send", 30, 16),
]
OTHER_PLACES = [
    ("before_claim", 2, 1),
    ("after_send", 30, 1),
    ("after_ack", 30, 1),
    ("before_flush", 6, 16),
    ("after_flush", 6, 16),
]
"""Place, how often the process comes there, and how many changes it sends without waiting."""

COMPACTOR = [
    ("before_snapshots_flush", 1),
    ("snapshots_flushed", 9),
    ("index_written", 1),
    ("before_commit", 9),
    ("after_commit", 1),
]
"""Place, and in which commit."""

OTHER_COMMITS = [(place, 10 - commit) for place, commit in COMPACTOR]
REVOKE = ["before_revoke_commit", "after_revoke_commit"]


@pytest.mark.parametrize("places", [SESSION, OTHER_PLACES], ids=["some", "rest"])
@pytest.mark.long
def test_agent_processes_crash(fleet: Fleet, places: list[tuple[str, int, int]]) -> None:
    """Owners that die, each at another place, leave their agents whole to the next owner."""
    agents = spread(2 * len(places))
    crashing = []
    for (place, hit, burst), own in zip(places, pairs(agents), strict=True):
        crash = {"HEADWATER_CRASH_AT": f"session.{place}:{hit}"}
        crashing.append(fleet.worker(f"{place}-{burst}", own, crash, burst=burst))
    for worker in crashing:
        worker.await_crash()
    fleet.worker("heir", agents, changes=10, burst=2).await_status(0)
    fleet.check()
    for agent in agents:
        assert any(writer.startswith("heir/") for writer in fleet.record.acked_by(agent))


def pairs(agents: list[str]) -> list[list[str]]:
    """The agents, two by two."""
    return [agents[first : first + 2] for first in range(0, len(agents), 2)]


@pytest.mark.parametrize(
    "places",
    first_by_default([[("before_commit", 1)], COMPACTOR, OTHER_COMMITS]),
    ids=["one", "some", "rest"],
)
def test_compactors_crash(fleet: Fleet, places: list[tuple[str, int]]) -> None:
    """Each compactor that dies, in its first commit or later, leaves nothing undone and nothing
    done twice to the one that follows.
    """
    worker = fleet.worker("worker", AGENTS, burst=4, pause_s=0.05)
    for place, commit in places:
        crash = f"compactor.{place}:{commit}"
        fleet.compactor(f"{place}-{commit}", HEADWATER_CRASH_AT=crash).await_crash()
    fleet.compactor("last")
    fleet.await_acks(AGENTS, 4)
    worker.end()
    fleet.await_compacted()
    fleet.check()


@pytest.mark.long
@pytest.mark.parametrize("place", REVOKE)
def test_a_compactor_crashes_while_a_partition_is_revoked(fleet: Fleet, place: str) -> None:
    """On either side of its last commit for the partition: the others continue without a gap."""
    worker = fleet.worker("worker", AGENTS, burst=4)
    # Long between commits, so that whatever partition is revoked has something pending.
    crash = {"HEADWATER_CRASH_AT": f"compactor.{place}:1"}
    crashes = fleet.compactor("crashes", commit_ms="10000", **crash)
    fleet.await_acks(AGENTS, 40)
    fleet.compactor("joins")
    crashes.await_crash()
    fleet.await_acks(AGENTS, 4)
    worker.end()
    fleet.await_compacted()
    fleet.check()
