"""Decides which records retention deletes. Pure: depends on the records, a policy and the time.

Guarantees that every version younger than the policy's history, every checkpoint, and every record
that a running backup has not copied yet can still be recovered. So it keeps

- the chain of snapshots that the index lists, and replaced chains while one of their versions is
  young enough, or belongs to a checkpoint without its own snapshot;
- increments that were merged, only for a short while;
- the events since the first one that is young enough, that the compactor or a backup has not read,
  or that a checkpoint needs. All older changes are in snapshots.

Requested checkpoints stay until they or their agent are deleted, unless a user has set a limit. The
snapshots and checkpoints of an erased agent are kept for the grace period only.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any

from headwater.backup.pin import BackupPin
from headwater.config import Config
from headwater.config.checkpoint_policy import CheckpointPolicies, CheckpointPolicy
from headwater.config.tables import with_own_policy
from headwater.errors import ConfigError
from headwater.log.lifecycle.deletions import Deletion

from .chains import Range, StoredChain, chains_of, count, held, minus, redundant, union
from .live_records import (
    HELD,
    UNREADABLE,
    CheckpointStateRecord,
    LiveCheckpoint,
    LiveIndexEntry,
    LiveSnapshot,
    PartitionRecords,
)

SNAPSHOTS, CHECKPOINTS = "snapshots", "checkpoints"


@dataclass(frozen=True, slots=True, kw_only=True)
class RetentionPolicy:
    """How long records are kept.

    ``history``: the age up to which every version can be recovered. ``listed``: the number of
    newest snapshots of each session that are kept as long, even if merged. ``checkpoints``: which
    checkpoints of each agent are kept, and when they get their own snapshots. ``grace``: how long
    replaced records are kept for readers that still refer to them. ``parts_keep``: how much longer
    events are kept than the oldest that is needed, because they may be parts of a large change;
    more than the ten minutes that writers take at most, because clocks differ.
    """

    history: timedelta = timedelta(hours=24)
    listed: int = 10
    checkpoints: CheckpointPolicies = field(default_factory=CheckpointPolicies)
    grace: timedelta = timedelta(minutes=10)
    parts_keep: timedelta = timedelta(hours=1)

    def __post_init__(self) -> None:
        for name in ("history", "grace", "parts_keep"):
            if getattr(self, name) < timedelta(0):
                raise ConfigError(f"{name} must not be negative: {getattr(self, name)}")
        if self.listed < 0:
            raise ConfigError(f"listed must not be negative: {self.listed}")

    @classmethod
    def configured(cls, config: Config) -> RetentionPolicy:
        """The policy that a configuration sets."""
        usual, step = cls(), timedelta(milliseconds=config.erase_step_ms)
        return cls(
            grace=min(usual.grace, step),
            parts_keep=min(usual.parts_keep, step),
            history=config.snapshots_keep,
            listed=config.snapshots_listed,
            checkpoints=config.checkpoints,
        )

    @property
    def history_ms(self) -> int:
        """How long replaced snapshots are kept, in milliseconds."""
        return _ms(max(self.history, self.grace))

    @property
    def events_ms(self) -> int:
        """How long events are kept, in milliseconds. Longer than the history, because the events
        that lead to a version are a little older.
        """
        return self.history_ms + self.grace_ms

    @property
    def grace_ms(self) -> int:
        """:attr:`grace` in milliseconds."""
        return _ms(self.grace)

    @property
    def parts_keep_ms(self) -> int:
        """:attr:`parts_keep` in milliseconds."""
        return _ms(self.parts_keep)


def _ms(span: timedelta) -> int:
    return span // timedelta(milliseconds=1)


@dataclass(slots=True, kw_only=True)
class AgentRecords:
    """The records of one agent. ``deletion`` is the id's last one that did not erase."""

    agent_id: str
    entry: LiveIndexEntry | None = None
    policy: bytes = b""
    deletion: Deletion | None = None
    snapshots: list[LiveSnapshot] = field(default_factory=list)
    checkpoints: list[LiveCheckpoint] = field(default_factory=list)
    states: list[CheckpointStateRecord] = field(default_factory=list)


@dataclass(frozen=True, slots=True, kw_only=True)
class Hold:
    """A checkpoint that needs its own snapshot.

    ``held`` is the one that another checkpoint of the same version has. Otherwise the state is made
    from the snapshots in ``path``, the last of which may include later versions, or from events if
    that is empty, and compressed as ``compression`` says.
    """

    checkpoint: LiveCheckpoint
    path: tuple[LiveSnapshot, ...]
    compression: str
    held: LiveSnapshot | None = None


@dataclass(slots=True)
class AgentRetention:
    """The records of one agent that are kept. All others are deleted.

    ``keep``: keys of snapshots, with the reason. ``live``: keys of checkpoints. ``held``: those of
    them that have their own snapshot after ``holds`` were written. ``needs``: the offset of the
    first event that a checkpoint needs. ``stuck``: no snapshot could be written for a checkpoint.
    ``stuck_too_long``: keys of such checkpoints that are too old to hold back events.
    ``undoing``: the record that shows that the agent's deletion was undone, while older checkpoints
    depend on it.
    """

    keep: dict[str, str] = field(default_factory=dict)
    live: dict[bytes, LiveCheckpoint] = field(default_factory=dict)
    held: set[bytes] = field(default_factory=set)
    holds: list[Hold] = field(default_factory=list)
    needs: int | None = None
    stuck: bool = False
    stuck_too_long: set[bytes] = field(default_factory=set)
    undoing: LiveCheckpoint | None = None


def plan_agent(
    agent: AgentRecords,
    policy: RetentionPolicy,
    now_ms: int,
    cannot: frozenset[bytes],
    backup: BackupPin | None = None,
) -> AgentRetention:
    """Decide what to keep of an agent at ``now_ms``. ``cannot``: keys of checkpoints for which no
    snapshot could be written.
    """
    verdict = AgentRetention()
    chains = chains_of(agent.snapshots)
    checkpoints = policy.checkpoints.of(agent.agent_id)
    returning = _kept_for_undoing(agent, checkpoints, now_ms, policy.history_ms)
    if agent.policy:
        checkpoints = with_own_policy(checkpoints, agent.policy)
    _choose_checkpoints(agent, checkpoints, now_ms, policy.history_ms, verdict)
    verdict.live |= {checkpoint.key: checkpoint for checkpoint in returning}
    _keep_checkpoints(agent, chains, checkpoints, now_ms, cannot, verdict)
    for chain, end in zip(chains, _ends(agent, chains), strict=True):
        _keep_chain(agent, chain, end, policy, now_ms, verdict)
    for record in agent.snapshots:
        if record.kind == UNREADABLE:
            verdict.keep[record.key] = "unreadable"
    _keep_listed(agent, policy, now_ms, verdict)
    _pin(agent, chains, verdict)
    if backup is not None:
        _await_backup(agent, chains, backup, verdict)
    return verdict


def _kept_for_undoing(
    agent: AgentRecords, configured: CheckpointPolicy, now_ms: int, history_ms: int
) -> list[LiveCheckpoint]:
    """The checkpoints that a deleted agent's own policy keeps while its last version is kept. An
    undoing brings that policy back, so the configured one must not delete them before.
    """
    deletion = agent.deletion
    if deletion is None or not deletion.policy or now_ms - deletion.at >= history_ms:
        return []
    if agent.policy and any(deletion.is_undone_by(c.checkpoint_id) for c in agent.checkpoints):
        return []  # the policy is back
    older = (each for each in agent.checkpoints if each.version < deletion.version)
    return staying(older, with_own_policy(configured, deletion.policy), now_ms)


def _choose_checkpoints(
    agent: AgentRecords,
    policy: CheckpointPolicy,
    now_ms: int,
    history_ms: int,
    verdict: AgentRetention,
) -> None:
    """The requested checkpoints of a deleted agent stay while its last version does, so that they
    return if the deletion is undone. Afterwards they are limited like any other.
    """
    deletion, born_version, undoing = agent.deletion, 0, None
    if deletion is not None:
        undoings = (each for each in agent.checkpoints if deletion.is_undone_by(each.checkpoint_id))
        undoing = max(undoings, key=lambda each: each.offset, default=None)
        if undoing is None and now_ms - deletion.at >= history_ms:
            born_version = deletion.version
    live = staying(agent.checkpoints, policy, now_ms, born_version)
    if deletion and undoing and any(each.version < deletion.version for each in live):
        verdict.undoing = undoing  # without it, they would count as a predecessor's
        if not undoing.deleted:
            live.append(undoing)
    verdict.live = {checkpoint.key: checkpoint for checkpoint in live}


def _keep_checkpoints(
    agent: AgentRecords,
    chains: Sequence[StoredChain],
    policy: CheckpointPolicy,
    now_ms: int,
    cannot: frozenset[bytes],
    verdict: AgentRetention,
) -> None:
    states = {state.checkpoint_id: state for state in agent.states}
    by_version = held(agent.snapshots)
    for key, checkpoint in verdict.live.items():
        state, record = states.get(checkpoint.checkpoint_id), by_version.get(checkpoint.version)
        if state is not None and record is not None and state.offset == record.offset:
            verdict.held.add(key)
        elif key not in cannot and (
            record is not None
            or checkpoint.self_contained
            or _is_older(checkpoint, policy.compress_after, now_ms)
        ):
            hold = Hold(
                checkpoint=checkpoint,
                path=_path(chains, checkpoint.version),
                compression=policy.compression,
                held=record,
            )
            verdict.holds.append(hold)
            verdict.held.add(key)
        if key in cannot and _is_older(checkpoint, policy.keep, now_ms):
            verdict.stuck_too_long.add(key)
        elif key in cannot:
            verdict.stuck = True
    versions = {verdict.live[key].version for key in verdict.held}
    for version, record in by_version.items():
        if version in versions:
            verdict.keep[record.key] = "checkpoint"


def _is_older(checkpoint: LiveCheckpoint, age: timedelta, now_ms: int) -> bool:
    return now_ms - checkpoint.made_at >= _ms(age)


def staying(
    checkpoints: Iterable[LiveCheckpoint],
    policy: CheckpointPolicy,
    now_ms: int,
    born_version: int = 0,
) -> list[LiveCheckpoint]:
    """The checkpoints of one agent that are kept, oldest first.

    Deletes expired ones. If there are still too many, deletes automatic ones first, then the
    milestones of triggers, then emergency ones, and manual ones and requested milestones last. Of
    one rank it deletes the oldest first. It spares the newest checkpoint, but deletes none of a
    higher rank in its place, so there can be one more than ``max_kept``.

    A limit that no user has set ignores the requested checkpoints from ``born_version`` on.
    """

    def is_limited(checkpoint: LiveCheckpoint, limit: str) -> bool:
        is_protected = checkpoint.is_requested and checkpoint.version >= born_version
        return limit in policy.limits_on_requested or not is_protected

    live = [
        c
        for c in sorted(checkpoints, key=lambda c: (c.sequence, c.made_at, c.offset))
        if not c.deleted and not (is_limited(c, "keep") and _is_older(c, policy.keep, now_ms))
    ]
    counted = [c for c in live if is_limited(c, "max_kept")]
    surplus = len(counted) - policy.max_kept
    if surplus > 0:
        going = sorted(counted, key=lambda c: c.rank)[:surplus]
        gone = {c.key for c in going} - {counted[-1].key}
        live = [c for c in live if c.key not in gone]
    return live


def _ends(agent: AgentRecords, chains: Sequence[StoredChain]) -> list[int | None]:
    """When each chain was replaced, in ms since 1970; None if it is or may be in use."""
    entry = agent.entry
    ends: list[int | None] = []
    for number, chain in enumerate(chains):
        following = chains[number + 1].begin if number + 1 < len(chains) else None
        if entry is None or any(r.offset in entry.offsets for r in chain.records):
            ends.append(None)
        elif following is not None:
            ends.append(following.written_at)
        else:
            # Either the agent was deleted, or the chain that replaced this one is newer than the
            # snapshots that were read.
            ends.append(None if entry.offsets else entry.written_at)
    return ends


def _keep_chain(
    agent: AgentRecords,
    chain: StoredChain,
    end: int | None,
    policy: RetentionPolicy,
    now_ms: int,
    verdict: AgentRetention,
) -> None:
    if end is not None and now_ms - end >= policy.history_ms:
        return
    merged = redundant(chain)
    listed = agent.entry.offsets if agent.entry is not None else ()
    for record in chain.records:
        cover = merged.get(record.key)
        if cover is None or record.offset in listed:
            verdict.keep[record.key] = "current" if end is None else "history"
            continue
        # If the merge does not have each version by itself, the merged ones are still needed.
        stays_ms = policy.grace_ms if cover.exact else policy.history_ms
        if now_ms - cover.written_at < stays_ms:
            verdict.keep[record.key] = "grace"


def _keep_listed(
    agent: AgentRecords, policy: RetentionPolicy, now_ms: int, verdict: AgentRetention
) -> None:
    newest: dict[str, int] = {}
    for record in sorted(agent.snapshots, key=lambda r: (-r.to_version, -r.offset)):
        if record.kind in (HELD, UNREADABLE):
            continue
        number = newest[record.session_id] = newest.get(record.session_id, 0) + 1
        if number <= policy.listed and now_ms - record.written_at < policy.history_ms:
            verdict.keep.setdefault(record.key, "listed")


def _pin(agent: AgentRecords, chains: Sequence[StoredChain], verdict: AgentRetention) -> None:
    """Keep the records that checkpoints without their own snapshot need."""
    for key, checkpoint in verdict.live.items():
        if key in verdict.held:
            continue
        place = _place(chains, checkpoint.version)
        if place is not None:
            merged = redundant(chains[place])
            # Readers find it from the index backwards, through the first record of each chain.
            stones = [c.begin for c in chains[place + 1 :] if c.begin is not None]
            needed = [r for r in chains[place].records if r.key not in merged]
            for record in (*needed, *_path(chains, checkpoint.version), *stones):
                verdict.keep.setdefault(record.key, "checkpoint")
        if not _path(chains, checkpoint.version) and key not in verdict.stuck_too_long:
            _keep_events(chains, checkpoint.version, verdict)


def _await_backup(
    agent: AgentRecords, chains: Sequence[StoredChain], backup: BackupPin, verdict: AgentRetention
) -> None:
    """Keep the events that a checkpoint's own snapshot was made from until the backup has it. A
    rebuild would have neither.
    """
    copied = {v for v, record in held(agent.snapshots).items() if record.offset < backup.snapshots}
    for version in {verdict.live[key].version for key in verdict.held} - copied:
        if not _path(chains, version):
            _keep_events(chains, version, verdict)


def _place(chains: Sequence[StoredChain], version: int) -> int | None:
    found = None
    for number, chain in enumerate(chains):
        if chain.begin is not None and chain.begin.from_version <= version:
            found = number
    return found


def _path(chains: Sequence[StoredChain], version: int) -> tuple[LiveSnapshot, ...]:
    place = _place(chains, version)
    if place is None:
        return ()
    chain = chains[place]
    merged = redundant(chain)
    newest = StoredChain(chain.begin, [r for r in chain.increments if r.key not in merged])
    return newest.path(version) or chain.path(version)


def _keep_events(chains: Sequence[StoredChain], version: int, verdict: AgentRetention) -> None:
    """Keep the events that lead to ``version``, and the snapshots that they begin from. A merge
    may have replaced those, and has no state at their end.
    """
    paths = (path for chain in chains for end, path in chain.steps().items() if end <= version)
    base = max(paths, key=lambda path: path[-1].events_offset, default=())
    for record in base:
        verdict.keep.setdefault(record.key, "checkpoint")
    since = base[-1].events_offset if base else 0
    verdict.needs = since if verdict.needs is None else min(since, verdict.needs)


def reachable(
    records: Iterable[LiveSnapshot],
    checkpoints: Iterable[int],
    version: int,
    whole: bool,
    since: int | None,
) -> list[Range]:
    """The versions of an agent that can be recovered: from its snapshots, from the ``checkpoints``
    with their own, and from events up to ``version``.

    ``whole``: all its events exist. ``since``: those from this offset on exist; None for none.
    """
    records = list(records)
    chains = chains_of(records)
    found = [each for chain in chains for each in chain.versions()]
    found += [(held_version, held_version) for held_version in checkpoints]
    ends = {
        end
        for chain in chains
        for end, path in chain.steps().items()
        if since is not None and path[-1].events_offset >= since
    }
    if whole:
        found.append((1, version))
    elif ends:
        found.append((min(ends), version))
    return [(max(low, 1), high) for low, high in union(found) if high >= 1]


@dataclass(frozen=True, slots=True, kw_only=True)
class Drop:
    """Records of ``topic`` that are deleted together. ``version`` is the newest that they have."""

    topic: str
    agent_id: str
    keys: tuple[bytes, ...]
    size: int
    version: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Deleted:
    """The events of one agent that are deleted, and the last one's offset."""

    records: int
    size: int
    last: int


@dataclass(slots=True)
class AgentLosses:
    """What is deleted of one agent: records, events and their bytes, the number of versions
    (``points``) that can then no longer be recovered, and the ids of checkpoints.
    """

    records: int = 0
    size: int = 0
    events: int = 0
    events_size: int = 0
    points: int = 0
    checkpoints: list[str] = field(default_factory=list)

    def to_json(self) -> dict[str, Any]:
        """The losses as `headwater prune --json` and the audit show them."""
        return {
            "bytes": self.size + self.events_size,
            "records": self.records,
            "record_bytes": self.size,
            "events": self.events,
            "event_bytes": self.events_size,
            "points_lost": self.points,
            "checkpoints_lost": self.checkpoints,
        }


@dataclass(slots=True, kw_only=True)
class PartitionPlan:
    """The plan for one partition.

    ``low_water``: the offset of the first event that is kept; ``because`` says why. They start at
    ``events_start`` now.
    """

    partition: int
    drops: list[Drop] = field(default_factory=list)
    holds: list[Hold] = field(default_factory=list)
    events_start: int = 0
    low_water: int = 0
    because: str = ""


@dataclass(slots=True, kw_only=True)
class RetentionPlan:
    """The plan for a cluster.

    ``reasons``: the number of kept snapshots by reason. ``overdue``: agents with a checkpoint that
    needs events older than the history.
    """

    partitions: list[PartitionPlan]
    agents: dict[str, AgentLosses] = field(default_factory=dict)
    reasons: dict[str, int] = field(default_factory=dict)
    overdue: list[str] = field(default_factory=list)

    @property
    def total(self) -> AgentLosses:
        """The sum over all agents."""
        total = AgentLosses()
        for each in self.agents.values():
            total.records += each.records
            total.size += each.size
            total.events += each.events
            total.events_size += each.events_size
            total.points += each.points
            total.checkpoints += each.checkpoints
        return total


def make_plan(
    fleet: Iterable[PartitionRecords],
    policy: RetentionPolicy,
    now_ms: int,
    cannot: frozenset[bytes] = frozenset(),
) -> RetentionPlan:
    """Plan all partitions at ``now_ms`` (milliseconds since 1970).

    ``cannot``: keys of checkpoints for which no snapshot could be written, so that the records that
    they need are kept. :func:`count_losses` adds the lost versions.
    """
    plan = RetentionPlan(partitions=[])
    for holdings in fleet:
        if holdings.backup is not None and holdings.backup.expires_at <= now_ms:
            holdings = replace(holdings, backup=None)
        agents = _by_agent(holdings)
        part = PartitionPlan(partition=holdings.partition, events_start=holdings.events_start)
        for name in sorted(agents.keys() & holdings.erasures.keys()):
            erasure = holdings.erasures[name]
            erased, agents[name] = _split(agents[name], erasure.version)
            if now_ms - erasure.at >= policy.grace_ms:
                part.drops += _drops(replace(holdings, backup=None), erased, AgentRetention())
        judged = {
            n: plan_agent(agent, policy, now_ms, cannot, holdings.backup)
            for n, agent in agents.items()
        }
        for name, verdict in judged.items():
            part.drops += _drops(holdings, agents[name], verdict)
            part.holds += verdict.holds
            for reason in verdict.keep.values():
                plan.reasons[reason] = plan.reasons.get(reason, 0) + 1
        _low_water(plan, part, holdings, judged)
        plan.partitions.append(part)
    _sum_up(plan)
    return plan


def _split(agent: AgentRecords, version: int) -> tuple[AgentRecords, AgentRecords]:
    """An agent's records of the versions below ``version``, and the others."""
    older, newer = (replace(agent, snapshots=[], checkpoints=[], states=[]) for _ in range(2))
    for record in agent.snapshots:
        (older if record.to_version < version else newer).snapshots.append(record)
    for checkpoint in agent.checkpoints:
        (older if checkpoint.version < version else newer).checkpoints.append(checkpoint)
    for state in agent.states:
        (older if state.version < version else newer).states.append(state)
    return older, newer


def _by_agent(holdings: PartitionRecords) -> dict[str, AgentRecords]:
    agents: dict[str, AgentRecords] = {}

    def of(name: str) -> AgentRecords:
        if name not in agents:
            entry, own = holdings.index.get(name), holdings.policies.get(name, b"")
            deletion = holdings.deletions.get(name)
            agents[name] = AgentRecords(agent_id=name, entry=entry, policy=own, deletion=deletion)
        return agents[name]

    for record in holdings.snapshots.values():
        of(record.agent_id).snapshots.append(record)
    for checkpoint in holdings.checkpoints.values():
        of(checkpoint.agent_id).checkpoints.append(checkpoint)
    for state in holdings.states.values():
        of(state.agent_id).states.append(state)
    return agents


def _drops(holdings: PartitionRecords, agent: AgentRecords, verdict: AgentRetention) -> list[Drop]:
    pin = holdings.backup
    drops = []
    live = {checkpoint.checkpoint_id for checkpoint in verdict.live.values()}
    checkpoints = (each for each in agent.checkpoints if each is not verdict.undoing)
    records: tuple[LiveCheckpoint | CheckpointStateRecord, ...] = (*checkpoints, *agent.states)
    for record in records:
        if record.checkpoint_id in live or (pin is not None and record.offset >= pin.checkpoints):
            continue
        drops.append(
            Drop(
                topic=CHECKPOINTS,
                agent_id=agent.agent_id,
                keys=(record.key,),
                size=record.size,
                version=record.version,
            )
        )
    for stored in agent.snapshots:
        if stored.key in verdict.keep:
            continue
        if pin is not None and stored.offset >= pin.snapshots:
            verdict.keep[stored.key] = "backup"
            continue
        chunks = holdings.chunks.get(stored.key, {})
        drops.append(
            Drop(
                topic=SNAPSHOTS,
                agent_id=agent.agent_id,
                keys=(stored.key.encode(), *(key.encode() for key in chunks)),
                size=stored.size + sum(chunks.values()),
                version=stored.to_version,
            )
        )
    return drops


def _low_water(
    plan: RetentionPlan,
    part: PartitionPlan,
    holdings: PartitionRecords,
    judged: Mapping[str, AgentRetention],
) -> None:
    limits = [(holdings.young, "history"), (holdings.position, "compactor")]
    if holdings.backup is not None:
        limits.append((holdings.backup.events, "backup"))
    lowest = min(limits)
    for name, verdict in judged.items():
        if verdict.needs is not None and verdict.needs < lowest[0]:
            if verdict.stuck:
                plan.overdue.append(name)
            limits.append((verdict.needs, f"a checkpoint of agent {name!r}"))
    offset, part.because = min(limits)
    part.low_water = max(offset, holdings.events_start)


def _sum_up(plan: RetentionPlan) -> None:
    for part in plan.partitions:
        for drop in part.drops:
            agent = plan.agents.setdefault(drop.agent_id, AgentLosses())
            agent.records += len(drop.keys)
            agent.size += drop.size


def count_losses(
    plan: RetentionPlan,
    fleet: Iterable[PartitionRecords],
    deleted: Mapping[int, Mapping[str, Deleted]],
) -> None:
    """Add the versions and checkpoints that are lost to the plan, and the events' bytes.

    ``deleted``: the events below the low-water mark by partition and agent id. Without them,
    versions that are recovered from events are not counted.
    """
    for part, holdings in zip(plan.partitions, fleet, strict=True):
        events = deleted.get(part.partition)
        agents = _by_agent(holdings)
        for name in (events or {}).keys() - agents.keys():
            agents[name] = AgentRecords(agent_id=name, entry=holdings.index.get(name))
        going: dict[str, set[bytes]] = {}
        for drop in part.drops:
            going.setdefault(drop.agent_id, set()).update(drop.keys)
        for name in sorted(going.keys() | (events or {}).keys()):
            lost = None if events is None else events.get(name)
            one = plan.agents.setdefault(name, AgentLosses())
            _count_agent(one, part, agents[name], going.get(name, set()), events is not None, lost)


def _count_agent(
    plan: AgentLosses,
    part: PartitionPlan,
    agent: AgentRecords,
    going: set[bytes],
    measured: bool,
    deleted: Deleted | None,
) -> None:
    version = agent.entry.version if agent.entry is not None else 0
    whole = measured and part.events_start == 0
    before = reachable(
        agent.snapshots,
        held(agent.snapshots),
        version,
        whole,
        part.events_start if measured else None,
    )
    kept = [r for r in agent.snapshots if r.key.encode() not in going]
    new = [h.checkpoint.version for h in part.holds if h.checkpoint.agent_id == agent.agent_id]
    since = None
    if measured:
        since = part.events_start if deleted is None else deleted.last + 1
    after = reachable(kept, [*held(kept), *new], version, whole and deleted is None, since)
    plan.points += count(minus(before, after))
    plan.checkpoints += sorted(
        c.checkpoint_id for c in agent.checkpoints if c.key in going and not c.deleted
    )
    if deleted is not None:
        plan.events += deleted.records
        plan.events_size += deleted.size
