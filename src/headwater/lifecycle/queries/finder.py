"""Finds agents by label, kind, stage and wait: in the lists of the index, and in later events.

Notes:
- A listing reflects every acknowledged start, outcome and label.
- An agent is listed under ``waiting_for`` as soon as its wait is stored, also while it sleeps. It
  disappears with the first change of its next step.
- A listing reads the index's lists, and a filter by status also reads recent routes and heartbeats.
  A listing costs more in these cases:
  - If the index cannot tell an agent's outcome, a filter by status recovers that agent. This
    affects agents that were restored after they had finished, and hosted agents from 0.3 until the
    compactor has imported them.
  - For a status that comes from heartbeats, such as ``failing``, the listing examines every agent
    that has a route.
  - If the only filter is a label with the value ``...``, the listing reads all ids with that label,
    even for one page.
  - If the compactor is behind, the listing reads all events that the compactor has not committed
    yet.
- ``waiting_for`` reads the index's list for each topic. If the index lacks an agent's wait, such as
  a wait for more than 128 topics, the listing reads that agent's state. It reads the states of all
  unfinished agents if no compactor has run yet, and briefly after an upgrade, a restore or a
  rebuild.
- Label names and values are text of up to 1,024 characters. UUIDs and integers are converted to
  text. You can label an id before its first change. ``hw.agents(labels=)`` then lists the id,
  although it has no state or status yet, and does not expire.
- Labels are not part of the state. A restore does not change them, and forks and children do not
  inherit them. Backups include them, and deleting the agent deletes them.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import chain, islice, takewhile
from typing import Self

from confluent_kafka import Message
from msgspec.structs import replace

from headwater.errors import ConfigError, RetryableError, TerminalError, describe
from headwater.fleet.records import Route
from headwater.fleet.routes.derivation import derived_routes, resting_route
from headwater.fleet.routes.directory import AgentDirectory
from headwater.fleet.routes.table import NO_LABELS, RecordedLabels
from headwater.kafka.consume.overlap import across_partitions, begun_together
from headwater.lifecycle.queries.route_lookup import labels_of
from headwater.log.fold import Head, genesis
from headwater.log.lifecycle.entry import NO_LIFE, LifeEntry
from headwater.log.lifecycle.waits import wait_names_in
from headwater.log.records import parse
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.index_lists import (
    EXISTING,
    LifeStage,
    key_in,
    label_prefix,
    stage_of,
    stage_prefix,
    wait_prefix,
)
from headwater.recovery import Failed, Recovery
from headwater.recovery.bulk import (
    agent_lives,
    lives_in_tail,
    look_many,
    next_life,
    read_head_and_life,
)
from headwater.recovery.pages import IndexLists, PagesOutdated
from headwater.state.ids import is_built_in
from headwater.state.runtime.inbox import as_topics

FIRST_BATCH, _LARGEST_BATCH = 64, 2048
_MOST_LABELLED = 10_000
_FINISHED = {LifeStage.DONE, LifeStage.FAILED}
_RESTING = (*_FINISHED, LifeStage.ASLEEP)

_Term = Callable[[bytes, int], list[bytes]]
"""Returns so many of some ids, in order, from one on."""
_Recorded = Callable[[], tuple[dict[str, Route], dict[str, RecordedLabels]]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """Agents with all ``labels``, where None matches any value, of one of the ``kinds``, and at one
    of the ``stages``; empty ones select all. Labels alone also select ids without an agent. The
    ids begin with ``prefix``. Without ``built_in``, only a kind or prefix selects schedules.
    With ``waits``, agents also wait under one of these names.
    """

    labels: Mapping[str, str | None] = field(default_factory=dict)
    kinds: Collection[str] = ()
    stages: Collection[LifeStage] = ()
    prefix: str = ""
    built_in: bool = True
    waits: frozenset[str] = frozenset()

    def matches(self, head: Head, life: LifeEntry) -> bool:
        """Whether it has an agent, whatever its id and its wait."""
        if not self.has_labels(life) or (self.waits and not life.should_run):
            return False
        if not (self.kinds or self.stages):
            return head.exists or bool(self.labels)
        is_staged = not self.stages or stage_of(life, is_owned=head.owned) in self.stages
        return head.exists and is_staged and (not self.kinds or life.kind in self.kinds)

    def has_id(self, agent_id: str) -> bool:
        """Whether it may have an agent with this id."""
        shows_all = self.built_in or self.kinds or self.prefix
        return agent_id.startswith(self.prefix) if shows_all else not is_built_in(agent_id)

    def has_labels(self, life: LifeEntry) -> bool:
        """Whether an agent has the labels."""
        found = life.labels
        return all(k in found and v in (None, found[k]) for k, v in self.labels.items())


class AgentFinder:
    """Reads what it returns. Where a partition has no complete lists, as during an upgrade from
    format 3, it reads that partition and ``routes`` whole. Thread-safe.
    """

    def __init__(self, recovery: Recovery, directory: AgentDirectory) -> None:
        self._recovery = recovery
        self._directory = directory
        self._labelled: dict[str, tuple[LifeEntry, int]] = {}

    @classmethod
    def of(cls, recovery: Recovery) -> Self:
        """For a connection that only reads."""
        return cls(recovery, directory_of(recovery))

    def is_imported(self, partition: int) -> bool:
        """Whether a partition's lives have all that ``routes`` says about their agents."""
        index = self._recovery.other_records(partition, ())
        return bool(index and index.pointer and index.pointer.is_complete)

    def labels(self, agent_id: str) -> dict[str, str]:
        """An agent's labels."""
        return labels_of(self._recovery, self._directory, agent_id)

    def labelled_life(self, agent_id: str, until: int) -> LifeEntry:
        """A life whose kind and labels include the records below ``until``. An earlier read will
        do, if the follower shows that the agent has only changed its state since.
        """
        recovery, (life, since) = self._recovery, self._labelled.get(agent_id, (NO_LIFE, 0))
        place = recovery.partition_of(agent_id), [agent_id.encode()], since, until
        tail = recovery.recent_tail(*place) if life.kind else None
        if tail is None or not all(map(self._is_change, tail[0])):
            _, life = glanced_life(recovery, agent_id, until) or read_head_and_life(
                recovery, agent_id
            )
        if len(self._labelled) >= _MOST_LABELLED:
            self._labelled.clear()
        self._labelled[agent_id] = life, until
        return life

    def _is_change(self, message: Message) -> bool:
        with suppress(TerminalError):
            kind = parse(message.key(), message.value(), self._recovery.skips).kind
            return kind in ("CLAIM", "CHANGE", "RELEASE")
        return False

    def route(self, agent_id: str) -> Route | None:
        """An agent's route, also if it has finished or sleeps."""
        return self._directory.route(agent_id) or route_by_log(self._recovery, agent_id)

    def resting_routes(self) -> Iterator[Route]:
        """The routes of all agents that have finished or sleep, sorted by id."""
        recovery, ids = self._recovery, self.sorted(Selection(stages=_RESTING))
        for batch in in_batches(ids):
            parts = (agent_lives(recovery, *each) for each in recovery.by_partition(batch))
            lives = chain(*begun_together(recovery.is_distant, parts))
            found = (resting_route(entry.head, life) for entry, life in lives)
            yield from sorted(filter(None, found), key=lambda route: route.agent_id)

    def sorted(self, selection: Selection, after: str = "") -> Iterator[str]:
        """The selected ids that come ``after`` one, in order."""
        return heapq.merge(*self.by_partition(selection, after))

    def by_partition(self, selection: Selection, after: str = "") -> list[Iterator[str]]:
        """As :meth:`sorted`, for each partition."""
        start = _first_key(selection, after)
        recorded = cache(self._directory.recorded)
        parts = (
            self._in_partition(selection, number, start, recorded)
            for number in range(self._recovery.partitions)
        )
        begun = begun_together(self._recovery.is_distant, parts)
        return [_as_ids(selection, filter(None, part)) for part in begun]

    def _lists(self) -> Sequence[tuple[IndexLists, int] | None]:
        recovery = self._recovery
        reads = (partial(recovery.lists, number) for number in range(recovery.partitions))
        return across_partitions(recovery.is_distant, *reads)

    def counts(self, *, listed_only: bool = False) -> Counter[LifeStage]:
        """The numbers of agents by stage, as of the compactors' last commits. With ``listed_only``,
        without the partitions that would have to be read whole.
        """
        counts: Counter[LifeStage] = Counter()
        recorded = cache(self._directory.recorded)
        for number, found in enumerate(self._lists()):
            if found is not None:
                counts.update({LifeStage(value): n for value, n in found[0].counts().items()})
            elif not listed_only:
                lives = self._all_lives(number, recorded)
                counts.update(stage_of(life, is_owned=h.owned) for h, life in lives if h.exists)
        return +counts

    def resting_kinds(self) -> set[str]:
        """The kinds of the finished and sleeping agents in the lists that can be read now."""
        prefixes: set[bytes] = set()
        for lists, _ in filter(None, self._lists()):
            with suppress(PagesOutdated):
                for stage in _RESTING:
                    skipped = len(stage_prefix(stage))
                    prefixes.update(each[skipped:-1] for each in _kind_prefixes(lists, stage))
        return set(map(bytes.decode, prefixes - {b""}))

    def _in_partition(
        self, selection: Selection, partition: int, start: bytes, recorded: _Recorded
    ) -> Iterator[bytes]:
        lists = partial(self._recovery.lists, partition)
        for _ in range(2):
            found, end = self._recovery.with_events_end(partition, lists)
            if found is None:
                break
            try:
                for key in self._from_lists(selection, partition, *found, end, start):
                    start = key + b"\0"
                    yield key
                return
            except PagesOutdated:
                continue
        yield b""  # so that whole partitions are read in turn, and not all in memory at once
        needs_routes = selection.labels or selection.kinds or selection.stages or selection.waits
        keys = (
            head.agent_id.encode()
            for head, life in self._all_lives(partition, recorded if needs_routes else None)
            if selection.matches(head, life) or _may_match(selection, head, life)
        )
        for batch in in_batches(sorted(key for key in keys if key >= start)):
            yield from self._waiting(selection, batch) if selection.waits else batch

    def _from_lists(
        self,
        selection: Selection,
        partition: int,
        lists: IndexLists,
        position: int,
        end: int | None,
        start: bytes,
    ) -> Iterator[bytes]:
        matching = partial(self._matching, selection, has_waits=lists.has_waits)
        lives = partial(agent_lives, self._recovery, partition, missing_ok=True)

        def checked(keys: Iterable[bytes]) -> Iterator[bytes]:
            batches = (matching(lives(set(batch))) for batch in in_batches(keys))
            return (key for found in batches for key, matches in found.items() if matches)

        recent = matching(lives_in_tail(self._recovery, partition, position, end))
        common = partial(_common, start=start, prefix=selection.prefix)
        listed = common(_terms(lists, selection, list(map(wait_prefix, selection.waits))))
        if None in selection.labels.values() and (
            len(selection.labels) > 1 or selection.kinds or selection.stages or selection.waits
        ):
            listed = checked(listed)
        if selection.waits and lists.has_waits:
            unknown = common(_terms(lists, selection, [wait_prefix(None)]))
            listed = heapq.merge(listed, checked(unknown))
        elif selection.waits:
            stages = LifeStage.ROUTED, LifeStage.ASLEEP
            unfinished = Selection(labels=selection.labels, kinds=selection.kinds, stages=stages)
            listed = checked(common(_terms(lists, unfinished)))
        return heapq.merge(
            (key for key in listed if key not in recent),
            (key for key, matches in recent.items() if matches and key >= start),
        )

    def _matching(
        self,
        selection: Selection,
        found: Iterable[tuple[IndexEntry, LifeEntry]],
        *,
        has_waits: bool,
    ) -> dict[bytes, bool]:
        """For each of some agents, in order, whether it is selected at the end of the log."""
        matches, unknown = {}, []
        for entry, life in found:
            matches[key := entry.head.agent_id.encode()] = selection.matches(entry.head, life)
            if selection.waits and matches[key]:
                names = life.waits_for if has_waits else None
                matches[key] = not selection.waits.isdisjoint(names or ())
                if names is None:
                    unknown.append(key)
        return matches | dict.fromkeys(self._waiting(selection, unknown) if unknown else (), True)

    def _waiting(self, selection: Selection, keys: list[bytes]) -> list[bytes]:
        """The agents whose states have one of the waits, in order. A damaged one takes no step."""
        waiting = []
        for found in look_many(self._recovery, [key.decode() for key in keys]):
            if not isinstance(found, Failed):
                if selection.waits.intersection(wait_names_in(found.agent.document)):
                    waiting.append(found.agent_id.encode())
            elif isinstance(found.error, RetryableError):
                raise found.error
        return sorted(waiting)

    def _all_lives(
        self, partition: int, recorded: _Recorded | None
    ) -> Iterator[tuple[Head, LifeEntry]]:
        """With what only ``routes`` may have."""
        routes, labels = recorded() if recorded else ({}, {})
        left = {name for name in labels if self._recovery.partition_of(name) == partition}
        for entry, noted in agent_lives(self._recovery, partition, None, missing_ok=True):
            left.discard(name := entry.head.agent_id)
            life = replace(noted, labels=labels.get(name, NO_LABELS).current(noted))
            if (route := routes.get(name)) is not None and not life.kind:
                life = replace(life, kind=route.kind, status=route.status.value)
            yield entry.head, life
        for name in left:
            yield genesis(name), replace(NO_LIFE, labels=labels[name].current(NO_LIFE))


def as_waits(topics: object) -> frozenset[str]:
    """The argument ``waiting_for``. Raises `ConfigError`."""
    if topics is None:
        return frozenset()
    if not (names := as_topics([topics])):
        raise ConfigError(f"waiting_for needs at least one topic, not {describe(topics)}")
    return names


def listed_ids(lists: IndexLists, selection: Selection, after: str) -> Iterator[str]:
    """The selected ids in one partition's lists. All labels need values, and waits are ignored.
    Raises `PagesOutdated`.
    """
    return _as_ids(selection, _common(_terms(lists, selection), _first_key(selection, after)))


def _first_key(selection: Selection, after: str) -> bytes:
    return max(each.encode(errors="surrogatepass") for each in (f"{after}\0", selection.prefix))


def _as_ids(selection: Selection, keys: Iterable[bytes]) -> Iterator[str]:
    ids = takewhile(lambda name: name.startswith(selection.prefix), map(bytes.decode, keys))
    return filter(selection.has_id, ids)


def directory_of(recovery: Recovery) -> AgentDirectory:
    """A directory that reads with a connection's readers."""
    return AgentDirectory(recovery.config, recovery.scans, recovery.partitions)


def resting(recovery: Recovery, agent_id: str) -> Route | None:
    """In place of the route of an agent that has finished or sleeps; None for any other."""
    return resting_route(*read_head_and_life(recovery, agent_id))


def route_by_log(recovery: Recovery, agent_id: str) -> Route | None:
    """:func:`resting`, or the route without a node that the compactor is about to write."""
    return route_of_life(*read_head_and_life(recovery, agent_id))


def route_of_life(head: Head, life: LifeEntry) -> Route | None:
    """:func:`route_by_log` for an agent that was read."""
    name = head.agent_id
    derived = derived_routes(name, life.awake(), head.epoch)[name] if head.exists else None
    return resting_route(head, life) or derived


def glanced_life(recovery: Recovery, agent_id: str, until: int) -> tuple[Head, LifeEntry] | None:
    """:func:`read_head_and_life` by :meth:`Recovery.recent_events`; None if those do not tell."""
    if (recent := recovery.recent_events(agent_id, until, lives=True)) is None:
        return None
    found = genesis(agent_id) if recent.entry is None else recent.entry.head, recent.life
    for message in recent.events:
        found = next_life(recovery, *found, message)
    return found


def in_batches[T](items: Iterable[T], first: int = FIRST_BATCH) -> Iterator[list[T]]:
    """In batches that grow, so that a caller who needs few pays for few."""
    left, size = iter(items), first
    while batch := list(islice(left, size)):
        yield batch
        size = min(2 * size, _LARGEST_BATCH)


def _may_match(selection: Selection, head: Head, life: LifeEntry) -> bool:
    """An entry that is not complete may lack the outcome, or the restore that took it back."""
    if selection.waits:
        return False
    stages = {*_FINISHED, LifeStage.ROUTED} if life.is_finished else _FINISHED
    is_asked = life.kind and not life.outcome and stages.intersection(selection.stages)
    return bool(is_asked) and Selection(labels=selection.labels, kinds=selection.kinds).matches(
        head, life
    )


def _terms(lists: IndexLists, selection: Selection, waits: Collection[bytes] = ()) -> list[_Term]:
    """An agent is in all of them. A label without a value has one only if nothing else does."""
    valued = [label_prefix(k, v) for k, v in selection.labels.items() if v is not None]
    terms: list[_Term] = [partial(_first_ids, lists, [prefix]) for prefix in valued]
    if waits:
        terms.append(partial(_first_ids, lists, list(waits)))
    if selection.kinds or selection.stages:
        prefixes = [
            prefix
            for stage in selection.stages or LifeStage
            for prefix in [stage_prefix(stage, kind) for kind in selection.kinds]
            or _kind_prefixes(lists, stage)
        ]
        terms.append(partial(_first_ids, lists, prefixes))
    if terms or not selection.labels:
        return terms or [partial(_first_ids, lists, [EXISTING])]
    ids = sorted(map(key_in, lists.rows(label_prefix(next(iter(selection.labels))))))
    return [lambda start, count: ids[(at := bisect_left(ids, start)) : at + count]]


def _kind_prefixes(lists: IndexLists, stage: LifeStage) -> list[bytes]:
    found, start = [], b""
    while rows := lists.rows(stage_prefix(stage), start, 1):
        named = rows[0].rpartition(b"\0")[0]
        found.append(named + b"\0")
        start = named + b"\1"
    return found


def _first_ids(lists: IndexLists, prefixes: list[bytes], start: bytes, count: int) -> list[bytes]:
    rows = (row for prefix in prefixes for row in lists.rows(prefix, prefix + start, count))
    return sorted(set(map(key_in, rows)))[:count]


def _common(terms: list[_Term], start: bytes, prefix: str = "") -> Iterator[bytes]:
    """The ids that all terms have. Skips the ranges that one term lacks, and reads no batch
    that begins after the ids with ``prefix``.
    """
    count, within = FIRST_BATCH, prefix.encode(errors="surrogatepass")
    while start.startswith(within) and all(batches := [term(start, count) for term in terms]):
        yield from (found := sorted(set(batches[0]).intersection(*batches[1:])))
        if not (ends := [batch[-1] for batch in batches if len(batch) == count]):
            return
        start = min(ends) + b"\0"
        for batch in batches:
            if (at := bisect_left(batch, start)) < len(batch):
                start = batch[at]
            elif len(batch) < count:
                return
        count = min(2 * count, _LARGEST_BATCH) if found else count
