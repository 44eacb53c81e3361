"""The list of agents: a bounded part of those that the index's lists select, for each page.

Notes:
- Up to 1,000 selected agents are listed on numbered pages, with the most recently updated first.
- With more, a page has up to 50 matches among the next 1,000, sorted by id. ``sort`` then sorts
  each 1,000 separately, and ``owner`` omits finished and sleeping agents.
- A drill's shadows are listed only if ``kind`` names their kind.
- Cancelled agents are found by examining the failed ones.
- With a label and a kind or status, the shorter list is scanned until 1,000 ids are in both.
- Examining a finished or sleeping agent reads the index. The last 12,000 are cached, but a list
  with ``waiting_for`` does not use that cache.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from dataclasses import dataclass, replace
from itertools import islice
from typing import NamedTuple, Self

from headwater.concurrency.locks import SafeLock
from headwater.config.convert import as_count
from headwater.console.census import AgentCensus, is_shadow
from headwater.console.markup import PAGE_ROWS, PageAddress
from headwater.errors import HeadwaterError
from headwater.fleet.failures.drills import SHADOW_KIND
from headwater.fleet.routes.status import LifeStatus, as_statuses, stages_of
from headwater.lifecycle.queries.finder import Selection, as_waits
from headwater.lifecycle.queries.status import ListedAgent, StatusReader
from headwater.log.snapshots.index_lists import LifeStage

ORDERS = {"updated": "updated_at", "id": "agent_id", "version": "version"}
EXAMINED = 1000
"""The most agents that are read for one page."""
REST_FACTOR = 10
"""A read is repeated only after so many times the CPU time that it took."""

_KEPT_QUERIES = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentQuery:
    """The parameters of the list. ``wanted`` is the number of rows up to the end of its page."""

    text: str
    prefix: str
    label: str
    kind: str
    owner: str
    waiting_for: str
    statuses: frozenset[LifeStatus]
    order: str
    after: str
    wanted: int

    @classmethod
    def of(cls, here: PageAddress) -> Self:
        """Raises :class:`ConfigError`."""
        return cls(
            text=here.get("q").strip().casefold(),
            prefix=here.get("prefix"),
            label=here.get("label").strip(),
            kind=here.get("kind"),
            owner=here.get("owner"),
            waiting_for=here.get("waiting_for").strip(),
            statuses=as_statuses(here.get("status") or ()),
            order=here.get("sort") if here.get("sort") in ORDERS else "",
            after=here.get("after"),
            wanted=max(1, as_count(here.get("page", "1"), "page")) * PAGE_ROWS,
        )

    @property
    def has_filter(self) -> bool:
        """Whether it may leave agents out by more than their status."""
        return any((self.text, self.prefix, self.label, self.kind, self.owner, self.waiting_for))

    def selection(self) -> Selection:
        """What the lists have in the order of ids: not a label with any value."""
        name, equals, value = self.label.partition("=")
        return Selection(
            prefix=self.prefix,
            labels={name: value} if equals else {},
            kinds=[self.kind] if self.kind else (),
            stages=stages_of(self.statuses),
            built_in=False,
            waits=as_waits(self.waiting_for or None),
        )

    def matches(self, agent: ListedAgent) -> bool:
        """Whether an agent of the selection passes the other filters."""
        head = agent.entry.head
        return (
            self.text in f"{head.agent_id}\0{head.session_id}".casefold()
            and (not self.label or self.label.partition("=")[0] in agent.labels)
            and (not self.owner or (head.owned and head.node_id == self.owner))
            and (self.kind == SHADOW_KIND or not is_shadow(agent))
            and (not self.statuses or agent.status in self.statuses)
        )


class FoundAgents(NamedTuple):
    """The matches among so many ``examined`` agents, sorted by ``order``. ``last`` is the id after
    which more remain to be examined, if any do.
    """

    agents: list[ListedAgent]
    order: str
    examined: int
    last: str


class AgentListing:
    """Answers queries, and keeps the last answers for pages that poll. Thread-safe."""

    def __init__(self, reader: StatusReader) -> None:
        self._reader = reader
        self._known: OrderedDict[AgentQuery, tuple[FoundAgents, float]] = OrderedDict()
        self._lock = SafeLock()

    def find(
        self, query: AgentQuery, outage: HeadwaterError | None, census: AgentCensus | None = None
    ) -> FoundAgents:
        """During an ``outage`` it returns the last answer, or raises that error. Without a
        ``census``, it reads every agent that it examines.
        """
        found, until_s = self._known.get(query, (None, 0.0))
        if found is not None and (outage or time.monotonic() < until_s):
            return found
        if outage is not None:
            raise outage.with_traceback(None)
        began_s = time.thread_time()
        found = self._search(query, None if query.waiting_for else census)
        until_s = time.monotonic() + REST_FACTOR * (time.thread_time() - began_s)
        with self._lock:
            self._known[query] = found, until_s
            self._known.move_to_end(query)
            if len(self._known) > _KEPT_QUERIES:
                self._known.popitem(last=False)
        return found

    def _search(self, query: AgentQuery, census: AgentCensus | None) -> FoundAgents:
        ids = self._candidates(query, census)
        is_all = len(ids) <= EXAMINED and not query.after
        order = query.order or ("updated" if is_all else "id")
        wanted = min(query.wanted, EXAMINED) if order == "id" and not is_all else EXAMINED
        matches = filter(query.matches, (census or self._reader).in_order(ids[:EXAMINED], wanted))
        found = list(islice(matches, wanted))
        examined = min(len(ids), EXAMINED)
        if len(found) == wanted:
            examined = ids.index(found[-1].entry.head.agent_id) + 1
        found.sort(key=lambda each: getattr(each.entry.head, ORDERS[order]), reverse=order != "id")
        return FoundAgents(found, order, examined, ids[examined - 1] if examined < len(ids) else "")

    def _candidates(self, query: AgentQuery, census: AgentCensus | None) -> list[str]:
        """One more than are examined, if there are more."""

        def first(selection: Selection) -> list[str]:
            if census is not None:
                return census.first_ids(selection, query.statuses, query.after, EXAMINED + 1)
            return list(islice(self._reader.finder.sorted(selection, query.after), EXAMINED + 1))

        ids = first(selection := query.selection())
        if query.owner and not selection.stages and (len(ids) > EXAMINED or query.after):
            return first(replace(selection, stages=(LifeStage.ROUTED, LifeStage.OWNED)))
        return ids
