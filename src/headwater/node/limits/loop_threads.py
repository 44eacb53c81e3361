"""The limit of plain loops on a node, each of which has a thread of its own while it runs.

The node claims no agent beyond the limit. One that it has nevertheless, after a takeover or a wait,
is released, and is ``pending`` until a node has room.
"""

from __future__ import annotations

import threading

from headwater.fleet.records import AgentMode, NodeMode
from headwater.node.host import AgentHost
from headwater.node.ownership.sleepers import make_pending
from headwater.node.steps import drivers
from headwater.node.steps.agent_slot import AgentSlot

_CHECK_S = 0.25
_AT_ONCE = 1000


def room_for_loops(host: AgentHost) -> int:
    """How many more plain loops the node accepts."""
    slots = list(host.slots.values())
    return drivers.MOST_LOOPS - sum(slot.kind.is_plain_loop and _runs(slot) for slot in slots)


def _runs(slot: AgentSlot) -> bool:
    return slot.stepping or slot.mode is AgentMode.RUNNING


def release_surplus_loops(host: AgentHost, stop: threading.Event) -> None:
    """Release the loops that get no thread, until the event is set."""
    while not stop.wait(_CHECK_S):
        if host.mode is NodeMode.RUNNING and host.thread_steps.is_at_loop_limit:
            slots = [each for each in list(host.slots.values()) if each.kind.is_plain_loop]
            surplus = [each for each in slots if each.lacks_thread and not each.waiting]
            make_pending(host, surplus[:_AT_ONCE], lambda _: host.now_ms())
