"""Delivers the records of a node's sources to their agents.

A record is finished once it is in an inbox or a dead letter. An inbox keeps the highest offset of
each partition, even when deleted, so the repeats of a successor or a stalled former member store
nothing. That requires that each agent is given the records of a partition in order, without a gap.

Notes:
- A node begins each partition, including one that is added later, at the first of these positions
  that exists: the stored progress, the group's offset, the offset of a former kind's group, the
  first record at or after ``since``, and the oldest record.
- If a node dies or stalls, others take its partitions after the group's session timeout. A node
  leaves the group when it drains, is fenced or becomes read-only.
- If the topic does not exist, nodes wait for it, and run their agents meanwhile.
- If the topic is deleted and created again, nodes read it from the beginning, and the alert
  SourceRewound fires. This needs topic ids (Kafka 2.8 or later).
- If Kafka deletes records before they are read, one dead letter says how many, and the source
  continues.
- If you reset the group from your own program, leave the offset's metadata empty. That is how nodes
  recognise a reset.
- A backup's progress also applies under a new prefix. A backup has no progress if the source had
  not been read yet, or if 0.6.0 or earlier made it. Then reset the group to a time before the
  backup, before you start nodes. Inboxes drop the records that they already have, unless you read a
  mirror of the topic.
- A node buffers a few megabytes of each partition, and holds fewer than 700 of its records in
  decoded form. It holds records back in two cases:
  - An agent's inbox is full (``max_inbox_messages``, 1,000 by default). The node delivers to other
    agents until 200 records are waiting, and then stops reading the partition. The inbox keeps room
    for other senders.
  - Too many agents of the kind are waiting: 200 for a node, 1,000 for ``max_running``, or 1,000 on
    this node for a limit. The node starts no further agents, but still delivers to agents that
    nodes already have.
- With ``max_running_per_label``, a source queues up to 100,000 agents, so that it can reach the
  records with other labels. From there up to 200,000, it starts an agent only if fewer than 200
  agents with its labels are waiting.
- If many agents are slow, lower ``max_inbox_messages`` or ``max_inbox_bytes`` to save memory.
- To detect that a topic has reused offsets, nodes remember the timestamp and an 8-bit checksum of
  the records at the last 64 offsets. They group older offsets into ranges, and remember each
  range's span of timestamps. If a partition has grown back to exactly its former end, a running
  node notices within 30 seconds.
- If the new records do not all have later timestamps than the lost records, three errors are
  possible:
  - After a loss of more than 64 offsets, records just before the loss may be delivered again. Their
    number is at most an eighth of the loss.
  - The first new records are missed if their timestamps fit the span of their range, and the next
    record in that range is later than all lost records. The alert names the offsets that you should
    check.
  - If the first new record has exactly the same timestamp as the record that it replaces, it is
    missed with a chance of 1 in 256.
"""

from __future__ import annotations

import logging
import math
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial

from headwater.concurrency.clock import back_off, jittered, suspended_clock, wall_ms
from headwater.concurrency.staged import CALLS_PER_BATCH, Staged
from headwater.diagnostics.crash_points import crash_point
from headwater.diagnostics.text import Content, error_text
from headwater.errors import HeadwaterError, InboxFull
from headwater.fleet.components import source_component
from headwater.fleet.conditions import Condition
from headwater.fleet.records import NodeMode
from headwater.kafka.consume.reader import TopicReader
from headwater.kafka.groups.source_consumer import RawRecord, SourceConsumer, SourcePartition
from headwater.kafka.produce.writer import OnDemandWriter, open_writer
from headwater.log.messages.dead_letters import MESSAGE_BYTES, DeadLetter, encode_letter
from headwater.node.fleet_follower import FleetFollower
from headwater.node.host import AgentHost
from headwater.node.hosted import AgentKind
from headwater.node.ownership.pending_starts import start_gate
from headwater.node.sources.source import (
    REFUSALS,
    Source,
    SourceLetter,
    dead_letter_of,
    map_record,
    refused,
    since_ms,
)
from headwater.producer.messages.inboxes import offsets_in_inbox
from headwater.producer.messages.source_progress import LoggedProgress

log = logging.getLogger("headwater.node")

MOST_PENDING = 200
"""No further agent is started while so many of its kind wait for a node."""
MOST_QUEUED = 1000
"""Nor while so many wait for a limit. More, since they may wait for one key only."""
BLOCKED_S = 60.0
DEAD_LETTERS_S = 3600.0
"""For this long after a dead letter, its alert fires."""
REWOUND_S = 3600.0
"""The same after a topic has reused offsets."""

_ROUND_S = 2.0
"""After so long a round begins no more work, so that the member polls and commits."""
_FIRST_WAIT_S, _IDLE_S, _RETRY_S, _REJOIN_S = 0.02, 0.5, 2.0, 5.0
_LOG_S = 60.0


@dataclass(slots=True)
class _Stall:
    """Failures in a row. ``problem`` is for an alert, and so quotes nothing of an agent."""

    problem: str = ""
    failures: int = 0
    since_s: float = math.inf
    retry_s: float = 0.0
    logged_s: float = -math.inf

    def fail(
        self, problem: str, longest_s: float, detail: str = "", error: Exception | None = None
    ) -> None:
        now_s = suspended_clock()
        self.problem, self.failures = problem, self.failures + 1
        self.since_s = min(self.since_s, now_s)
        self.retry_s = now_s + jittered(back_off(self.failures, 2 * _FIRST_WAIT_S, longest_s))
        if detail and now_s - self.logged_s >= _LOG_S:
            self.logged_s = now_s
            if error is None:
                log.warning("%s", detail)
            else:
                log.warning("%s: %s", detail, Content(error_text(error)))


@dataclass(slots=True)
class _UnmappedRecords:
    records: deque[RawRecord] = field(default_factory=deque)
    stall: _Stall = field(default_factory=_Stall)


@dataclass(slots=True)
class _AgentLetters:
    letters: list[tuple[SourcePartition, SourceLetter]] = field(default_factory=list)
    stall: _Stall = field(default_factory=_Stall)


class SourceIntake:
    """Reads one source of a kind while the node is running. Any thread may read its public
    attributes and :meth:`conditions`. ``admit`` returns how many of so many agents to serve now.
    """

    def __init__(
        self,
        host: AgentHost,
        fleet: FleetFollower,
        kind: AgentKind,
        source: Source,
        admit: Callable[[int, object], int],
    ) -> None:
        self._admit = admit
        self.kind, self.source = kind, source
        self.lags: dict[int, int] = {}
        self.delivered = self.skipped = self.dead_letters = 0
        self._host, self._fleet, self._config = host, fleet, host.client.config
        self._names = (kind.name, *kind.former_names)
        self._about = f"source {source.topic} of kind {kind.name}"
        self._unmapped: dict[SourcePartition, _UnmappedRecords] = {}
        self._by_agent: dict[str, _AgentLetters] = {}
        self._dead: list[DeadLetter] = []
        self._last_dead = -math.inf, ""
        self._rewound = 0, ""
        make = partial(open_writer, self._config, "writing dead letters")
        self._writer = OnDemandWriter(partial(make, message_max_bytes=MESSAGE_BYTES))
        self._reading = self._longest = _Stall()

    def conditions(self) -> Iterator[Condition]:
        """What needs a person."""
        component, now_s = source_component(self.kind.name, self.source.topic), suspended_clock()
        for stall in (self._reading, self._longest):
            if now_s - stall.since_s >= BLOCKED_S:
                yield Condition("SourceBlocked", component, f"{self._about}: {stall.problem}")
                break
        dead_s, place = self._last_dead
        if now_s - dead_s < DEAD_LETTERS_S:
            message = f"{self._about}: records became dead letters, such as {place}"
            yield Condition("SourceDeadLetters", component, message)
        at_ms, what = self._rewound
        if wall_ms() - at_ms < 1000 * REWOUND_S:
            yield Condition("SourceRewound", component, f"{self._about}: {what}")

    def run(self, stop: threading.Event) -> None:
        """Until the event is set. After an error it begins again, at the stored progress."""
        while not stop.wait(max(5 * _FIRST_WAIT_S, self._reading.retry_s - suspended_clock())):
            if not self._is_running(stop):
                self._reading = _Stall()
                continue
            try:
                self._join(stop)
            except HeadwaterError as error:
                self._reading.fail(str(error), _REJOIN_S, f"{self._about}: {error}")
            finally:
                self._unmapped, self._by_agent, self._dead = {}, {}, []
                self.lags, self._longest = {}, _Stall()
                self._writer.close()

    def _join(self, stop: threading.Event) -> None:
        context, since = self._host.life.context, since_ms(self.source)
        topic = TopicReader(self.source.topic, context.recovery.near)
        with (
            closing(LoggedProgress(context, self.kind.name, topic.name)) as store,
            closing(SourceConsumer(self._config, topic, self._names, since, store)) as consumer,
        ):
            self._read(consumer, stop)

    def _is_running(self, stop: threading.Event) -> bool:
        is_ready = self._fleet.routes_read.is_set() and self._host.mode is NodeMode.RUNNING
        return is_ready and not stop.is_set()

    def _read(self, consumer: SourceConsumer, stop: threading.Event) -> None:
        idle_rounds, joined_s = 0, math.inf
        while self._is_running(stop):
            wait_s = back_off(idle_rounds, _FIRST_WAIT_S, _IDLE_S)
            is_waiting = self._unmapped or self._by_agent
            for partition, record in consumer.read(wait_s if is_waiting else _IDLE_S):
                self._unmapped.setdefault(partition, _UnmappedRecords()).records.append(record)
            self._drop_revoked()
            finished = self._finished()
            self._map(suspended_clock() + _ROUND_S)
            self._commit(consumer)
            if self._by_agent:
                crash_point("source.before_delivery")
                self._deliver(suspended_clock() + _ROUND_S, stop)
                crash_point("source.after_delivery")
                self._commit(consumer)
            self._rewound = max((p.alert for p in consumer.partitions.values()), default=(0, ""))
            self.lags, self._longest = consumer.lags(), self._longest_stall()
            idle_rounds = idle_rounds + 1 if finished == self._finished() else 0
            joined_s = min(joined_s, suspended_clock()) if consumer.joined else math.inf
            if suspended_clock() - joined_s > _REJOIN_S and self._reading.failures:
                self._reading = _Stall()  # not sooner: the error may come with each first read

    def _commit(self, consumer: SourceConsumer) -> None:
        while consumer.gaps:
            first, count = consumer.gaps.pop()
            reason = f"Kafka deleted the records of {count:,} offsets before they were read"
            self._dead.append(dead_letter_of(first, "", reason, wall_ms()))
        self._write_dead_letters()
        consumer.commit()

    def _finished(self) -> int:
        return self.delivered + self.skipped + self.dead_letters

    def _longest_stall(self) -> _Stall:
        stalls = [each.stall for each in self._unmapped.values()]
        stalls += [each.stall for each in self._by_agent.values()]
        return min(stalls, key=lambda stall: stall.since_s, default=_Stall())

    def _drop_revoked(self) -> None:
        self._unmapped = {p: each for p, each in self._unmapped.items() if not p.is_revoked}
        for agent_id, held in list(self._by_agent.items()):
            held.letters = [each for each in held.letters if not each[0].is_revoked]
            if not held.letters:
                del self._by_agent[agent_id]

    # Decoding.

    def _map(self, until_s: float) -> None:
        types = self._host.life.recovery.types
        for partition, held in list(self._unmapped.items()):
            while held.records and held.stall.retry_s <= suspended_clock() < until_s:
                record = held.records[0]
                try:
                    found = map_record(self.source, record, self._config, types, wall_ms())
                except Exception as error:  # noqa: BLE001 - of the application's functions
                    problem = f"{record.place} cannot be decoded now"
                    detail = f"{self._about}: {problem}"
                    held.stall.fail(f"{problem}: {type(error).__name__}", _REJOIN_S, detail, error)
                    self._unmapped[partition] = self._unmapped.pop(partition)  # others first
                    break
                held.records.popleft()
                held.stall = _Stall() if held.stall.failures else held.stall
                self._take(partition, record, found)
            if not held.records:
                del self._unmapped[partition]

    def _take(
        self, partition: SourcePartition, record: RawRecord, found: SourceLetter | DeadLetter | None
    ) -> None:
        if isinstance(found, SourceLetter):
            held = self._by_agent.setdefault(found.agent_id, _AgentLetters())
            held.letters.append((partition, found))
            return
        del partition.unfinished[record.offset]
        if found is None:
            self.skipped += 1
        else:
            self._dead.append(found)

    # Delivering.

    def _deliver(self, until_s: float, stop: threading.Event) -> None:
        due, batcher = list(self._due_agents()), self._host.life.context.batcher
        del due[self._admit(len(due), self) :]
        while due and suspended_clock() < until_s and self._is_running(stop):
            batch, due = due[:CALLS_PER_BATCH], due[CALLS_PER_BATCH:]
            # A request is for one partition. But a queue has to keep the order of the records.
            if self.kind.name not in self._host.places.queues:
                batch.sort(key=self._host.life.recovery.partition_of)
            for agent_id, outcome in zip(
                batch, batcher.together(map(self._delivering, batch)), strict=True
            ):
                self._settle(agent_id, outcome.result())

    def _delivering(self, agent_id: str) -> Staged[int | Exception]:
        letters, deliver = self._by_agent[agent_id].letters, self._host.life.deliveries.delivering
        placed = [(e.message, p.position_of(e.record.offset)) for p, e in letters]
        try:
            return (yield from deliver(agent_id, self.kind.cls, placed, letters[0][1].labels))
        except Exception as error:  # noqa: BLE001 - it holds up only this agent's records
            return error

    def _due_agents(self) -> Iterator[str]:
        """An agent with a route needs no place on a node. It is served even while others wait,
        since it may free its own.
        """
        if not self._by_agent:
            return
        may_start = start_gate(self._host, self._fleet, self.kind, MOST_PENDING, MOST_QUEUED)
        now_s = suspended_clock()
        for agent_id, held in self._by_agent.items():
            if held.stall.retry_s <= now_s:
                route = self._fleet.route(agent_id)
                if (route is not None and route.needs_node) or may_start(held.letters[0][1].labels):
                    yield agent_id

    def _settle(self, agent_id: str, outcome: int | Exception) -> None:
        held = self._by_agent.pop(agent_id)
        if isinstance(outcome, REFUSALS):
            had = offsets_in_inbox(self._host.life.context, agent_id)
            new = (e for p, e in held.letters if not p.position_of(e.record.offset).is_among(had))
            self._dead += [refused(letter, outcome, wall_ms()) for letter in new]
            count = len(held.letters)
        else:
            count = outcome if isinstance(outcome, int) else 0
            self.delivered += count
        for partition, letter in held.letters[:count]:
            del partition.unfinished[letter.record.offset]
        if not (left := held.letters[count:]):
            return
        held = self._by_agent[agent_id] = _AgentLetters(left, _Stall() if count else held.stall)
        problem = f"{left[0][1].record.place} waits"
        if isinstance(outcome, int | InboxFull):
            is_long = suspended_clock() - held.stall.since_s >= BLOCKED_S
            detail = f"{self._about}: {problem}: the inbox of agent {agent_id} is full"
            held.stall.fail(
                f"{problem} for room in its agent's inbox", _RETRY_S, detail if is_long else ""
            )
        else:
            detail = f"{self._about}: {problem} for agent {agent_id}"
            held.stall.fail(
                f"{problem} for its agent: {type(outcome).__name__}", _RETRY_S, detail, outcome
            )

    # Dead letters.

    def _write_dead_letters(self) -> None:
        if not (letters := self._dead):
            return
        records = [(None, encode_letter(each.of_kind(self.kind.name))) for each in letters]
        self._writer.write(self._config.topic("dead-letters"), 0, records)
        last = letters[-1]
        log.warning(
            "%s: %d dead letters; %s: %s",
            self._about,
            len(letters),
            last.place,
            Content(last.reason),
        )
        self.dead_letters += len(letters)
        self._dead, self._last_dead = [], (suspended_clock(), last.place)
