"""Reads an agent's timeline from its partition of events.

Each entry is a ``headwater.log.lifecycle.timeline.Activity``. Entries are in log order, and their
times come from the clocks of different machines.

Notes:
- A "step" lasts until it returned or failed. Its duration is stored with the session's next record.
  Until then, or if the node died, it is open, and "1.2 s+" is the time to its last record.
- A "change" covers consecutive changes outside of steps, and steps of nodes before 0.4.0.
- A "message" lasts until the agent took it. Without a sender, it names the sending process.
- A "wait" lasts until the next step began.
- "claimed" and "released" are changes of owner. "moved" is a takeover, or a claim followed by a
  step on another node.
- An "effect" has the first 300 characters of its result or error. Its outcome is empty while the
  call runs. Other kinds, such as "started" or "paused", are events in the agent's life.
- The outcome "returned" includes a confirmed call, whose duration lasts until that decision.
- "refused" means that a call raised an error of its ``raises=``, or that a class withdrew the
  effect in the step that began it. A class's refusal has its error only if the step made another
  call after it.
- "failed" means that a function's call or its ``check`` raised another error. A repetition or
  confirmation gets its own entry.
- "unknown" means that the step or session ended without a result. If the effect is then withdrawn,
  the outcome is "withdrawn".
- A name such as ``book#6cb8dfb6.1`` has the called function, a digest of its arguments and a count.
  ``~`` replaces ``#`` for an idempotent call. A saga's undo begins with ``undo:``, and a
  framework's effect inside a call is ``CALL/NAME``. ``ctx.now()``, ``ctx.uuid()`` and
  ``ctx.random()`` are not listed.
- An idempotent call appears only when it has ended, and in a class only if it returned.
- A traceback has at most 8,000 characters and no local variables. After a timeout, it shows the
  stack at the deadline.
- A node stores up to 10 tracebacks per agent per hour. Further failures have only their error, as
  does a step that asks to be retried later. A traceback may be lost if its node dies just after the
  failure.
- Tracebacks are not part of the state, so ``get`` and ``watch`` never show them. An erasure removes
  them.
- An effect that returned None has an empty result.
"""

from __future__ import annotations

import threading

from headwater.kafka.consume.transaction_outcomes import headers_of
from headwater.kafka.offsets import offset_of
from headwater.log.fold import Admission
from headwater.log.lifecycle.entry import ops_in
from headwater.log.lifecycle.timeline import Activity, Timeline
from headwater.log.messages.inboxes import inbox_id
from headwater.recovery.recover import Recovery
from headwater.recovery.replay import BEGINS_AGAIN, PartitionReplay, ReplayStep


class TimelineReader:
    """The ``most`` newest activities of an agent, as far as its events are kept. The first read
    covers the whole partition, later ones what is new. Thread-safe.
    """

    def __init__(self, recovery: Recovery, agent_id: str, most: int | None = None) -> None:
        self._recovery, self._most = recovery, most
        self._partition = recovery.partition_of(agent_id)
        self._key = agent_id.encode()
        self._keys = {self._key, inbox_id(agent_id, recovery.partitions).encode()}
        self._lock = threading.Lock()
        self._read: tuple[PartitionReplay, Timeline, int] | None = None
        """With the offset of the next event."""

    def read(self) -> list[Activity]:
        """Oldest first; none for an agent that is not in the log."""
        with self._lock:
            return self._recovery.from_oldest_event(self._partition, self._continue).activities()

    def _continue(self, first: int) -> Timeline:
        known, self._read = self._read, None  # after an error, it begins again
        end = self._recovery.events_end(self._partition)
        if known is None or not first <= known[2] <= end:
            replays = PartitionReplay(self._recovery, self._partition, self._keys, first)
            known = replays, Timeline(replays.of(self._key).agent, self._most), first
        replays, timeline, start = known
        for step in replays.steps(self._keys, end, start=start):
            own = replays.of(self._key)
            if own.error is not None:
                break
            if step.outcome == BEGINS_AGAIN and step.replay is own:
                timeline = Timeline(own.agent, self._most)
            # Before the agent's replay there may be an erasure, which would not be seen.
            elif offset_of(step.event) >= own.offset:
                self._take(timeline, step)
        if (error := replays.of(self._key).error) is not None:
            raise error
        self._read = replays, timeline, end
        return timeline

    def _take(self, timeline: Timeline, step: ReplayStep) -> None:
        if (change := step.change) is None:
            return
        is_admitted = step.outcome == Admission.ADMITTED.value
        if step.event.key() != self._key:
            if is_admitted and change.kind == "CHANGE":
                timeline.take_messages(ops_in(change.patch), change.node_id)
        elif is_admitted:
            timeline.take_record(change, headers_of(step.event), step.replay.agent)
        elif change.kind == "BARRIER":
            timeline.take_barrier(change, headers_of(step.event))
