"""Retention: the only job that deletes records, by a policy that says what is kept.

``headwater retain`` makes a pass every few minutes, ``headwater prune`` a single one.

``prune`` may run beside ``retain``: each pass fences the other process, which makes its pass later.
A killed instance leaves no partial deletions, but its open transaction can hide newer snapshots for
up to 20 s, or until another instance starts. After a recent erasure, retention reads all of
``audit`` every three hours.
"""

from .job import PassResult, Retention
from .plan import AgentLosses, PartitionPlan, RetentionPlan, RetentionPolicy, make_plan

__all__ = [
    "AgentLosses",
    "PartitionPlan",
    "PassResult",
    "Retention",
    "RetentionPlan",
    "RetentionPolicy",
    "make_plan",
]
