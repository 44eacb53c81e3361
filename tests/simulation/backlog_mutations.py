"""Defects that only a backlog shows."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

OF_BACKLOGS = (
    # Members are cancelled without a hold, so each hands its place to a queued one.
    Mutation(
        name="cancellation-begins-queued-calls",
        module="headwater.lifecycle.cancel",
        replace={"self._hold.extend(survey)": "pass"},
        seeds=20,
        only=("backlog",),
    ),
    # A node continues at the group's offset, which one waiting record holds back.
    Mutation(
        name="deploy-repeats-expired-orders",
        module="headwater.kafka.groups.source_consumer",
        replace={"if not (committed.metadata or is_applied):": "if True:"},
        seeds=10,
        found_by=2,
        only=("backlog", "deploys"),
    ),
    # A full inbox keeps no room for other senders.
    Mutation(
        name="source-locks-out-the-approval",
        module="headwater.log.messages.inboxes",
        replace={"all_unread = self._unread + self._added": "return False"},
        seeds=3,
        only=("backlog",),
    ),
    # Inboxes take a new record for a repeat of the lost one that had its offset.
    Mutation(
        name="reused-offsets-are-repeats",
        module="headwater.log.messages.source_progress",
        replace={'return f"{self.topic_id}:{reuse_ms}"': "return self.topic_id"},
        seeds=20,
        found_by=1,
        only=("backlog", "tails"),
    ),
)
