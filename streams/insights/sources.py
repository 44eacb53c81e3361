"""Aggregates samples by source: nodes, partitions of the compactor, and recoveries. Pure.

Samples are counted in panes of a few seconds. A pane and its source's memory are two records, and a
crash can come between writing them. So both note which samples they contain, and a repeated sample
is not counted twice.
"""

from __future__ import annotations

import msgspec

from headwater.fleet.components import kind_component
from headwater.fleet.failures.drills import SHADOW_KIND

from .aggregates import Cell
from .samples import CommitSample, KindCounts, NodeSample, OutcomeSample

FLEET = "fleet"
_FROM_ITS_BEGINNING = 5
_LIVES = 4
_GAP_MS = 60_000
_SAMPLED_MS = 3_000
"""A node under load sends complete heartbeats this rarely, however short its lease is."""


class Pane(msgspec.Struct, array_like=True):
    """The samples of one source in one pane.

    ``entries``: cells by component, for each commit or recovery. A node has a single entry, to
    which the increases of its counters are added, and ``seen`` has the last sequence number of each
    incarnation. ``late``: a sample arrived after the pane's own window had closed. ``expires_ms``:
    when a node's agents stop counting, since others may have claimed them; 0 if unknown.
    """

    entries: dict[str, dict[str, Cell]] = {}
    seen: dict[str, int] = {}
    late: bool = False
    expires_ms: int = 0


class SeenIncarnation(msgspec.Struct, array_like=True):
    """The last heartbeat of one process of a node, with its counters."""

    sequence: int
    at_ms: int
    kinds: dict[str, KindCounts]


class SourceState(msgspec.Struct, array_like=True):
    """What a source's next sample is compared with. ``lives``: the last processes of a node, by
    incarnation. ``start`` and ``pane_ms``: start offset and pane of the compactor's last commit.
    """

    last_ms: int = 0
    lives: dict[str, SeenIncarnation] = {}
    start: int = -1
    pane_ms: int = -1


def components(source: str, part: str) -> tuple[str, ...]:
    """The components whose metrics include the samples of ``source`` about ``part``."""
    if not source.startswith("node:"):
        return (part,)
    if part == kind_component(SHADOW_KIND):  # a drill's work is not the fleet's
        return (source, part)
    return (source, FLEET) if part == source else (source, part, FLEET)


def source_of(sample: NodeSample | CommitSample | OutcomeSample) -> str:
    """The name of a sample's source."""
    if isinstance(sample, NodeSample):
        return f"node:{sample.node_id}"
    if isinstance(sample, CommitSample):
        return f"compactor:{sample.partition}"
    return "recoveries"


def take_beat(sample: NodeSample, memory: SourceState, pane: Pane) -> bool:
    """Add the increase of the counters since the process's previous heartbeat. False if this one is
    not newer: its counters are already included.
    """
    before = memory.lives.get(sample.incarnation)
    if before is not None and sample.sequence <= before.sequence:
        return False
    if pane.seen.get(sample.incarnation, -1) < sample.sequence:
        cells = pane.entries.setdefault("", {})
        _count_beat(sample, before, cells)
        pane.seen[sample.incarnation] = sample.sequence
        pane.expires_ms = sample.at_ms + max(sample.lease_ms, _SAMPLED_MS)
    # Moved to the end, so that the first one has been silent for longest.
    memory.lives.pop(sample.incarnation, None)
    memory.lives[sample.incarnation] = SeenIncarnation(sample.sequence, sample.at_ms, sample.kinds)
    while len(memory.lives) > _LIVES:
        del memory.lives[next(iter(memory.lives))]
    return True


def _count_beat(sample: NodeSample, before: SeenIncarnation | None, cells: dict[str, Cell]) -> None:
    source = f"node:{sample.node_id}"
    own = cells.setdefault(source, Cell())
    # Levels are those of the last heartbeat: 0 for kinds that it no longer lists.
    for cell in cells.values():
        cell.levels = dict.fromkeys(cell.levels, 0.0)
    for name, value in sample.values.items():
        own.observe(name, value)
    for name, kind in sorted(sample.kinds.items()):
        cell = cells.setdefault(f"kind:{name}", Cell())
        cell.levels = {"states": float(kind.agents), "failing": float(kind.failing)}
        _count_kind(sample, before, name, cell)


def _count_kind(sample: NodeSample, before: SeenIncarnation | None, kind: str, cell: Cell) -> None:
    now = sample.kinds[kind]
    was = before.kinds.get(kind, KindCounts()) if before else KindCounts()
    # Counters start at 0 with the process. If its first heartbeats are missing, or it was silent
    # for long, the increase belongs to earlier panes and is not counted.
    if before is None:
        unheard = sample.sequence > _FROM_ITS_BEGINNING
    else:
        unheard = sample.at_ms - before.at_ms > _GAP_MS
    if unheard:
        was = now
    for name in ("steps", "errors", "timeouts", "changes"):
        cell.count(name, max(0, getattr(now, name) - getattr(was, name)))
    for bucket, count in now.latency.items():
        if (more := count - was.latency.get(bucket, 0)) > 0:
            cell.latency[bucket] = cell.latency.get(bucket, 0) + more


def take_commit(sample: CommitSample, memory: SourceState, pane: Pane, pane_ms: int) -> int | None:
    """Count a commit of the compactor in the pane that starts at ``pane_ms``. If it replaces a
    commit in another pane, returns the start of that pane.

    A partition's new owner starts where the last successful commit ended. So an aborted commit is
    followed by one with the same start, which replaces it.
    """
    if sample.start < memory.start:
        return None
    replaced = memory.pane_ms if sample.start == memory.start else pane_ms
    cell = Cell(counts=dict(sample.counts), values={"commit_ms": [sample.took_ms]})
    pane.entries[str(sample.start)] = {FLEET: cell}
    memory.start, memory.pane_ms = sample.start, pane_ms
    return replaced if replaced != pane_ms else None


def withdraw(pane: Pane, entry: str) -> None:
    """Set an entry's counters to 0, so that the metrics already published are corrected."""
    cells = pane.entries.get(entry, {})
    pane.entries[entry] = {
        part: Cell(counts=dict.fromkeys(cell.counts, 0)) for part, cell in cells.items()
    }


def take_outcome(sample: OutcomeSample, pane: Pane) -> None:
    """Count a recovery, for the fleet and for the failed component."""
    cell = Cell(
        counts={"recoveries": 1, "recoveries_failed": int(not sample.good)},
        values={"recovery_ms": [sample.took_ms]},
    )
    parts = {FLEET}
    if sample.component.startswith(("node:", "kind:")):
        parts.add(sample.component)
    pane.entries[sample.recovery] = dict.fromkeys(sorted(parts), cell)
