"""The records of an index partition that its compactor has in memory."""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable
from itertools import chain, filterfalse, islice
from typing import Protocol

from headwater.log.checkpoints import POLICY_KEY
from headwater.log.lifecycle.entry import LIFE_KEY, SLEEPER_KEY
from headwater.log.messages.inboxes import is_inbox

from ..caches import AGENT_BYTES

_OBJECTS_BYTES = 1900
"""The memory of a loaded agent, besides the bytes of its keys and values."""


class OlderIndex(Protocol):
    """What a partition's pages and lists have. Raises Headwater's errors. Thread-safe."""

    is_current: bool
    """Whether the pages have every record of the last commit."""

    def check(self) -> None:
        """Raise if any thread has missed a page or a record: a takeover builds them anew."""

    def invalidate(self) -> None:
        """Have :meth:`check` raise."""

    def values(self, keys: Collection[bytes]) -> dict[bytes, bytes]:
        """The values of those keys that have one in the pages."""

    def rows(self, prefix: bytes, start: bytes = b"", limit: int | None = None) -> list[bytes]:
        """The first rows of the lists with a prefix, from ``start`` on, as of the last commit."""

    def counts(self) -> dict[bytes, int]:
        """The numbers of agents by the value of their stage, as of the last commit."""


def _keys_of(agent: bytes) -> tuple[bytes, ...]:
    if is_inbox(agent):
        return agent, SLEEPER_KEY + agent
    return agent, LIFE_KEY + agent, POLICY_KEY + agent


class RecentIndex:
    """``values`` are the records that ``older`` lacks, by key, and empty for a tombstone; all
    records without that. An agent's records are loaded and forgotten together. For one thread, but
    for :meth:`peek`.
    """

    def __init__(self, values: dict[bytes, bytes], older: OlderIndex | None = None) -> None:
        self.older = older
        self._values = values
        self._agents: dict[bytes, None] = {}
        """Those that are loaded, the least recently used first."""
        self._unclaimed = set(values) if older else set()
        self._unpaged = set(self._unclaimed)
        """The keys that were written after the root. The pages have outdated values for them."""
        self._used: set[bytes] = set()
        """The agents that were loaded or harvested since the last :meth:`forget`."""
        self._finished: set[bytes] = set()
        """Loaded agents to forget as soon as the pages have them."""
        self.before: dict[bytes, bytes] = {}
        """The former values of the keys that were put since the last harvest."""

    def load(self, agents: Iterable[bytes]) -> None:
        """Read the records of agents together."""
        if self.older is None:
            return
        new = [agent for agent in agents if agent not in self._agents]
        keys = [key for agent in new for key in _keys_of(agent)]
        if missing := [key for key in keys if key not in self._values]:
            self._values.update(dict.fromkeys(missing, b"") | self.older.values(missing))
        self._unclaimed.difference_update(keys)
        self._agents.update(dict.fromkeys(new))
        self._used.update(new)

    def get(self, prefix: bytes, agent: bytes) -> bytes:
        """The value of one of an agent's records; empty if it has none."""
        if agent not in self._agents:
            self.load([agent])
        return self._values.get(prefix + agent, b"")

    def take_entry(self, agent: bytes) -> None:
        """The caller holds the agent's entry from now on, until the agent is forgotten."""
        self._values[agent] = b""

    def put(self, prefix: bytes, agent: bytes, value: bytes) -> None:
        """Change a record, with the next commit."""
        if value != (before := self.get(prefix, agent)):
            self.before.setdefault(prefix + agent, before)
            self._values[prefix + agent] = value

    def peek(self, prefix: bytes, agents: Collection[bytes]) -> list[bytes]:
        """As :meth:`get` for several, from any thread. Keeps nothing."""
        held = {prefix + agent: self._values.get(prefix + agent) for agent in agents}
        missing = [key for key, value in held.items() if value is None]
        found = self.older.values(missing) if self.older and missing else {}
        return [value or found.get(key, b"") for key, value in held.items()]

    def harvest(self, changed: Iterable[bytes]) -> dict[bytes, bytes]:
        """The records to commit, besides the entries of the ``changed`` agents."""
        before, self.before = self.before, {}
        for agent in changed if self.older else ():
            self._agents[agent] = self._agents.pop(agent, None)
            self._used.add(agent)
            self._unpaged.add(agent)
        self._unpaged.update(before)
        return {key: self._values[key] for key, old in before.items() if self._values[key] != old}

    def forget(
        self,
        kept: int,
        changed: Container[bytes],
        finished_with: Callable[[bytes], Iterable[bytes]],
    ) -> set[bytes]:
        """After a commit: drop finished agents, and all but ``kept`` others, if the pages have them
        and they have not ``changed`` again; returns which. ``finished_with`` names the agents that
        have finished with a given one.
        """
        if self.older is None:
            return set()
        if self.older.is_current:
            for key in self._unclaimed:
                del self._values[key]
            self._unclaimed, self._unpaged = set(), set()
        used, self._used = self._used, set()
        self._finished -= used
        self._finished |= self._agents.keys() & chain.from_iterable(map(finished_with, used))
        surplus = len(self._agents) - len(self._finished) - self._fitting(kept)
        oldest = islice(filterfalse(self._finished.__contains__, self._agents), max(surplus, 0))
        gone = {
            agent
            for agent in chain(self._finished, oldest)
            if agent not in changed and self._is_paged(agent)
        }
        for agent in gone:
            del self._agents[agent]
            for key in _keys_of(agent):
                del self._values[key]
        self._finished -= gone
        return gone

    def _fitting(self, kept: int) -> int:
        """How many of the loaded agents take as much memory as ``kept`` usual ones."""
        # An agent's id is also in its head.
        text_bytes = 2 * sum(map(len, self._values)) + sum(map(len, self._values.values()))
        each_bytes = _OBJECTS_BYTES + text_bytes // max(len(self._agents), 1)
        return min(kept, kept * AGENT_BYTES // each_bytes)

    def _is_paged(self, agent: bytes) -> bool:
        keys = _keys_of(agent)
        return self._unpaged.isdisjoint(keys) and self.before.keys().isdisjoint(keys)
