"""The records of an index partition that its compactor has in memory.

All other records are found through the *pages*, a directory in the partition that is current up to
its last *root* record. An agent is therefore evicted only once a root covers its changes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable
from itertools import chain, islice
from typing import Protocol

from headwater.log.checkpoints import POLICY_KEY
from headwater.log.lifecycle.entry import LIFE_KEY, SLEEPER_KEY
from headwater.log.messages.inboxes import is_inbox

from ..caches import AGENT_BYTES

_OBJECTS_BYTES = 1900
"""The memory of a loaded agent, besides the bytes of its keys and values."""


class OlderIndex(Protocol):
    """The content of a partition's pages and lists. Raises Headwater's errors. Thread-safe."""

    is_current: bool
    """Whether the pages have every record of the last commit."""

    def check(self) -> None:
        """Raise if any thread has found a page or a record missing. A takeover repairs that."""

    def invalidate(self) -> None:
        """Have :meth:`check` raise."""

    def values(self, keys: Collection[bytes]) -> dict[bytes, bytes]:
        """The values in the pages, by key. Keys without a value are left out."""

    def rows(self, prefix: bytes, start: bytes = b"", limit: int | None = None) -> list[bytes]:
        """The first rows of the lists with a prefix, from ``start`` on, as of the last commit."""

    def counts(self) -> dict[bytes, int]:
        """The numbers of agents by the value of their stage, as of the last commit."""


def _keys_of(agent: bytes) -> tuple[bytes, ...]:
    """The keys of all index records of an agent."""
    if is_inbox(agent):
        return agent, SLEEPER_KEY + agent
    return agent, LIFE_KEY + agent, POLICY_KEY + agent


class RecentIndex:
    """A cache of a partition's index records, which also collects their changes.

    It begins with ``values``: the records that ``older`` lacks, or all records if ``older`` is
    None. An empty value is a tombstone. An agent's records are loaded and evicted together. Only
    :meth:`peek` is thread-safe.
    """

    def __init__(self, values: dict[bytes, bytes], older: OlderIndex | None = None) -> None:
        self.older = older
        self._values = values
        self._agents: dict[bytes, None] = {}
        """The loaded agents, the least recently used first."""
        self._unclaimed = set(values) if older else set()
        """The keys among the initial ``values`` whose agents are not loaded."""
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
        """The value of one of an agent's records; empty if it has none. The agent's entry, which
        has no ``prefix``, is also empty after :meth:`take_entry`.
        """
        if agent not in self._agents:
            self.load([agent])
        return self._values.get(prefix + agent, b"")

    def take_entry(self, agent: bytes) -> None:
        """Free an agent's encoded entry. The caller holds the decoded one until the agent is
        evicted.
        """
        self._values[agent] = b""

    def put(self, prefix: bytes, agent: bytes, value: bytes) -> None:
        """Change a record, with the next commit."""
        before = self.get(prefix, agent)
        if value != before:
            self.before.setdefault(prefix + agent, before)
            self._values[prefix + agent] = value

    def peek(self, prefix: bytes, agents: Collection[bytes]) -> list[bytes]:
        """Like :meth:`get` for several agents, but thread-safe, and without caching anything."""
        cached = {prefix + agent: self._values.get(prefix + agent) for agent in agents}
        missing = [key for key, value in cached.items() if value is None]
        paged = self.older.values(missing) if self.older and missing else {}
        return [value or paged.get(key, b"") for key, value in cached.items()]

    def harvest(self, changed: Iterable[bytes]) -> dict[bytes, bytes]:
        """The records to commit, besides the entries of the ``changed`` agents."""
        before, self.before = self.before, {}
        if self.older is not None:
            for agent in changed:
                self._agents[agent] = self._agents.pop(agent, None)  # now the most recently used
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
        """After a commit, evict finished agents, and all but ``kept`` of the others. Returns their
        keys.

        An agent stays if it has ``changed`` again, or if the pages lack one of its records.
        ``finished_with`` returns the agents to count as finished, given a recently used one.
        """
        if self.older is None:
            return set()
        if self.older.is_current:
            for key in self._unclaimed:
                del self._values[key]
            self._unclaimed = set()
            self._unpaged = set()
        used, self._used = self._used, set()
        self._finished -= used  # they may be active again
        newly_finished = chain.from_iterable(map(finished_with, used))
        self._finished |= self._agents.keys() & newly_finished
        surplus = len(self._agents) - len(self._finished) - self._fitting(kept)
        unfinished = (agent for agent in self._agents if agent not in self._finished)
        oldest = islice(unfinished, max(surplus, 0))
        evicted = {
            agent
            for agent in chain(self._finished, oldest)
            if agent not in changed and self._is_paged(agent)
        }
        for agent in evicted:
            del self._agents[agent]
            for key in _keys_of(agent):
                del self._values[key]
        self._finished -= evicted
        return evicted

    def _fitting(self, kept: int) -> int:
        """How many of the loaded agents take as much memory as ``kept`` usual ones; at most
        ``kept``.
        """
        # Keys count twice, because an agent's id is also in its head.
        text_bytes = 2 * sum(map(len, self._values)) + sum(map(len, self._values.values()))
        agent_bytes = _OBJECTS_BYTES + text_bytes // max(len(self._agents), 1)
        return min(kept, kept * AGENT_BYTES // agent_bytes)

    def _is_paged(self, agent: bytes) -> bool:
        """Whether the pages have the current values of all of an agent's records."""
        keys = _keys_of(agent)
        return self._unpaged.isdisjoint(keys) and self.before.keys().isdisjoint(keys)
