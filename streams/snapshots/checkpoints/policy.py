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

_STATUS, _STEP = b"\xa6status", b"\xa4step"


def triggered(policy: CheckpointPolicy, patch: bytes) -> CheckpointType | None:
    """The type of checkpoint that a change triggers, by its patch; None if it triggers none."""
    if not policy.looks_at_changes or (_STATUS not in patch and _STEP not in patch):
        return None
    try:
        ops = decode_patch(patch)
    except UndecodableRecord, ChangeRejected:
        return None
    found = None
    for op in ops:
        if not _sets_field(op):
            continue
        field, value = op[1][0], op[2]
        if field == "step" and policy.trigger != "state" and _is_milestone(policy, value):
            return CheckpointType.MILESTONE
        if field == "status" and policy.trigger != "step":
            found = CheckpointType.AUTOMATIC
    return found


def _is_milestone(policy: CheckpointPolicy, step: object) -> bool:
    return type(step) is int and step > 0 and step % policy.every_steps == 0


def _sets_field(op: object) -> bool:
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
        self._waiting: dict[bytes, int] = {}

    def policy(self, key: bytes, own: bytes | None = None) -> CheckpointPolicy:
        """The policy of an agent, whose ``own`` settings the caller may have."""
        configured, own = self._policies.of(key.decode()), self._own(key) if own is None else own
        return with_own_policy(configured, own) if own else configured

    def override(self, key: bytes, own: bytes) -> CheckpointPolicy:
        """Remove an agent from the schedule, for new own settings. Returns its policy with them.

        Raises :class:`UndecodableRecord`, and changes nothing, if they are invalid.
        """
        policy = with_own_policy(self._policies.of(key.decode()), own)
        self._waiting.pop(key, None)
        return policy

    def changed(self, key: bytes, last_ms: int, own: bytes | None = None) -> None:
        """Note that an agent has changed since its last checkpoint at ``last_ms``."""
        if key in self._waiting:
            return
        interval_ms = self.policy(key, own).interval_ms
        if interval_ms is not None:
            self._waiting[key] = last_ms + interval_ms
            heapq.heappush(self._heap, (last_ms + interval_ms, key))

    def due(self, now_ms: int) -> Iterator[bytes]:
        """The agents with a checkpoint due at ``now_ms``. Removes them from the schedule."""
        while self._heap and self._heap[0][0] <= now_ms:
            due_ms, key = heapq.heappop(self._heap)
            if self._waiting.get(key) == due_ms:
                del self._waiting[key]
                yield key
