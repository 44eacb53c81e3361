"""The list of agents: their heads in memory, their statuses, and the search among them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from itertools import chain
from operator import attrgetter

from headwater.client.status import lives_from_states
from headwater.console.tables import FleetTables
from headwater.errors import HeadwaterError, TopicMismatch, UndecodableRecord, UnsupportedFormat
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import AgentReport, RouteStatus
from headwater.fleet.status import LifeStatus, as_statuses, life_status, needs_state
from headwater.log.chain import partition_of
from headwater.log.fold import Head, genesis
from headwater.log.inboxes import is_inbox
from headwater.log.lives import NO_LIFE, LifeEntry
from headwater.log.snapshots import decode_entry
from headwater.recovery import Recovery
from headwater.recovery.bulk import next_life
from headwater.recovery.index import IndexPartition

ORDERS = {"updated": "updated_at", "id": "agent_id", "version": "version"}


class PartitionHeads:
    """The heads and lives of one partition's agents. One thread refreshes them, any may read."""

    def __init__(self, recovery: Recovery, partition: int) -> None:
        self.existing: list[Head] = []
        self.problem = "they are still being read"
        self._recovery = recovery
        self._partition = partition
        self._heads: dict[bytes, Head] = {}
        self._lives: dict[bytes, LifeEntry] = {}
        self._proved: dict[str, tuple[bytes, LifeEntry]] = {}
        """The lives that were read from states, each with the hash of its head."""
        self._index = IndexPartition()
        self._next_offset = -1

    def refresh(self) -> None:
        """Read the index entries that changed, and the events after them."""
        recovery, partition, heads, lives = (
            self._recovery,
            self._partition,
            self._heads,
            self._lives,
        )
        end = recovery.events_end(partition)
        if end == self._next_offset:
            return
        if end < self._next_offset:
            raise TopicMismatch(f"events[{partition}] has become shorter")
        index = recovery.index(partition)
        if index.next_offset > self._next_offset:
            for key, value in index.lives.items():
                if self._index.lives.get(key) is not value:
                    lives[key] = index.life(key)
            for key, value in index.entries.items():
                if self._index.entries.get(key) is not value and not is_inbox(key):
                    with suppress(UndecodableRecord, UnsupportedFormat):  # its own page says so
                        heads[key] = decode_entry(value).head
            self._index, self._next_offset = index, index.next_offset
        for event in recovery.events(partition, None, self._next_offset or None, end):
            if not is_inbox(key := event.key() or b""):
                head = heads.get(key) or genesis(key.decode(errors="replace"))
                head, lives[key] = next_life(recovery, head, lives.get(key, NO_LIFE), event)
                heads[key] = head
        self._next_offset = max(end, self._next_offset)
        self.existing = [head for head in heads.values() if head.exists]

    def head(self, agent_id: str) -> Head | None:
        """The head of an agent that exists."""
        head = self._heads.get(agent_id.encode())
        return head if head is not None and head.exists else None

    def life(self, head: Head) -> LifeEntry:
        """An agent's life."""
        at, life = self._proved.get(head.agent_id, (b"", NO_LIFE))
        return life if at == head.hash else self._lives.get(head.agent_id.encode(), NO_LIFE)

    def prove(self, heads: Iterable[Head]) -> None:
        """Read the lives of these agents from their states, once for each head."""
        new = [h for h in heads if self._proved.get(h.agent_id, (b"",))[0] != h.hash]
        found = lives_from_states(self._recovery, [head.agent_id for head in new])
        for head in new:
            self._proved[head.agent_id] = head.hash, found.get(head.agent_id) or self.life(head)


class AgentFacts:
    """What the log, routes and heartbeats say about agents, for one page. ``is_offline``: Kafka
    does not answer, so no state is read.
    """

    def __init__(
        self, tables: FleetTables, partitions: list[PartitionHeads], *, is_offline: bool = False
    ) -> None:
        self._partitions = partitions
        self._is_offline = is_offline
        self.route = tables.routes.get
        self._labels = tables.routes.labels
        live = [view.process for view in tables.processes() if view.process and view.is_live]
        self._live = {process.incarnation: process for process in live}

    def labels(self, head: Head) -> Mapping[str, str]:
        """Its labels."""
        return self._labels.get(head.agent_id, {})

    def kind(self, head: Head) -> str:
        """Its kind, if it is hosted."""
        route = self.route(head.agent_id)
        return route.kind if route else ""

    def owner(self, head: Head) -> str:
        """The process that owns it."""
        return head.node_id if head.owned else ""

    def report(self, head: Head) -> AgentReport | None:
        """What its live owner reports."""
        process = self._process(head)
        return process.agents.get(head.agent_id) if process else None

    def _process(self, head: Head) -> NodeProcess | None:
        return self._live.get(head.incarnation) if head.owned else None

    def _partition(self, agent_id: str) -> PartitionHeads:
        return self._partitions[partition_of(agent_id.encode(), len(self._partitions))]

    def heads(self, agent_ids: Iterable[str]) -> list[Head]:
        """The heads of those of these agents that exist."""
        return [head for name in agent_ids if (head := self._partition(name).head(name))]

    def status(self, head: Head, life: LifeEntry) -> LifeStatus:
        """The status of an agent whose state has just been read."""
        route = self.route(head.agent_id)
        if route is not None and route.status is RouteStatus.DONE and not life.outcome:
            return self.statuses([head])[0]  # it may have finished since
        return life_status(head, life, route, self._process(head))

    def statuses(self, heads: list[Head]) -> list[LifeStatus]:
        """The status of each agent."""
        found = [
            (head, self._partition(head.agent_id), self.route(head.agent_id)) for head in heads
        ]
        doubted: defaultdict[PartitionHeads, list[Head]] = defaultdict(list)
        for head, partition, route in found:
            if needs_state(partition.life(head), route) and not self._is_offline:
                doubted[partition].append(head)
        with suppress(HeadwaterError):  # the list is worth showing without
            for partition, some in doubted.items():
                partition.prove(some)
        return [life_status(h, each.life(h), route, self._process(h)) for h, each, route in found]


def search(
    partitions: list[PartitionHeads], facts: AgentFacts, query: Mapping[str, str]
) -> list[Head]:
    """The agents that match all filters of a query, in its order."""
    found = list(chain.from_iterable(each.existing for each in partitions))
    if text := query.get("q", "").strip().casefold():
        found = [h for h in found if text in f"{h.agent_id}\0{h.session_id}".casefold()]
    if label := query.get("label", "").strip():
        name, equals, value = label.partition("=")
        labelled = ((head, facts.labels(head).get(name)) for head in found)
        found = [head for head, has in labelled if (has == value if equals else has is not None)]
    filters: dict[str, Callable[[Head], str]] = {
        "owner": facts.owner,
        "kind": facts.kind,
    }
    for name, fact in filters.items():
        if wanted := query.get(name):
            found = [head for head in found if fact(head) == wanted]
    if wanted := query.get("status"):
        statuses = as_statuses(wanted)
        found = [
            h for h, each in zip(found, facts.statuses(found), strict=True) if each in statuses
        ]
    order = ORDERS.get(query.get("sort", ""), "updated_at")
    return sorted(found, key=attrgetter(order), reverse=order != "agent_id")
