"""Automatic checkpoints. The compactor makes them, so that agents that hang have some, too.

They are records of the checkpoints topic only. An event in the agent's log would have to extend its
chain, and so the owner's next change would be refused.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator

from headwater.config.checkpoint_policy import CheckpointPolicies, CheckpointPolicy
from headwater.config.tables import with_own_policy
from headwater.errors import ChangeRejected, UndecodableRecord
from headwater.log.checkpoint_markers import CheckpointType
from headwater.state.patch import SET, decode_patch

# The names of the fields in MessagePack. A patch that contains neither need not be decoded.
_STATUS = b"\xa6status"
_STEP = b"\xa4step"


def triggered(policy: CheckpointPolicy, patch: bytes) -> CheckpointType | None:
    """The type of checkpoint that a change triggers, by its patch; None if it triggers none."""
    if not policy.looks_at_changes or (_STATUS not in patch and _STEP not in patch):
        return None
    try:
        ops = decode_patch(patch)
    except UndecodableRecord, ChangeRejected:
        return None
    type_ = None
    for op in ops:
        if not _sets_field(op):
            continue
        _, (field,), value = op
        if field == "step" and policy.trigger != "state" and _is_milestone(policy, value):
            return CheckpointType.MILESTONE
        if field == "status" and policy.trigger != "step":
            type_ = CheckpointType.AUTOMATIC
    return type_


def _is_milestone(policy: CheckpointPolicy, step: object) -> bool:
    return type(step) is int and step > 0 and step % policy.every_steps == 0


def _sets_field(op: object) -> bool:
    """Whether ``op`` sets a top-level field of the state."""
    # The patch has not been applied yet, so it can contain anything.
    return (
        type(op) is tuple
        and len(op) == 3
        and type(op[0]) is int
        and op[0] == SET
        and type(op[1]) is list
        and len(op[1]) == 1
    )


OFF = CheckpointPolicies(default=CheckpointPolicy(enabled=False))


class CheckpointSchedule:
    """Each agent's policy, and when its checkpoint is due. Times are in milliseconds since 1970.

    ``own`` returns the settings by which an agent overrides the configured ``policies``, if any.
    """

    def __init__(self, policies: CheckpointPolicies, own: Callable[[bytes], bytes]) -> None:
        self._own = own
        self._policies = policies
        self._heap: list[tuple[int, bytes]] = []
        """Due times and agents. An item counts only if ``_waiting`` has the same time."""
        self._waiting: dict[bytes, int] = {}
        """The due time of each scheduled agent."""

    def policy(self, key: bytes, own: bytes | None = None) -> CheckpointPolicy:
        """An agent's policy. Its ``own`` settings are looked up unless the caller passes them."""
        configured = self._policies.of(key.decode())
        if own is None:
            own = self._own(key)
        return with_own_policy(configured, own) if own else configured

    def override(self, key: bytes, own: bytes) -> CheckpointPolicy:
        """Return an agent's policy with new ``own`` settings, and remove the agent from the
        schedule.

        Raises :class:`UndecodableRecord`, and changes nothing, if the settings are invalid.
        """
        policy = with_own_policy(self._policies.of(key.decode()), own)
        self._waiting.pop(key, None)
        return policy

    def changed(self, key: bytes, last_ms: int, own: bytes | None = None) -> None:
        """Schedule the checkpoint of a changed agent for one interval after ``last_ms``. An agent
        that is scheduled already keeps its time.
        """
        if key in self._waiting:
            return
        interval_ms = self.policy(key, own).interval_ms
        if interval_ms is not None:
            due_ms = last_ms + interval_ms
            self._waiting[key] = due_ms
            heapq.heappush(self._heap, (due_ms, key))

    def due(self, now_ms: int) -> Iterator[bytes]:
        """The agents with a checkpoint due at ``now_ms``. Removes them from the schedule."""
        while self._heap and self._heap[0][0] <= now_ms:
            due_ms, key = heapq.heappop(self._heap)
            if self._waiting.get(key) == due_ms:
                del self._waiting[key]
                yield key
