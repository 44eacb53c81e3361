"""Compares what the compactor derives with its sources: life entries with heads and states, and
pages, lists and routes with the entries. A problem is a sentence without any agent's content.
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
class IndexedAgent:
    """An agent's records in the index. ``sleeper`` is the agent that its inbox would wake."""

    key: bytes
    head: Head
    life: LifeEntry
    inbox_version: int
    sleeper: bytes

    @property
    def rows(self) -> set[bytes]:
        """Its expected rows, except for the ones about checkpoints."""
        return rows_of(self.key, AgentFacts(self.head.exists, self.head.owned), self.life)


class IndexView:
    """One partition of the index, as of the offset ``end``. It caches nothing from earlier reads.
    Its calls raise `PagesOutdated` if a record is gone or undecodable.
    """

    def __init__(self, recovery: Recovery, number: int) -> None:
        self._recovery, self._number = recovery, number
        topic = recovery.scans.topic("index")
        first, self.end = topic.range(number)
        start = find_tail(topic, number, first, self.end)
        self._start = self.end if start is None else start
        pages = PageReader(recovery.near, number)
        self._tail = IndexTail(pages, recovery.skips, 0, is_whole=start == first)
        for batch in topic.batches(number, self._start, self.end):
            self._tail.take(batch)

    @property
    def has_pages(self) -> bool:
        """False after a restore, or under an older compactor: then nothing can be compared."""
        return self._tail.index.pointer is not None

    @property
    def _lists(self) -> IndexLists:
        if (lists := self._tail.lists()) is None:
            raise PagesOutdated
        return lists

    def agents(self, keys: Collection[bytes]) -> list[IndexedAgent]:
        """Leaves out inboxes, and undecodable index entries, which the audit of states reports."""
        inboxes = {
            key: inbox_id(key.decode(errors="replace"), self._recovery.partitions).encode()
            for key in sorted(keys)
            if not (is_inbox(key) or key.startswith(b"!"))
        }
        index = self._tail.begin_lookup(inboxes, lives=True).finish()
        lives = {key: index.life(key) for key in inboxes}
        wanted = [inboxes[key] for key, life in lives.items() if life.sleep or life is NO_LIFE]
        wanted += [SLEEPER_KEY + each for each in wanted]
        mail, found = self._tail.begin_lookup(wanted, lives=False).finish(), []
        for key, inbox in inboxes.items():
            with suppress(UndecodableRecord):
                agent = IndexedAgent(
                    key=key,
                    head=_head_in(index, key),
                    life=lives[key],
                    inbox_version=_head_in(mail, inbox).version,
                    sleeper=mail.others.get(SLEEPER_KEY + inbox, b""),
                )
                found.append(agent)
        return found

    def life_problems(self, agents: Collection[IndexedAgent]) -> dict[bytes, str]:
        """What is wrong with life entries, by agent. Reads the states."""
        problems = {each.key: _entry_problem(each) for each in agents}
        left = {each.key: each for each in agents if each.head.exists and not problems[each.key]}
        if left and (pointer := self._tail.index.pointer) and pointer.is_complete:
            for found in recover_partition(self._recovery, self._number, set(left)):
                agent = left[found.agent_id.encode()]
                if isinstance(found, Recovered) and found.version == agent.head.version:
                    problems[agent.key] = _state_problem(
                        agent.life, found.agent.document, has_waits=pointer.has_waits
                    )
        return {key: why for key, why in problems.items() if why}

    def page_problems(self, offsets: Mapping[bytes, int]) -> Iterator[str]:
        """For records, given by key and offset, that look-ups would miss."""
        lists, older = self._lists, {key: at for key, at in offsets.items() if at < self._start}
        paged = lists.pages.offsets(lists.root, older)
        for key, offset in older.items():
            if paged.get(key, -1) < offset:
                yield f"the pages lack the newest record of {key.decode(errors='replace')!r}"

    def row_problems(self, agents: Collection[IndexedAgent]) -> Iterator[str]:
        """For agents that the lists or a message would not find."""
        rows = {row: each.head.agent_id for each in agents for row in each.rows}
        for row in self._lists.lacking(rows):
            if row.startswith(WAITING) and not self._lists.has_waits:
                continue
            what = "the due time" if row.startswith(DUE) else "a row"
            yield f"the lists lack {what} of agent {rows[row]}"
        for each in agents:
            if each.life.sleep is not None and each.sleeper != each.key:
                yield f"a message would not wake agent {each.head.agent_id}"

    def structure_problems(self) -> Iterator[str]:
        """Reads all pages and lists, a few at a time."""
        lists = self._lists
        for run in lists.root.runs:
            if sum(count_rows(page) for _, page in lists.pages.each(run.offsets)) != run.rows:
                yield "the pages have another number of rows than their root"
        yield from _list_problems(lists)
        prefixes = [DUE, OWING, WAITING] if lists.has_waits else [DUE, OWING]
        rows = [row for prefix in prefixes for row in lists.rows(prefix, limit=AGENTS_A_ROUND)]
        agents = {each.key: each for each in self.agents(set(map(key_in, rows)))}
        for row in rows:
            agent = agents.get(key_in(row))
            if agent is not None and row not in agent.rows and not _entry_problem(agent):
                yield f"the lists have an outdated row of agent {agent.head.agent_id}"


def _head_in(index: IndexPartition, key: bytes) -> Head:
    entry = index.entry(key)
    return genesis(key.decode(errors="replace")) if entry is None else entry.head


def _list_problems(lists: IndexLists) -> Iterator[str]:
    stages, sums, last = Counter[bytes](), Counter[bytes](), b""
    for row, change in lists.merged(len(lists.root.lists)):
        if row <= last:
            yield "the lists are not sorted"
            return
        last = row
        if change != GONE and row.startswith((EXISTING, STAGED)):
            sums[row[:1]] += crc32(key_in(row))
            stages[row[1:2]] += row.startswith(STAGED)
    if sums[EXISTING] != sums[STAGED] or stages != Counter(lists.counts()):
        yield "the lists do not have each agent at exactly one stage"


def _entry_problem(agent: IndexedAgent) -> str:
    life, sleep = agent.life, agent.life.sleep
    problems = {
        "it cannot be decoded": life is LOST_LIFE,
        "the compactor has found it damaged or missing": life.damage,
        "it is missing": life is NO_LIFE and agent.head.exists and agent.sleeper == agent.key,
        "the agent has no index entry": life.kind and not agent.head.sequence,
        "its kind or status is invalid": (life.kind or life.has_start) and not life.has_status,
        "it is asleep, but the agent has changed since": sleep and not sleep.holds(agent.head),
        "it is asleep, but the inbox has changed since": (
            sleep and sleep.inbox_version != agent.inbox_version
        ),
    }
    return next((why for why, applies in problems.items() if applies), "")


def _state_problem(life: LifeEntry, document: Document, *, has_waits: bool = False) -> str:
    if Duty.REVIEW in life.owed or not (runtime := runtime_of(document)):
        return ""
    stored = with_runtime(NO_LIFE, runtime)
    if stored.kind and not life.kind:
        return "it lacks the agent's start"
    if life.outcome and not stored.outcome:
        return "it has an outcome, but the agent has not finished"
    if has_waits and life.should_run and life.waits_for not in (None, stored.waits_for):
        return "it does not name the topics that the agent waits for"
    if life.sleep is None or (wait := wait_of(document)) is None or wait.due_at is None:
        return ""
    is_late = life.sleep.due_at is None or life.sleep.due_at > wait.due_at
    return "it lacks the agent's due time" if is_late else ""


def route_problems(
    recovery: Recovery,
    number: int,
    agents: Collection[IndexedAgent],
    known: Callable[[str], Route | None],
) -> Iterator[str]:
    """For agents that should run, and that no route offers to a node. The index and the ``known``
    routes may be behind, so both topics are read to their ends for such an agent.
    """
    keys = {each.key for each in agents if _is_unrouted(each.life, known(each.head.agent_id))}
    if not keys:
        return
    lives = {entry.head.agent_id: life for entry, life in agent_lives(recovery, number, keys)}
    ids = [agent_id for agent_id, life in lives.items() if _is_unrouted(life, known(agent_id))]
    with closing(AgentDirectory(recovery.config, recovery.scans)) as directory:
        for agent_id, route in zip(ids, directory.routes(ids), strict=True):
            if _is_unrouted(lives[agent_id], route):
                yield f"agent {agent_id} should run, but no route says so"


def _is_unrouted(life: LifeEntry, route: Route | None) -> bool:
    should_run = life.needs_route and life.status == RouteStatus.RUNNING
    return should_run and not (life.deletion or life.cancel or (route and route.needs_node))
