"""Sorts an agent's snapshots into chains, and finds the versions that they lead to."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from .live_records import HELD, LiveSnapshot

Range = tuple[int, int]
"""First and last version, inclusive."""


@dataclass(slots=True)
class StoredChain:
    """A full snapshot, and all increments from there to the next full one, merged ones included.

    ``begin`` is None if the full snapshot was deleted, or has not been read yet.
    """

    begin: LiveSnapshot | None
    increments: list[LiveSnapshot] = field(default_factory=list)

    @property
    def records(self) -> list[LiveSnapshot]:
        """All its records."""
        return [*([self.begin] if self.begin else []), *self.increments]

    def steps(self) -> dict[int, tuple[LiveSnapshot, ...]]:
        """For each version at which a record ends, the records that lead there."""
        if self.begin is None:
            return {}
        found: dict[int, tuple[LiveSnapshot, ...]] = {self.begin.to_version: (self.begin,)}
        # In this order the records that lead to the start of an increment precede it. Of two with
        # the same start, the longer one is the merge that replaced the other.
        for inc in sorted(self.increments, key=lambda r: (r.from_version, -r.to_version)):
            before = found.get(inc.from_version)
            if before is not None and inc.to_version not in found:
                found[inc.to_version] = (*before, inc)
        return found

    def path(self, version: int) -> tuple[LiveSnapshot, ...]:
        """The records that lead to ``version``; the last one may include later versions. Empty if
        there is no such path.
        """
        steps = self.steps()
        if version in steps:
            return steps[version]
        for inc in self.increments:
            if inc.exact and inc.from_version < version <= inc.to_version:
                before = steps.get(inc.from_version)
                if before is not None:
                    return (*before, inc)
        return ()

    def versions(self) -> list[Range]:
        """The versions that can be recovered from these records alone."""
        steps = self.steps()
        found = [(version, version) for version in steps]
        found += [
            (inc.from_version, inc.to_version)
            for inc in self.increments
            if inc.exact and inc.from_version in steps
        ]
        return union(found)


def chains_of(records: Iterable[LiveSnapshot]) -> list[StoredChain]:
    """The chains of one agent, oldest first, those without a full snapshot included.

    An increment belongs to the last chain that begins at or before its first version. The last
    increment of a chain leads to the version at which the next one begins, but starts before it.
    """
    mine = [r for r in records if r.begins or r.increments]
    begins = sorted((r for r in mine if r.begins), key=lambda r: r.from_version)
    starts = [r.from_version for r in begins]
    chains = [StoredChain(begin) for begin in begins]
    lost = StoredChain(None)
    for inc in (r for r in mine if r.increments):
        place = bisect_right(starts, inc.from_version) - 1
        (chains[place] if place >= 0 else lost).increments.append(inc)
    return [lost, *chains] if lost.increments else chains


def redundant(chain: StoredChain) -> dict[str, LiveSnapshot]:
    """Increments by key that a merge has replaced, each with that merge."""
    found = {}
    widest: Sequence[LiveSnapshot] = sorted(
        chain.increments, key=lambda r: (r.from_version, -r.to_version)
    )
    cover: LiveSnapshot | None = None
    for inc in widest:
        if cover is not None and inc.to_version <= cover.to_version:
            found[inc.key] = cover
        else:
            cover = inc
    return found


def held(records: Iterable[LiveSnapshot]) -> dict[int, LiveSnapshot]:
    """The snapshots that belong to checkpoints, by version."""
    return {r.to_version: r for r in records if r.kind == HELD}


def union(ranges: Iterable[Range]) -> list[Range]:
    """The same versions as ascending ranges that neither overlap nor touch."""
    found: list[Range] = []
    for low, high in sorted(r for r in ranges if r[0] <= r[1]):
        if found and low <= found[-1][1] + 1:
            found[-1] = (found[-1][0], max(found[-1][1], high))
        else:
            found.append((low, high))
    return found


def minus(left: Sequence[Range], right: Sequence[Range]) -> list[Range]:
    """The versions in ``left`` that are not in ``right``; both as returned by :func:`union`."""
    found: list[Range] = []
    for low, high in left:
        for start, end in right:
            if end < low or start > high:
                continue
            if start > low:
                found.append((low, start - 1))
            low = end + 1
        if low <= high:
            found.append((low, high))
    return found


def count(ranges: Iterable[Range]) -> int:
    """The number of versions in ranges that do not overlap."""
    return sum(high - low + 1 for low, high in ranges)
