"""The connection of a process in memory: the part of ``Client`` that adapters use."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any, NoReturn

from headwater.agent.claim import Claimant
from headwater.agent.unclaimed import UnclaimedSession
from headwater.client import Client
from headwater.errors import ConfigError, SessionClosed
from headwater.life.lifecycle import Lifecycle
from headwater.life.schedules import Schedules
from headwater.log.records import IdLike, check_agent_id
from headwater.recovery import Recovered
from headwater.state.inbox import StoredMessage
from headwater.state.life import LabelsLike, as_labels
from headwater.testing.memory import Crash, MemoryProcess
from headwater.testing.transactions import MemoryTransaction


class MemoryClient(Client):
    """Writes through ``process``, and has ``harness`` start, send and list."""

    def __init__(self, process: MemoryProcess, harness: Any) -> None:
        self.config, self.partitions = process.cluster.config, 1
        self._process, self._cluster = process, process.cluster
        self._migrations = self._blocked = None
        publisher: Any = _ReportingPublisher(process)
        self._context = replace(process.context, publisher=publisher)
        finder = SimpleNamespace(sorted=lambda _: sorted(harness.agents(kind="headwater.schedule")))
        statuses: Any = SimpleNamespace(status=harness.status, finder=finder)
        self._life = Lifecycle(lambda: self._context, statuses)
        self._life.lives = process.lives
        self._schedules = _MemorySchedules(self._life, self._check)
        self._schedules._client = self
        for name in ("start", "send", "wake", "inbox", "redeliver", "agents", "labels", "status"):
            setattr(self, name, getattr(harness, name))
        self.cancel = harness.cancel  # type: ignore[method-assign]

    def __getattr__(self, name: str) -> NoReturn:
        raise _NotInMemory("a Harness lacks this call: test it with the fixture headwater_kafka")

    def _open(self, who: Claimant, claim: object, timeout: object) -> UnclaimedSession:
        self._check()
        if claim is not None:
            raise ConfigError("on a Harness, open agents with claim=None, or use harness.call()")
        return UnclaimedSession(self._context, who, self._cluster.look(who.agent_id))

    def recover(self, agent_id: IdLike, **_: object) -> Recovered:
        """As ``Client.recover``."""
        return self._cluster.look(self._cluster.existing(check_agent_id(agent_id)).head.agent_id)

    def transaction(self) -> MemoryTransaction:
        """As ``Client.transaction``."""
        self._check()
        return MemoryTransaction(self._context, self._process)

    def set_labels(self, agent_id: IdLike, labels: LabelsLike) -> None:
        """As ``Client.set_labels``."""
        self._check()
        self._cluster.labels[check_agent_id(agent_id)] = as_labels(labels)

    def delete(self, agent_id: IdLike, *, erase: bool = False, **_: object) -> None:
        """As ``Client.delete``."""
        agent_id = self.recover(agent_id).agent_id
        try:
            self._process.open(agent_id).delete(erase=erase)
        except Crash as crash:
            raise _died() from crash

    def close(self) -> None:
        """Refuse further sessions."""
        self._blocked = SessionClosed("this connection of a Harness has ended")


class _MemorySchedules(Schedules):
    _client: MemoryClient

    def _now_ms(self) -> int:
        return self._client._cluster.now_ms

    def _messages(self, agent_id: str) -> list[StoredMessage]:
        return self._client._cluster.messages(agent_id)

    def _delete(self, agent_id: str) -> None:
        self._client.delete(agent_id)


class _NotInMemory(ConfigError, AttributeError):
    pass


class _ReportingPublisher:
    """Reports a crash as an ordinary error: an adapter's worker thread passes only those on to the
    callers that wait for it.
    """

    def __init__(self, process: MemoryProcess) -> None:
        self._process = process

    def __getattr__(self, name: str) -> Any:
        return getattr(self._process, name)

    def send(self, *record: Any, **options: Any) -> None:
        try:
            self._process.send(*record, **options)
        except Crash as crash:
            raise _died() from crash


def _died() -> SessionClosed:
    return SessionClosed("the process of this connection has died")
