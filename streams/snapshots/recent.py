"""The records of an index partition that its compactor has in memory."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from itertools import islice
from typing import Protocol

from headwater.log.checkpoints import POLICY_KEY
from headwater.log.inboxes import is_inbox
from headwater.log.lives import LIFE_KEY, SLEEPER_KEY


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

    def harvest(self, used: Iterable[bytes]) -> dict[bytes, bytes]:
        """The records to commit. ``used`` are the agents to keep longest."""
        for agent in used if self.older else ():
            self._agents[agent] = self._agents.pop(agent, None)
        before, self.before = self.before, {}
        return {key: self._values[key] for key, old in before.items() if self._values[key] != old}

    def forget(self, kept: int, is_changed: Callable[[bytes], bool]) -> list[bytes]:
        """After a commit: drop all but ``kept`` agents, if the pages have them; returns which."""
        if self.older is None or not self.older.is_current:
            return []
        gone = [
            agent
            for agent in islice(self._agents, max(len(self._agents) - kept, 0))
            if not (is_changed(agent) or any(key in self.before for key in _keys_of(agent)))
        ]
        for key in (*self._unclaimed, *(key for agent in gone for key in _keys_of(agent))):
            del self._values[key]
        for agent in gone:
            del self._agents[agent]
        self._unclaimed = set()
        return gone
