"""Compares what the compactor derives with its sources: life entries with heads and states, and
pages, lists and routes with the entries. A problem is a sentence without any agent's content.

A *life entry* is an agent's record in the index with its kind, status, labels and wait. *Pages*
locate each key's newest record. *Lists* have a *row* for each agent with some stage, label, wait or
due time. A *sleeping* agent waits without an owner or a route, so its wake depends on the index.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from zlib import crc32

from headwater.errors import UndecodableRecord
from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes.directory import AgentDirectory
from headwater.log.fold import Head, genesis
from headwater.log.lifecycle.entry import (
    LOST_LIFE,
    NO_LIFE,
    SLEEPER_KEY,
    Duty,
    LifeEntry,
    with_runtime,
)
from headwater.log.messages.inboxes import inbox_id, is_inbox
from headwater.log.snapshots.index_lists import (
    DUE,
    EXISTING,
    GONE,
    OWING,
    STAGED,
    WAITING,
    AgentFacts,
    key_in,
    rows_of,
)
from headwater.log.snapshots.index_pages import count_rows
from headwater.recovery import Recovered, Recovery
from headwater.recovery.bulk import agent_lives, recover_partition
from headwater.recovery.index import IndexPartition, IndexTail
from headwater.recovery.pages import IndexLists, PageReader, PagesOutdated, find_tail
from headwater.state.model import Document
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.lifecycle import wait_of

from .index_cursors import AGENTS_A_ROUND


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentIndexRecords:
    """An agent's records in the index."""

    key: bytes
    head: Head
    life: LifeEntry
    inbox_version: int
    sleeper: bytes
    """The key of the agent that a message in its inbox would wake; empty if there is none."""

    @property
    def rows(self) -> set[bytes]:
        """The rows that the lists should have for it, except for the ones about checkpoints."""
        return rows_of(self.key, AgentFacts(self.head.exists, self.head.owned), self.life)


class IndexView:
    """One partition of the index, as of the offset ``end``. It caches nothing from earlier reads.
    Its calls raise `PagesOutdated` if a record is gone or undecodable.
    """

    def __init__(self, recovery: Recovery, partition: int) -> None:
        self._recovery = recovery
        self._partition = partition
        topic = recovery.scans.topic("index")
        first, self.end = topic.range(partition)
        start = find_tail(topic, partition, first, self.end)
        self._tail_start = self.end if start is None else start
        """Records from this offset on are read directly; earlier ones are found through pages."""
        pages = PageReader(recovery.near, partition)
        self._tail = IndexTail(pages, recovery.skips, 0, is_whole=start == first)
        for batch in topic.batches(partition, self._tail_start, self.end):
            self._tail.take(batch)

    @property
    def has_pages(self) -> bool:
        """Whether the partition has pages. After a restore, or under an older compactor, it has
        none, and nothing can be compared.
        """
        return self._tail.index.pointer is not None

    @property
    def _lists(self) -> IndexLists:
        if (lists := self._tail.lists()) is None:
            raise PagesOutdated
        return lists

    def agents(self, keys: Collection[bytes]) -> list[AgentIndexRecords]:
        """Look up the records of agents. Skips inboxes and the index's own keys. Also skips agents
        with an undecodable index entry, which the audit of states reports.
        """
        inbox_of = {
            key: inbox_id(key.decode(errors="replace"), self._recovery.partitions).encode()
            for key in sorted(keys)
            if not (is_inbox(key) or key.startswith(b"!"))
        }
        index = self._tail.begin_lookup(inbox_of, lives=True).finish()
        lives = {key: index.life(key) for key in inbox_of}
        # An inbox matters only if its agent sleeps, or may have slept and lost its life entry.
        inboxes = [inbox_of[key] for key, life in lives.items() if life.sleep or life is NO_LIFE]
        sleeper_keys = [SLEEPER_KEY + inbox for inbox in inboxes]
        inbox_index = self._tail.begin_lookup(inboxes + sleeper_keys, lives=False).finish()
        agents = []
        for key, inbox in inbox_of.items():
            with suppress(UndecodableRecord):
                agent = AgentIndexRecords(
                    key=key,
                    head=_head_in(index, key),
                    life=lives[key],
                    inbox_version=_head_in(inbox_index, inbox).version,
                    sleeper=inbox_index.others.get(SLEEPER_KEY + inbox, b""),
                )
                agents.append(agent)
        return agents

    def life_problems(self, agents: Collection[AgentIndexRecords]) -> dict[bytes, str]:
        """What is wrong with life entries, by the agent's key.

        An entry that agrees with the rest of the index is also compared with its agent's state,
        which is recovered for that. This waits until the partition's entries are complete: after an
        upgrade, they may lack what only ``routes`` had.
        """
        problems = {agent.key: _entry_problem(agent) for agent in agents}
        to_recover = {
            agent.key: agent for agent in agents if agent.head.exists and not problems[agent.key]
        }
        pointer = self._tail.index.pointer
        if to_recover and pointer and pointer.is_complete:
            for result in recover_partition(self._recovery, self._partition, set(to_recover)):
                agent = to_recover[result.agent_id.encode()]
                # A state with newer events is ahead of its entry, and cannot be compared with it.
                if isinstance(result, Recovered) and result.version == agent.head.version:
                    problems[agent.key] = _state_problem(
                        agent.life, result.agent.document, has_waits=pointer.has_waits
                    )
        return {key: problem for key, problem in problems.items() if problem}

    def page_problems(self, offsets: Mapping[bytes, int]) -> Iterator[str]:
        """A problem for each of these records, given by key and offset, that look-ups miss."""
        lists = self._lists
        before_tail = {key: offset for key, offset in offsets.items() if offset < self._tail_start}
        paged = lists.pages.offsets(lists.root, before_tail)
        for key, offset in before_tail.items():
            if paged.get(key, -1) < offset:
                yield f"the pages lack the newest record of {key.decode(errors='replace')!r}"

    def row_problems(self, agents: Collection[AgentIndexRecords]) -> Iterator[str]:
        """A problem for each missing row, and for each sleeper that a message would not wake."""
        agent_of_row = {row: agent.head.agent_id for agent in agents for row in agent.rows}
        for row in self._lists.lacking(agent_of_row):
            if row.startswith(WAITING) and not self._lists.has_waits:
                continue  # a compactor before 0.10.0 did not list waits
            what = "the due time" if row.startswith(DUE) else "a row"
            yield f"the lists lack {what} of agent {agent_of_row[row]}"
        for agent in agents:
            if agent.life.sleep is not None and agent.sleeper != agent.key:
                yield f"a message would not wake agent {agent.head.agent_id}"

    def structure_problems(self) -> Iterator[str]:
        """The problems of the pages and lists as a whole. Reads all of them, a few at a time."""
        lists = self._lists
        for run in lists.root.runs:
            rows_in_pages = sum(count_rows(page) for _, page in lists.pages.each(run.offsets))
            if rows_in_pages != run.rows:
                yield "the pages have another number of rows than their root"
        yield from _list_problems(lists)
        yield from self._outdated_rows(lists)

    def _outdated_rows(self, lists: IndexLists) -> Iterator[str]:
        """A problem for each row, at the start of some lists, that its agent should not have."""
        prefixes = [DUE, OWING, WAITING] if lists.has_waits else [DUE, OWING]
        rows: list[bytes] = []
        for prefix in prefixes:
            rows += lists.rows(prefix, limit=AGENTS_A_ROUND)
        agents = {agent.key: agent for agent in self.agents({key_in(row) for row in rows})}
        for row in rows:
            agent = agents.get(key_in(row))
            if agent is None or row in agent.rows:
                continue
            if not _entry_problem(agent):  # else the entry is wrong, and the row may be right
                yield f"the lists have an outdated row of agent {agent.head.agent_id}"


def _head_in(index: IndexPartition, key: bytes) -> Head:
    entry = index.entry(key)
    return genesis(key.decode(errors="replace")) if entry is None else entry.head


def _list_problems(lists: IndexLists) -> Iterator[str]:
    """Check that the rows are sorted, and that each existing agent is at exactly one stage."""
    # The two sets of agents are compared by sums of checksums, which needs no memory per agent.
    existing_sum = staged_sum = 0
    agents_by_stage = Counter[bytes]()
    previous_row = b""
    for row, change in lists.merged(len(lists.root.lists)):
        if row <= previous_row:
            yield "the lists are not sorted"
            return
        previous_row = row
        if change == GONE:
            continue
        if row.startswith(EXISTING):
            existing_sum += crc32(key_in(row))
        elif row.startswith(STAGED):
            staged_sum += crc32(key_in(row))
            stage = row[1:2]  # the byte after the prefix
            agents_by_stage[stage] += 1
    if existing_sum != staged_sum or agents_by_stage != Counter(lists.counts()):
        yield "the lists do not have each agent at exactly one stage"


def _entry_problem(agent: AgentIndexRecords) -> str:
    """How a life entry contradicts itself or the rest of the index; empty if it does not."""
    life = agent.life
    if life is LOST_LIFE:
        return "it cannot be decoded"
    if life.damage:
        return "the compactor has found it damaged or missing"
    has_slept = agent.sleeper == agent.key  # so it must have had an entry
    if life is NO_LIFE and agent.head.exists and has_slept:
        return "it is missing"
    if life.kind and not agent.head.sequence:
        return "the agent has no index entry"
    if (life.kind or life.has_start) and not life.has_status:
        return "its kind or status is invalid"
    if life.sleep and not life.sleep.holds(agent.head):
        return "it is asleep, but the agent has changed since"
    if life.sleep and life.sleep.inbox_version != agent.inbox_version:
        return "it is asleep, but the inbox has changed since"
    return ""


def _state_problem(life: LifeEntry, document: Document, *, has_waits: bool = False) -> str:
    """How a life entry contradicts its agent's state; empty if it does not."""
    if Duty.REVIEW in life.owed:
        return ""  # the compactor has yet to update the entry from the state
    runtime = runtime_of(document)
    if not runtime:
        return ""
    from_state = with_runtime(NO_LIFE, runtime)
    if from_state.kind and not life.kind:
        return "it lacks the agent's start"
    if life.outcome and not from_state.outcome:
        return "it has an outcome, but the agent has not finished"
    names_other_topics = life.waits_for not in (None, from_state.waits_for)
    if has_waits and life.should_run and names_other_topics:
        return "it does not name the topics that the agent waits for"
    if life.sleep is None:
        return ""
    wait = wait_of(document)
    if wait is None or wait.due_at is None:
        return ""
    would_wake_late = life.sleep.due_at is None or life.sleep.due_at > wait.due_at
    return "it lacks the agent's due time" if would_wake_late else ""


def route_problems(
    recovery: Recovery,
    partition: int,
    agents: Collection[AgentIndexRecords],
    known_route: Callable[[str], Route | None],
) -> Iterator[str]:
    """A problem for each agent that should run, but that no route offers to a node."""
    keys = {
        agent.key for agent in agents if _is_unrouted(agent.life, known_route(agent.head.agent_id))
    }
    if not keys:
        return
    # The index and the known routes may be behind. So for these agents, first the life entries and
    # then the routes are read up to the ends of their topics.
    lives = {entry.head.agent_id: life for entry, life in agent_lives(recovery, partition, keys)}
    ids = [
        agent_id for agent_id, life in lives.items() if _is_unrouted(life, known_route(agent_id))
    ]
    with closing(AgentDirectory(recovery.config, recovery.scans)) as directory:
        for agent_id, route in zip(ids, directory.routes(ids), strict=True):
            if _is_unrouted(lives[agent_id], route):
                yield f"agent {agent_id} should run, but no route says so"


def _is_unrouted(life: LifeEntry, route: Route | None) -> bool:
    """Whether an agent should run, but has no route that offers it to a node. An agent that is
    being deleted or cancelled does not count.
    """
    should_run = life.needs_route and life.status == RouteStatus.RUNNING
    if not should_run or life.deletion or life.cancel:
        return False
    return route is None or not route.needs_node
