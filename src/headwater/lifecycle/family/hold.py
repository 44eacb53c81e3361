"""Keeps whole families from beginning a step, before their members are ended one by one.

Otherwise each member would hand its place or permit to the next one (docs/decisions/lives.md).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from datetime import timedelta
from typing import NamedTuple, TypeVar

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.staged import Staged, apart
from headwater.concurrency.threads import check_cancelled, pause
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import AgentOwned, AuthenticationFailed, HeadwaterError, TerminalError
from headwater.fleet.commands import CommandClient
from headwater.fleet.nodes import FleetNode
from headwater.fleet.records import HOLDS, Command, CommandKind, NodeMode
from headwater.fleet.routes.holds import end_epoch, hold_records
from headwater.kafka.health.round_trips import round_trips_of
from headwater.lifecycle.queries.status import StatusReader
from headwater.lifecycle.start_stop import AgentLives
from headwater.log.fold import Head
from headwater.log.lifecycle.entry import NO_LIFE, LifeEntry
from headwater.producer.ownership.claim import CLAIM_TRIPS
from headwater.producer.sessions.context import Context
from headwater.recovery import Failed, Recovered, Recovery
from headwater.recovery.bulk import agent_heads, agent_lives, look_many
from headwater.state.runtime.lifecycle import children_of, outcome_of, start_of
from headwater.state.runtime.spawns import spawns_of

R = TypeVar("R")

_BATCH = 512
_ROUNDS = 4
"""A step that spawns without end must not delay its own cancellation."""
_CONFIRM_S, _POLL_S = 2.0, 0.25


class SelectedLife(NamedTuple):
    """The life of an id that had ``version``; its present one for None. With a ``parent``, it is
    the child of that agent's life which had ``version``.
    """

    agent_id: str
    version: int | None = None
    parent: str | None = None


class FamilySurvey:
    """The members of some families, read in batches. It keeps one state at most. ``has_work`` says
    whether a member has to be acted on.
    """

    def __init__(self, lives: AgentLives, has_work: Callable[[Recovered], Staged[bool]]) -> None:
        self._lives, self._context, self._has_work = lives, lives._context(), has_work
        self.heads: dict[str, Head] = {}
        """Also of the children that are still in an outbox."""
        self.kinds: set[str] = set()
        """Of the members with work; an empty one stands for any."""
        self.errors: dict[str, HeadwaterError] = {}
        self.busy: set[str] = set()
        """The members with work, and their ancestors."""
        self._parents: dict[str, str] = {}
        self._kept: Recovered | None = None
        """The last member that was added alone. Its next read continues from there."""

    def add(self, level: Sequence[SelectedLife]) -> None:
        """Read these agents, and those of their descendants that are not known yet."""
        spawned: dict[str, str] = {}
        while level:
            children: list[SelectedLife] = []
            for batch in batches(level):
                found, absent = self.read(batch)
                self._kept = found[0] if len(found) == len(batch) == 1 else self._kept
                for head in (each for each in absent if each.agent_id in spawned):
                    self.heads[head.agent_id] = head
                    self._mark(head.agent_id, spawned[head.agent_id])
                for each, has_work in self.call_together(self._has_work, found):
                    children += self._take(each, has_work=has_work)
                    spawns = spawns_of(each.agent.document).items()
                    spawned |= {name: spawn.start["kind"] for name, spawn in spawns}
            level = [each for each in children if each.agent_id not in self.heads]

    def _take(self, found: Recovered, *, has_work: bool) -> list[SelectedLife]:
        name, document = found.agent_id, found.agent.document
        self.heads[name], start = found.head, start_of(document)
        if start is not None and start.parent is not None:
            self._parents[name] = start.parent
        if has_work:
            self._mark(name, "" if start is None else start.kind)
        elif name in self.busy:  # a descendant was read first
            self._mark_ancestors(name)
        return [SelectedLife(child, found.version, name) for child in children_of(document)]

    def _mark(self, name: str, kind: str) -> None:
        self.kinds.add(kind)
        self.busy.add(name)
        self._mark_ancestors(name)

    def _mark_ancestors(self, name: str) -> None:
        while (name := self._parents.get(name, "")) and name not in self.busy:
            self.busy.add(name)

    def refresh(self) -> None:
        """Read the busy members again that have changed, since they may have spawned."""
        known = {name: head.version for name, head in self.heads.items() if name in self.busy}
        heads = [entry.head for entry in agent_heads(self._context.recovery, known)]
        changed = (each.agent_id for each in heads if each.version != known[each.agent_id])
        self.add([SelectedLife(name, known[name]) for name in changed])

    def held(self) -> dict[str, int]:
        """The busy members, each with its `end_epoch`."""
        return {name: end_epoch(head) for name, head in self.heads.items() if name in self.busy}

    def read(self, batch: Sequence[SelectedLife]) -> tuple[list[Recovered], list[Head]]:
        """Those of the lives that exist, and the heads of the ids without any agent."""
        recovery, read = self._context.recovery, dict[str, Recovered]()
        for result in self._look({each.agent_id for each in batch}):
            if isinstance(result, Recovered):
                read[result.agent_id] = result
            else:
                self.fail(result.agent_id, result.error)
        existing = [(e, r) for e in batch if (r := read.get(e.agent_id)) and r.head.exists]
        changed = [e for e, r in existing if not e.parent and e.version not in (None, r.version)]
        lives = zip(changed, lives_of(recovery, [each.agent_id for each in changed]), strict=True)
        ended = {each for each, life in lives if life.born_version > (each.version or 0)}
        is_child = self._lives.children.is_child
        members = {
            each.agent_id: found
            for each, found in existing
            if each not in ended
            and (not each.parent or is_child(found.agent.document, each.parent, each.version or 0))
        }
        return list(members.values()), [r.head for r in read.values() if not r.head.exists]

    def _look(self, names: Collection[str]) -> Iterable[Recovered | Failed]:
        recovery, kept = self._context.recovery, self._kept
        if len(names) != 1:
            return look_many(recovery, names)
        (name,), self._kept = names, None
        try:
            if kept is not None and kept.agent_id == name:
                return [recovery.advance(kept)]
            return [recovery.recover_or_empty(name)]
        except HeadwaterError as error:
            return [Failed(agent_id=name, error=error)]

    def call_together(
        self, call: Callable[[Recovered], Staged[R]], members: Sequence[Recovered]
    ) -> Iterator[tuple[Recovered, R]]:
        """Call it for several members at once. Leaves out those for which it fails."""
        outcomes = self._context.batcher.together(map(call, members))
        for each, outcome in zip(members, outcomes, strict=True):
            if (error := outcome.exception()) is None:
                yield each, outcome.result()
            else:
                self.fail(each.agent_id, error)

    def fail(self, agent_id: str, error: BaseException) -> None:
        """Keep an error that concerns only one agent, and raise any other."""
        if not isinstance(error, TerminalError | AgentOwned):
            raise error
        self.errors.setdefault(agent_id, error)


class FamilyHold:
    """One process's hold for the act ``act_id``, which the life of ``root`` owes. If the process
    does not :meth:`end` it, nodes do so once the act is complete.
    """

    def __init__(
        self, context: Context, statuses: StatusReader, root: str, act_id: str, timeout_s: float
    ) -> None:
        self._context, self._statuses = context, statuses
        self._root, self._act_id, self._timeout_s = root, act_id, timeout_s
        self._held: set[str] = set()
        self._keys: list[str] = []
        self._ends: dict[int, int] = {}

    def extend(self, survey: FamilySurvey) -> None:
        """Return when no busy member of a survey can begin a step. Raises :class:`AgentOwned` if a
        live node does not confirm that.
        """
        for _ in range(_ROUNDS):
            if not (new := {n: e for n, e in survey.held().items() if n not in self._held}):
                return
            records = hold_records(self._root, self._act_id, new)
            self._held.update(new)
            self._keys += records
            self._ends |= self._context.directory.derive(records)
            crash_point("cancel.after_hold")
            # The node of a Harness shares the caller's table of routes.
            if len(self._held) > 1 and self._context.batcher.has_threads:
                self._await_nodes(survey.kinds)
                survey.refresh()

    def end(self) -> None:
        """Remove its records."""
        self._context.directory.derive(dict.fromkeys(self._keys))

    def _await_nodes(self, kinds: Collection[str]) -> None:
        if not (nodes := self._nodes(kinds)):
            return
        config = self._context.config
        try:
            with closing(CommandClient(config, f"node:{config.node_id}")) as control:
                silent = self._ask(control, nodes, kinds)
        except AuthenticationFailed:
            return  # without commands, it takes no agent from a node, and so frees no place
        if silent:
            raise AgentOwned(
                f"node {silent[0]!r} may still run a selected agent: it sends heartbeats, but has "
                "not confirmed the hold. Restart it if this lasts"
            )

    def _ask(
        self, control: CommandClient, nodes: Mapping[str, float], kinds: Collection[str]
    ) -> list[str]:
        """Returns the live nodes that have not confirmed. It waits for a lease at least, since only
        that tells a dead node from a slow one.
        """
        now_s, trips = self._context.monotonic, round_trips_of(self._context.config)
        ends = {"ends": sorted(self._ends.items())}
        left: dict[str, Command] = {}
        least_s = max(nodes.values()) + trips.patience_s(_CONFIRM_S, CLAIM_TRIPS)
        deadline_s, names = now_s() + max(self._timeout_s, least_s), sorted(nodes)
        while names and now_s() < deadline_s:
            check_cancelled()
            unasked = (name for name in names if name not in left)
            new = {n: control.command(n, CommandKind.VERIFY, [(HOLDS, "")], ends) for n in unasked}
            control.send(*new.values())
            left |= new
            replies = control.wait([left[name] for name in names], _POLL_S)
            answers = {name: replies[left[name].command_id] for name in names}
            # A node that could not read the routes replies with an error, and is asked again.
            left = {name: left[name] for name in names if not answers[name]}
            if names := [name for name in names if all(r.error for r in answers[name])]:
                pause(0.0 if left else _POLL_S)
                names = sorted(self._nodes(kinds).keys() & names)
        return names

    def _nodes(self, kinds: Collection[str]) -> dict[str, float]:
        """The lease of each live node that may run one of the kinds. Silence counts from when a
        heartbeat was read, since a node's clock may be behind.
        """
        now_s = suspended_clock()
        nodes = [FleetNode.of(each, now_s) for each in self._statuses.nodes()]
        return {
            each.node_id: each.lease_s
            for each in nodes
            if each.alive
            and each.mode is not NodeMode.STOPPED
            and ("" in kinds or not each.kinds or not each.kinds.isdisjoint(kinds))
        }


@contextmanager
def holding_family(
    lives: AgentLives, root: str, version: int, timeout: timedelta
) -> Iterator[None]:
    """Hold the descendants of an agent whose deletion is noted, until that is complete."""
    context, survey = lives._context(), FamilySurvey(lives, _may_step)
    statuses = StatusReader(context.recovery, context.directory)
    hold = FamilyHold(context, statuses, root, str(version), timeout.total_seconds())
    survey.add([SelectedLife(root, version)])
    if survey.held().keys() - {root}:
        hold.extend(survey)
    yield
    hold.end()


def _may_step(found: Recovered) -> Staged[bool]:
    yield from ()
    return outcome_of(found.agent.document) is None


def lives_of(recovery: Recovery, agent_ids: Sequence[str]) -> list[LifeEntry]:
    """The life of each id at the end of the log, with one read of each partition."""
    found = {
        entry.head.agent_id: life
        for partition, keys in recovery.by_partition(agent_ids)
        for entry, life in agent_lives(recovery, partition, keys, missing_ok=True)
    }
    return [found.get(name, NO_LIFE) for name in agent_ids]


def batches[T](items: Sequence[T]) -> Iterable[Sequence[T]]:
    """As many at a time as one command can name."""
    for first in range(0, len(items), _BATCH):
        check_cancelled()
        yield items[first : first + _BATCH]


def beside[R](call: Callable[[], R]) -> Staged[R]:
    """A blocking call as a call of a batch."""
    yield from apart()
    return call()
