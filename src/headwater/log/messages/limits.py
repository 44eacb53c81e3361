"""Limits as the log holds them: states without an owner, whose ``data`` has a queue for each key.

================ ==========================================================================
``entries``      by id, the fields of each `QueueEntry`
``starts``       for the rate: the time of recent starts, their number, and their period
``paused_until`` no permit is granted before this time
================ ==========================================================================

Times are in ms since 1970. The ids of these states have the prefix of inboxes, which every release
leaves out of listings and expiry (docs/decisions/messages.md).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping
from enum import IntEnum
from hashlib import sha256
from typing import Any, NamedTuple

from headwater.log.messages.inboxes import INBOX_PREFIX
from headwater.state.ids import prefixed_id
from headwater.state.patch import REMOVE, SET, Op

LIMIT_PREFIX = f"{INBOX_PREFIX}limit:"
ANY_NUMBER = 2**31 - 1
"""The concurrency of a kind that is limited only by label."""
BY_TIME = -1
"""Replaces the version in `QueueEntry.arrival`. One such entry orders its whole queue by time."""

_STATES_FOR_KEYS = 16
"""A limit's keys are sharded across this many states, since every id stays in the index."""
_BUCKETS_PER_PERIOD = 50
"""Starts in the same bucket of a period are stored as one item, with the time of the last."""
# The fields of an item of `starts`.
_AT_MS, _COUNT, _PERIOD_MS = range(3)


class QueueAddress(NamedTuple):
    """The id of a state, and the name of a queue in it."""

    state_id: str
    key: str


def limit_address(name: str, key: str | None = None) -> QueueAddress:
    """Where a limit, or one key of it, has its queue. Keys are stored as digests."""
    if key is None:
        return QueueAddress(prefixed_id(f"{LIMIT_PREFIX}all:", name), "")
    digest = sha256(key.encode()).digest()
    shard = digest[-1] % _STATES_FOR_KEYS
    return QueueAddress(prefixed_id(f"{LIMIT_PREFIX}{shard}:", name), digest[:12].hex())


def limit_name(state_id: str) -> tuple[str, bool] | None:
    """The name of the limit that a state belongs to, and whether the state is a shard of its keys.
    None for the state of a kind.
    """
    scope, _, name = state_id.removeprefix(LIMIT_PREFIX).partition(":")
    if scope == "kind":
        return None
    is_shard = scope != "all"
    return name, is_shard


def kind_address(kind: str) -> QueueAddress:
    """Where the running agents of a kind have their queue."""
    return QueueAddress(prefixed_id(f"{LIMIT_PREFIX}kind:", kind), "")


class Allowance(NamedTuple):
    """The most permits at once, and the most ``starts`` in any ``period_ms``. 0 means no limit."""

    concurrency: int = 0
    starts: int = 0
    period_ms: int = 0


class Share(NamedTuple):
    """A further limit on an entry: at most ``most`` entries with this ``key`` may hold permits."""

    key: str
    most: int


Shares = tuple[Share, ...]


def label_shares(limits: Mapping[str, int], labels: Mapping[str, str]) -> Shares:
    """The shares of an agent with these labels, given ``max_running_per_label``."""
    return tuple(
        _share(f"{name}\0{labels[name]}", most) for name, most in limits.items() if name in labels
    )


def agent_share(agent_id: str) -> Share:
    """The share that gives a place to only one of several nodes that ask for the same agent."""
    return _share(agent_id, 1)


def _share(text: str, most: int) -> Share:
    return Share(sha256(text.encode(errors="surrogatepass")).digest()[:12].hex(), most)


class PermitHolder(NamedTuple):
    """A process, in one generation of its lease."""

    incarnation: bytes
    generation: int
    node_id: str
    lease_ms: int


class PermitStage(IntEnum):
    """How far an entry has come."""

    WAITING = 0
    GRANTED = 1
    """The permit counts against the rate until its holder has written the time of its start."""
    STARTED = 2


class QueueEntry(NamedTuple):
    """A request for a permit."""

    arrival: tuple[int, int]
    """Orders the requests. It is the version of the state that the requesting process had read, and
    that process's clock in microseconds. For a place of a kind, it is `BY_TIME` and the time at
    which the agent became due.
    """
    stage: PermitStage
    allowance: Allowance
    holder: PermitHolder
    shares: Shares = ()

    @classmethod
    def load(cls, stored: list[Any]) -> QueueEntry:
        """Read an entry from its stored form."""
        arrival, stage, allowance, holder = stored[:4]
        shares = stored[4] if len(stored) > 4 else ()
        return cls(
            arrival=tuple(arrival),
            stage=PermitStage(stage),
            allowance=Allowance(*allowance),
            holder=PermitHolder(*holder),
            shares=tuple(Share(*share) for share in shares),
        )

    def store(self) -> list[Any]:
        """The entry's stored form. Empty ``shares`` are left out."""
        stored = [list(self.arrival), int(self.stage), list(self.allowance), list(self.holder)]
        if self.shares:
            stored.append([list(share) for share in self.shares])
        return stored


class PermitQueue:
    """A mutable copy of one stored queue at the time ``now_ms``. :meth:`ops` writes it back."""

    def __init__(self, stored: Mapping[str, Any] | None, now_ms: int) -> None:
        self._stored = stored
        self.now_ms = now_ms
        stored = stored or {"entries": {}, "starts": [], "paused_until": 0}
        self._stored_entries = {
            name: QueueEntry.load(fields) for name, fields in stored["entries"].items()
        }
        self.entries = dict(self._stored_entries)
        self._starts = [
            start for start in stored["starts"] if start[_AT_MS] + start[_PERIOD_MS] > now_ms
        ]
        """The starts whose period has not ended, oldest first."""
        self.paused_until: int = stored["paused_until"]

    @property
    def is_empty(self) -> bool:
        """Whether the queue is equivalent to one that was never used."""
        return not (self.entries or self._starts or self.paused_until > self.now_ms)

    @property
    def is_changed(self) -> bool:
        """Whether it has to be written: its entries have changed, or its pause is longer.

        Starts whose period has ended are no reason to write. A stored queue that has become empty
        is one, so that :meth:`ops` removes it.
        """
        if self._stored is None:
            return not self.is_empty
        is_paused_longer = self.paused_until > self._stored["paused_until"]
        return self.is_empty or is_paused_longer or self.entries != self._stored_entries

    def count_start(self, allowance: Allowance, at_ms: int) -> None:
        """Count a start against the rate."""
        period_ms = allowance.period_ms
        if not period_ms:
            return
        bucket_ms = max(1, period_ms // _BUCKETS_PER_PERIOD)
        count = 1
        for start in self._starts:
            if start[_PERIOD_MS] == period_ms and start[_AT_MS] // bucket_ms == at_ms // bucket_ms:
                self._starts.remove(start)
                at_ms = max(at_ms, start[_AT_MS])
                count += start[_COUNT]
                break
        self._starts = sorted([*self._starts, [at_ms, count, period_ms]])

    def evict(self, name: str) -> None:
        """Remove an entry whose process may have used it until now. A granted permit counts as a
        start.
        """
        entry = self.entries.pop(name)
        if entry.stage is PermitStage.GRANTED:
            self.count_start(entry.allowance, self.now_ms)

    def grant(self) -> float:
        """Grant permits in the order of arrival, each by the allowance of its own entry.

        Returns the time at which the next permit is due, or infinity if no permit becomes due just
        by waiting. An entry with a full share is skipped, and holds nothing meanwhile.
        """
        holders = [
            entry for entry in self.entries.values() if entry.stage is not PermitStage.WAITING
        ]
        held = len(holders)
        starting = sum(1 for entry in holders if entry.stage is PermitStage.GRANTED)
        used_shares = Counter(share.key for entry in holders for share in entry.shares)
        for name in self._in_order_of_arrival():
            entry = self.entries[name]
            if entry.stage is not PermitStage.WAITING:
                continue
            if any(used_shares[key] >= most for key, most in entry.shares):
                continue
            if 0 < entry.allowance.concurrency <= held:
                return math.inf
            due_ms = max(self.paused_until, self._rate_allows_at(entry.allowance, starting))
            if due_ms > self.now_ms:
                return due_ms
            if entry.allowance.starts:
                self.entries[name] = entry._replace(stage=PermitStage.GRANTED)
                starting += 1
            else:  # without a rate, the time of the start does not matter
                self.entries[name] = entry._replace(stage=PermitStage.STARTED)
            used_shares.update(share.key for share in entry.shares)
            held += 1
        return math.inf

    def _in_order_of_arrival(self) -> list[str]:
        """The names of the entries; see `QueueEntry.arrival`."""
        arrivals = {name: entry.arrival for name, entry in self.entries.items()}
        if any(version == BY_TIME for version, _ in arrivals.values()):
            return sorted(arrivals, key=lambda name: arrivals[name][1])
        return sorted(arrivals, key=lambda name: arrivals[name])

    def _rate_allows_at(self, allowance: Allowance, starting: int) -> float:
        """The earliest time at which the rate allows another start; 0 if nothing delays it.

        ``starting`` is the number of granted permits whose start has not been written.
        """
        if not allowance.starts:
            return 0
        starts_left = allowance.starts - starting
        if starts_left <= 0:
            return math.inf
        ends = (
            (at_ms + min(period_ms, allowance.period_ms), count)
            for at_ms, count, period_ms in self._starts
        )
        # Count back from the newest starts. The one that uses up the rate has to leave the period.
        for end_ms, count in sorted(ends, reverse=True):
            starts_left -= count
            if starts_left <= 0:
                return int(end_ms)
        return 0

    def store(self) -> dict[str, Any]:
        """The queue's stored form."""
        entries = {name: entry.store() for name, entry in self.entries.items()}
        return {"entries": entries, "starts": self._starts, "paused_until": self.paused_until}

    def ops(self, key: str) -> Iterator[Op]:
        """The operations that turn the stored queue into this one."""
        path = ("data", key)
        stored = self._stored
        if self.is_empty:
            yield REMOVE, path
            return
        if stored is None:
            yield SET, path, self.store()
            return
        for name in self._stored_entries:
            if name not in self.entries:
                yield REMOVE, (*path, "entries", name)
        for name, entry in self.entries.items():
            if entry != self._stored_entries.get(name):
                yield SET, (*path, "entries", name), entry.store()
        for field, value in (("starts", self._starts), ("paused_until", self.paused_until)):
            if value != stored[field]:
                yield SET, (*path, field), value
