"""Releases agents that only wait: to sleep, after long or on a full node, or to their queues.

Notes:
- A sleeping agent has no owner or route. If a node is more than 90 % full, it puts the
  longest-waiting agents to sleep early.
- The compactor wakes an agent when a message arrives for it, when you call ``hw.wake``, or 1.5 s
  before its timer is due. The agent's assigned node then claims it, and runs it with that node's
  code. While the compactor is down, wakes are delayed but never lost.
- Nodes put agents to sleep only while a compactor sends heartbeats.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Iterable

from headwater.concurrency.staged import Staged
from headwater.errors import HeadwaterError
from headwater.fleet.records import AgentMode, NodeMode, ProcessRole
from headwater.kafka.health.round_trips import round_trips_of
from headwater.log.lifecycle.entry import WAKE_AHEAD_MS
from headwater.node.commands import MOST_AGENTS
from headwater.node.host import AgentHost
from headwater.node.steps.agent_run import AgentRun
from headwater.node.steps.agent_slot import AgentSlot
from headwater.producer.ownership.claim import CLAIM_TRIPS

log = logging.getLogger("headwater.node")

SLEEP_AFTER_S = 600.0
QUEUE_AFTER_S = 1.0
"""An agent that has waited so long for a place within ``max_running`` leaves its node."""

_CHECK_S = 0.25
_LOOK_S = 5.0
"""How often all agents are visited while the node has room."""
_NO_WAKER_S = 2.0
_SPARE_SHARE = 0.1
"""A node keeps this share of its room free for new and woken agents."""
_SHORTEST_S = 2 * WAKE_AHEAD_MS / 1000
_AT_ONCE = 1000


class Sleepers:
    """Puts agents to sleep after ``after_s`` of waiting, or earlier when the node is nearly full.
    The compactor wakes them.

    ``room`` returns how many more agents the node accepts, and ``running`` the role of each
    running process.
    """

    def __init__(
        self,
        host: AgentHost,
        room: Callable[[], int],
        running: Callable[[], Iterable[ProcessRole]],
        after_s: float,
    ) -> None:
        self._host, self._room, self._running, self._after_s = host, room, running, after_s
        self._spare = math.ceil((host.max_agents or MOST_AGENTS) * _SPARE_SHARE)

    def run(self, stop: threading.Event) -> None:
        """Check the agents until the event is set."""
        look_s = 0.0
        while not stop.wait(_CHECK_S):
            now_s, lacking = self._host.clock(), self._spare - self._room()
            if self._host.mode is not NodeMode.RUNNING or (lacking <= 0 and now_s < look_s):
                continue
            # Twice as many, so that a node that fills up does this rarely.
            needed = lacking + self._spare if lacking > 0 else 0
            chosen = self.check(list(self._host.slots.values()), needed)
            look_s = now_s + (0.0 if chosen == _AT_ONCE else min(_LOOK_S, self._after_s))
            if chosen and not self._has_waker():
                stop.wait(_NO_WAKER_S)

    def awake_for_s(self, slot: AgentSlot) -> float:
        """The time until an agent has waited long enough to sleep; infinite unless it waits."""
        if not slot.waiting or slot.mode is not AgentMode.WAITING:
            return math.inf
        return slot.active_s + self._after_s - self._host.clock()

    def check(self, among: Iterable[AgentSlot], needed: int = 0) -> int:
        """Choose the agents that have waited long enough, and at least the longest waiting
        ``needed``. They sleep if a compactor runs. Returns how many were chosen.
        """
        chosen: list[AgentSlot] = []
        for slot in sorted(
            (s for s in among if s.waiting and not s.held), key=lambda s: s.active_s
        ):
            if (awake_s := self.awake_for_s(slot)) == math.inf or (run := slot.run) is None:
                continue
            if len(chosen) >= _AT_ONCE or (len(chosen) >= needed and awake_s > 0):
                break
            if run.cycle.due_in_s() > _SHORTEST_S:
                chosen.append(slot)
        if chosen and self._has_waker():
            put_to_sleep(self._host, *chosen)
        return len(chosen)

    def _has_waker(self) -> bool:
        return ProcessRole.COMPACTOR in self._running()


def release_queued(host: AgentHost, stop: threading.Event) -> None:
    """Release the agents that wait for a place, until the event is set."""
    while not stop.wait(_CHECK_S):
        if host.mode is NodeMode.RUNNING and any(q.queued for q in host.places.queues.values()):
            after_s = round_trips_of(host.client.config).patience_s(QUEUE_AFTER_S, CLAIM_TRIPS)
            awake = (slot for slot in list(host.slots.values()) if not slot.waiting)
            due = [slot for slot in awake if stays_for_s(host, slot, after_s) <= 0]
            return_to_queue(host, due[:_AT_ONCE])


def stays_for_s(host: AgentHost, slot: AgentSlot, after_s: float = QUEUE_AFTER_S) -> float:
    """The time until a queued agent is to leave its node; infinite for any other."""
    place = None if (run := slot.run) is None else run.place
    if place is None or (waiter := place.waiter) is None or waiter.may_run:
        return math.inf
    return max(waiter.seen_s + after_s, place.stays_until_s) - host.clock()


def return_to_queue(host: AgentHost, slots: Iterable[AgentSlot]) -> None:
    """Release those of these agents that wait for a place."""
    make_pending(host, slots, _queued_since_ms)


def _queued_since_ms(run: AgentRun) -> int | None:
    waiter = None if run.place is None else run.place.waiter
    return None if waiter is None or waiter.may_run else waiter.due_ms


def make_pending(
    host: AgentHost, slots: Iterable[AgentSlot], due_ms: Callable[[AgentRun], int | None]
) -> None:
    """Give agents that are in no step pending routes, and release them. ``due_ms`` returns since
    when one has been due, or None if it is to stay.

    The routes come first, so that other nodes find the agents if this one dies in between.
    """
    runs = []
    for slot in slots:
        with host.hold(slot, 0.0) as is_idle:
            run = slot.run
            if not is_idle or run is None or slot.held > 1:
                continue
            if (since_ms := due_ms(run)) is None or host.outbox.is_writing(slot.agent_id):
                continue
            host.remove(slot)
            host.outbox.queue(slot, since_ms)
            runs.append(run)
    if runs:
        host.outbox.flush()
        host.life.context.batcher.together([_releasing(run) for run in runs])


def _releasing(run: AgentRun) -> Staged[None]:
    try:
        yield from run.control.releasing()
    except HeadwaterError as error:
        log.warning("queued agent %s is released later: %s", run.session.agent_id, error)


def put_to_sleep(host: AgentHost, *slots: AgentSlot) -> None:
    """If a note is lost or void, the reconciler routes the agent again."""
    for outcome in host.life.context.batcher.together(_sleeping(host, slot) for slot in slots):
        if (error := outcome.exception()) is not None:
            log.error("an agent was not put to sleep", exc_info=error)


def _sleeping(host: AgentHost, slot: AgentSlot) -> Staged[None]:
    with host.hold(slot, 0.0) as is_idle:
        run = slot.run
        if not is_idle or run is None or slot.held > 1 or slot.mode is not AgentMode.WAITING:
            return
        note = run.cycle.sleep_note(_SHORTEST_S)
        if note is None or host.outbox.is_writing(slot.agent_id):
            return
        try:
            yield from host.releasing(slot, 0.0, None, "it sleeps")
        except HeadwaterError as error:
            log.warning("agent %s stays awake: %s", slot.agent_id, error)
            return
    if not slot.paused:
        host.outbox.sleep(slot, note)
