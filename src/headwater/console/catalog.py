"""The list of agents: their heads in memory, their statuses, and the search among them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import chain
from operator import attrgetter

from headwater.console.tables import FleetTables
from headwater.errors import TopicMismatch, UndecodableRecord, UnsupportedFormat
from headwater.fleet.records import AgentMode, AgentReport, RouteStatus
from headwater.log.fold import Head, genesis
from headwater.log.inboxes import is_inbox
from headwater.log.snapshots import decode_entry
from headwater.recovery import Recovery
from headwater.recovery.bulk import next_head

STATUSES = (
    *("running", "waiting", "failing", "paused", "read only", "pending", "down", "quarantined"),
    *("stopped", "done", "owned", "owner gone", "idle"),
)
ORDERS = {"updated": "updated_at", "id": "agent_id", "version": "version"}


class PartitionHeads:
    """The heads of one partition's agents. One thread refreshes them, any may read ``existing``."""

    def __init__(self, recovery: Recovery, partition: int) -> None:
        self.existing: list[Head] = []
        self.problem = "they are still being read"
        self._recovery = recovery
        self._partition = partition
        self._heads: dict[bytes, Head] = {}
        self._entries: dict[bytes, bytes] = {}
        self._next_offset = -1

    def refresh(self) -> None:
        """Read the index entries that changed, and the events after them."""
        recovery, partition, heads = self._recovery, self._partition, self._heads
        end = recovery.events_end(partition)
        if end == self._next_offset:
            return
        if end < self._next_offset:
            raise TopicMismatch(f"events[{partition}] has become shorter")
        index = recovery.index(partition)
        if index.next_offset > self._next_offset:
            for key, value in index.entries.items():
                if self._entries.get(key) is not value and not is_inbox(key):
                    with suppress(UndecodableRecord, UnsupportedFormat):  # its own page says so
                        heads[key] = decode_entry(value).head
            self._entries, self._next_offset = index.entries, index.next_offset
        for event in recovery.events(partition, None, self._next_offset or None, end):
            if not is_inbox(key := event.key() or b""):
                head = heads.get(key) or genesis(key.decode(errors="replace"))
                heads[key] = next_head(head, event, recovery.skips)
        self._next_offset = max(end, self._next_offset)
        self.existing = [head for head in heads.values() if head.exists]


class AgentFacts:
    """What routes and heartbeats say about agents, for one page."""

    def __init__(self, tables: FleetTables) -> None:
        self.route = tables.directory.routes.get
        self._labels = tables.directory.labels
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
        process = self._live.get(head.incarnation) if head.owned else None
        return process.agents.get(head.agent_id) if process else None

    def status(self, head: Head) -> str:
        """One of :data:`STATUSES`."""
        route, held = self.route(head.agent_id), head.owned and head.incarnation in self._live
        if route is None:
            return "owned" if held else "owner gone" if head.owned else "idle"
        if route.status is not RouteStatus.RUNNING:
            return route.status.lower()
        if not held:
            return "down" if head.owned else "pending"
        report = self.report(head)
        if report is None:
            return "running"
        retrying = report.state is AgentMode.RUNNING and report.restarts
        failing = retrying or report.state is AgentMode.BACKING_OFF
        return "failing" if failing else report.state.lower().replace("_", " ")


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
        "status": facts.status,
    }
    for name, fact in filters.items():
        if wanted := query.get(name):
            found = [head for head in found if fact(head) == wanted]
    order = ORDERS.get(query.get("sort", ""), "updated_at")
    return sorted(found, key=attrgetter(order), reverse=order != "agent_id")
