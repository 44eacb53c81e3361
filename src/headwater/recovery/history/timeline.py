"""Reads an agent's timeline from its partition of events.

Each entry is a ``headwater.log.lifecycle.timeline.Activity``. Entries are in log order, and their
times come from the clocks of different machines.

Notes:
- A "step" lasts until it returned or failed. Its duration is stored with the session's next record.
  Until then, or if the node died, it is open, and "1.2 s+" is the time to its last record.
- A "change" covers consecutive changes outside of steps, and steps of nodes before 0.4.0.
- A "message" lasts until the agent took it. Without a sender, it names the sending process.
  Its outcome is "refused" if a function did not accept it as an answer.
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

from typing import NamedTuple

from headwater.concurrency.locks import SafeLock
from headwater.kafka.consume.transaction_outcomes import headers_of
from headwater.kafka.offsets import offset_of
from headwater.log.fold import Admission
from headwater.log.lifecycle.entry import ops_in
from headwater.log.lifecycle.timeline import Activity, Timeline
from headwater.log.messages.inboxes import inbox_id
from headwater.recovery.recover import Recovery
from headwater.recovery.replay import BEGINS_AGAIN, PartitionReplay, ReplayStep


class _TimelineProgress(NamedTuple):
    """Where the last read has ended."""

    replays: PartitionReplay
    timeline: Timeline
    next_offset: int


class TimelineReader:
    """Reads the ``most`` newest activities of an agent, as far as its events are kept.

    The first read covers the whole partition, and later ones only the new events. Thread-safe.
    """

    def __init__(self, recovery: Recovery, agent_id: str, most: int | None = None) -> None:
        self._recovery = recovery
        self._most = most
        self._partition = recovery.partition_of(agent_id)
        self._key = agent_id.encode()
        self._keys = {self._key, inbox_id(agent_id, recovery.partitions).encode()}
        self._lock = SafeLock()
        self._progress: _TimelineProgress | None = None

    def read(self) -> list[Activity]:
        """The activities, oldest first. The list is empty for an agent that is not in the log."""
        with self._lock:
            return self._recovery.from_oldest_event(self._partition, self._continue).activities()

    def _continue(self, first: int) -> Timeline:
        """Add the new events to the timeline. ``first`` is the offset of the oldest event."""
        # The progress is put back at the end, so that the read after an error begins anew.
        progress, self._progress = self._progress, None
        end = self._recovery.events_end(self._partition)
        if progress is not None and first <= progress.next_offset <= end:
            replays, timeline, start = progress
        else:
            replays = PartitionReplay(self._recovery, self._partition, self._keys, first)
            timeline = Timeline(replays.of(self._key).agent, self._most)
            start = first
        for step in replays.steps(self._keys, end, start=start):
            own = replays.of(self._key)
            if own.error is not None:
                break
            if step.outcome == BEGINS_AGAIN and step.replay is own:
                timeline = Timeline(own.agent, self._most)
            # Events before the agent's replay are left out: an erasure among them would be missed.
            elif offset_of(step.event) >= own.offset:
                self._take(timeline, step)
        if (error := replays.of(self._key).error) is not None:
            raise error
        self._progress = _TimelineProgress(replays, timeline, end)
        return timeline

    def _take(self, timeline: Timeline, step: ReplayStep) -> None:
        if (change := step.change) is None:
            return
        is_admitted = step.outcome == Admission.ADMITTED.value
        is_of_inbox = step.event.key() != self._key
        if is_of_inbox:
            if is_admitted and change.kind == "CHANGE":
                timeline.take_messages(ops_in(change.patch), change.node_id)
        elif is_admitted:
            timeline.take_record(change, headers_of(step.event), step.replay.agent)
        elif change.kind == "BARRIER":  # never admitted, but it may report a failure or a life note
            timeline.take_barrier(change, headers_of(step.event))
