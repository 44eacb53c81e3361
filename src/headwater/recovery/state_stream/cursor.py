"""A reader's progress in one partition of the index. No I/O."""

from __future__ import annotations

from itertools import chain, islice
from typing import NamedTuple

from headwater.log.lifecycle.entry import LIFE_KEY, life_in
from headwater.recovery.bulk import is_agent_key
from headwater.recovery.state_stream.items import StateItem, lifecycle_of
from headwater.state.ids import is_built_in

_REMEMBERED = 500
"""Of so many agents, a cursor knows the last item. Others may be delivered again without news."""


class _Fingerprint(NamedTuple):
    """Equal for two items of an agent if the second has no news, as after a claim."""

    version: int
    deleted: bool
    is_proved: bool
    life: tuple[str | None, str | None, dict[str, str]]

    @classmethod
    def of(cls, item: StateItem) -> _Fingerprint:
        life = item.kind, item.lifecycle, dict(item.labels)
        return cls(item.version, item.deleted, item.error is None, life)


class IndexCursor:
    """The agents that the records below ``end`` name, and that are not done yet.

    An agent is *waiting*, *taken* while its item is read and handled, or *deferred* for another
    attempt. Each table has the offset of the first record that made the agent due. An agent can be
    taken and waiting at once, since a record that arrives meanwhile may be newer than its item.
    """

    def __init__(self, offset: int = 0) -> None:
        self.end = offset
        self.waiting: dict[bytes, int] = {}
        self._taken: dict[bytes, int] = {}
        self._deferred: dict[bytes, int] = {}
        self._delivered: dict[str, _Fingerprint] = {}
        """The fingerprints of the last items, oldest first."""

    @property
    def done_below(self) -> int:
        """The offset at which another reader can continue without missing a change."""
        offsets = chain(self.waiting.values(), self._taken.values(), self._deferred.values())
        return min(offsets, default=self.end)

    def note(self, offset: int, key: bytes, value: bytes | None = None) -> None:
        """Take in the next record."""
        self.end = offset + 1
        agent = key.removeprefix(LIFE_KEY)
        if not is_agent_key(agent):
            return
        agent_id = agent.decode(errors="replace")
        if not is_built_in(agent_id):
            self.waiting.setdefault(agent, offset)
        if key != agent and (last := self._delivered.get(agent_id)) and not last.deleted:
            # A lifecycle can change and change back at one version, and a reader that has not yet
            # noticed the loss of this partition may deliver the value in between.
            life = life_in(value or b"")
            if last.life != (life.kind or None, lifecycle_of(life), life.labels):
                del self._delivered[agent_id]

    def take(self, most: int) -> list[bytes]:
        """The agents that have waited longest. Their entries must be read after this call."""
        keys = list(islice(self.waiting, most))
        for key in keys:
            self._taken.setdefault(key, self.waiting.pop(key))
        return keys

    def is_recent(self, agent_id: str) -> bool:
        """Whether the agent is among the last ones that were delivered."""
        return agent_id in self._delivered

    def is_news(self, item: StateItem) -> bool:
        """Whether an item may differ from the agent's last one."""
        return self._delivered.get(item.agent_id) != _Fingerprint.of(item)

    def skip(self, key: bytes) -> None:
        """A taken agent is done without an item."""
        self._taken.pop(key, None)

    def finish(self, item: StateItem) -> None:
        """A taken agent is done, since its item was handled."""
        self.skip(item.agent_id.encode())
        self._delivered.pop(item.agent_id, None)
        self._delivered[item.agent_id] = _Fingerprint.of(item)
        if len(self._delivered) > _REMEMBERED:
            del self._delivered[next(iter(self._delivered))]

    def defer(self, key: bytes) -> None:
        """Keep a taken agent due after its item, until :meth:`retry`."""
        self._deferred.setdefault(key, self._taken[key])

    def retry(self, *, deferred: bool = False) -> None:
        """Let the taken agents wait again, ahead of the others, and also the ``deferred`` ones."""
        tables = (self._deferred, self._taken) if deferred else (self._taken,)
        again: dict[bytes, int] = {}
        for table in (*tables, self.waiting):
            for key, offset in table.items():
                again[key] = min(offset, again.get(key, offset))
            table.clear()
        self.waiting = again
