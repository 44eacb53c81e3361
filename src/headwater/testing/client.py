"""The connection of a process in memory: a ``Client`` whose waits take the steps that are due."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from functools import cached_property, partial, wraps
from typing import Any, NoReturn

from msgspec import structs

from headwater.client import Client
from headwater.client.state_stream import Items, StatesRequest
from headwater.client.watches import Watch
from headwater.concurrency.staged import CallBatcher, alone
from headwater.concurrency.threads import stepped
from headwater.config.convert import DurationLike
from headwater.errors import ConfigError, SessionClosed
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import Heartbeat, ProcessRole, Route
from headwater.lifecycle.messages.calls import AgentCall
from headwater.lifecycle.queries.results import ResultWatch
from headwater.lifecycle.queries.status import StatusReader
from headwater.log.fold import Head
from headwater.log.lifecycle.entry import LifeEntry
from headwater.log.lifecycle.rules import Situation
from headwater.log.records import IdLike, check_agent_id
from headwater.producer.messages.inboxes import delete_inherited_inbox
from headwater.producer.ownership.claim import Claimant, ClaimPolicy
from headwater.producer.sessions.session import Session
from headwater.producer.sessions.unclaimed import UnclaimedSession
from headwater.recovery.followers.replicas import StateReplicas
from headwater.state.runtime.lifecycle import kind_name
from headwater.testing.memory import (
    Crash,
    EnclosingFleet,
    MemoryClaimer,
    MemoryClaims,
    MemoryDirectory,
    MemoryInboxes,
    MemoryOutcomes,
    MemoryProcess,
)
from headwater.testing.state_stream import memory_items
from headwater.testing.transactions import MemoryTransaction


def _taking_steps(call: Callable[..., Any]) -> Any:
    """A call of ``Client`` that is followed by the steps that are due, unless ``run`` is false."""

    @wraps(call)
    def calling(self: MemoryClient, *args: Any, run: bool = True, **options: Any) -> Any:
        result = call(self, *args, **options)
        if run:
            self._fleet.advance(0)
        return result

    return calling


def _checking_kind(call: Callable[..., Any], keyword: str) -> Any:
    """A call that refuses to start an agent which would wait for its node for ever."""

    @wraps(call)
    def calling(self: MemoryClient, agent_id: IdLike, *args: Any, **options: Any) -> Any:
        name = check_agent_id(agent_id)
        if options.get(keyword) and not self._fleet.cluster.lives.get(name.encode()).kind:
            self._fleet.check_kind(name, kind_name(options[keyword]))
        return call(self, agent_id, *args, **options)

    return calling


def _refused(name: str) -> Any:
    def refuse(*_: object, **__: object) -> NoReturn:
        raise ConfigError(f"a Harness lacks {name}(): test it with the fixture headwater_kafka")

    return refuse


class MemoryClient(Client):
    """Writes through ``process``."""

    def __init__(self, process: MemoryProcess, role: ProcessRole = ProcessRole.CLIENT) -> None:
        fleet, cluster = process.fleet, process.cluster
        stand_in: Any = process
        permits: Any = cluster.permits
        self.config, self.partitions, self._migrations = cluster.config, 1, None
        self._process, self._fleet = process, fleet
        self._lease = self._publisher = stand_in
        self._recovery, self._permits = fleet.recovery, permits
        self._claims = MemoryClaims(self.config, 1, stand_in)
        self._inboxes = MemoryInboxes(lambda: self._context)
        self._directory = MemoryDirectory(process)
        self._assemble(
            _MemoryStatuses(fleet, self._directory),
            claimer=MemoryClaimer(fleet.recovery, stand_in, self._claims),
            replica=StateReplicas(fleet.recovery, limit_bytes=0),
            now_ms=lambda: cluster.now_ms,
            monotonic=process.now_s,
            outcomes=MemoryOutcomes(fleet),
            batcher=CallBatcher(has_threads=False),
            has_broker=False,
        )
        publisher: Any = _ReportingPublisher(process)
        self._unclaimed = replace(self._context, publisher=publisher)
        who: dict[str, Any] = {"node_id": process.node_id, "incarnation": process.incarnation}
        beat = Heartbeat(**who, sequence=0, lease_ms=process.lease_ms, sent_at=0, role=role)
        fleet.live[process.incarnation] = NodeProcess(
            **who, partition=0, first_s=0, read_s=0, beat=beat
        )

    start = _taking_steps(_checking_kind(Client.start, "kind"))
    send = _taking_steps(_checking_kind(Client.send, "start"))
    wake = _taking_steps(Client.wake)
    stop_turn = _taking_steps(Client.stop_turn)
    cancel = _taking_steps(Client.cancel)
    redeliver = _taking_steps(Client.redeliver)

    derive, reconstruct = _refused("derive"), _refused("reconstruct")
    predict, predict_fleet = _refused("predict"), _refused("predict_fleet")
    routes, snapshots = _refused("routes"), _refused("snapshots")

    def stop(self, agent_id: IdLike, **options: Any) -> None:
        """As ``Client.stop``. A loop that stops itself first runs to its next stop point."""

        def stop(client: Client) -> None:
            Client.stop(client, agent_id, **options)

        if not self._fleet.ask_loop_to_end(check_agent_id(agent_id), stop):
            stop(self)
            self._fleet.end_waits()

    def _cancel(self, names: list[str], *arguments: Any) -> list[str]:
        """A loop that cancels itself first runs to its next stop point."""

        def cancel(some: list[str], client: Client) -> list[str]:
            return Client._cancel(client, some, *arguments)

        own = [name for name in names if self._fleet.ask_loop_to_end(name, partial(cancel, [name]))]
        cancelled = {*own, *cancel([name for name in names if name not in own], self)}
        return [name for name in dict.fromkeys(names) if name in cancelled]

    def agents(self, **filters: Any) -> AgentIds:
        """As ``Client.agents``. Where that promises no order, the oldest agent comes first."""
        found, paging = AgentIds(super().agents(**filters)), ("after", "limit", "waiting_for")
        if not filters.get("labels") and all(filters.get(name) is None for name in paging):
            found.sort(key=self._fleet.cluster.first_offset)
        return found

    def transaction(self) -> MemoryTransaction:
        """As ``Client.transaction``."""
        self._check()
        return MemoryTransaction(self._unclaimed, self._process)

    def _open(
        self, who: Claimant, claim: ClaimPolicy | None, timeout: DurationLike
    ) -> Session | UnclaimedSession:
        if claim is not None or who.kind:
            return super()._open(who, claim, timeout)
        self._check()
        found = self._recovery.recover_or_empty(who.agent_id)
        delete_inherited_inbox(self._context, found, is_owner=False)
        return UnclaimedSession(self._unclaimed, who, found)

    def _call(self, *args: Any, **options: Any) -> Any:
        return _SteppedCall(self._fleet, super()._call(*args, **options))

    def _result(self, agent_id: IdLike, timeout: DurationLike | None) -> Any:
        return _SteppedResult(self._fleet, super()._result(agent_id, timeout))

    def _watch(self, *arguments: Any, **options: Any) -> Any:
        return _SteppedWatch(self._fleet, super()._watch(*arguments, **options), self._check)

    def _state_items(self, request: StatesRequest) -> Items:
        return memory_items(self._fleet, request, self._check_open)

    def close(self) -> None:
        """Refuse further calls."""
        self._blocked = SessionClosed("this connection of a Harness has ended")
        self._fleet.live.pop(self._process.incarnation, None)
        self._reads.close()
        self._streams.close()


class AgentIds(list[str]):
    """A list, as ``Harness.agents`` returns, that also works with ``next``, as a client's does."""

    @cached_property
    def _left(self) -> Iterator[str]:
        return iter(self)

    def __next__(self) -> str:
        return next(self._left)


class _MemoryStatuses(StatusReader):
    def __init__(self, fleet: EnclosingFleet, directory: MemoryDirectory) -> None:
        super().__init__(fleet.recovery, directory)
        self._fleet = fleet

    def _live(self, partition: int, history_s: float = 0.0) -> dict[bytes, NodeProcess]:
        return self._fleet.live

    def _situation(
        self, head: Head, life: LifeEntry, route: Route | None, owner: NodeProcess | None
    ) -> Situation:
        """The next node has started already, so the agents of a dead one are pending."""
        if owner is None and life.has_start:
            head = structs.replace(head, nonce=None)
        return super()._situation(head, life, route, owner)


@dataclass(slots=True)
class _SteppedResult:
    fleet: EnclosingFleet
    watch: ResultWatch

    def wait(self) -> Any:
        with closing(watch := self.watch):
            self.fleet.wait(lambda: watch.poll() is not None, watch.timeout_s, watch.unfinished)
            if (done := watch.poll()) is None:
                raise watch.timed_out()
            return done.value

    async def wait_async(self) -> Any:
        return await _on_own_thread(self.wait)


@dataclass(slots=True)
class _SteppedCall:
    fleet: EnclosingFleet
    call: AgentCall

    @property
    def message_id(self) -> int:
        return self.call.message_id

    def wait(self) -> Any:
        def has_ended() -> bool:
            reader.read_soon()
            return call.outcome is not None

        with (call := self.call).served() as reader:
            if call.may_send():
                call.is_slow = True
                alone(call.sending(reader))
                self.fleet.wait(has_ended, call.timeout_s, call.unanswered)
                self.fleet.advance(0)
                call.end_with_trouble()
            return call.value()

    async def wait_async(self) -> Any:
        return await _on_own_thread(self.wait)


async def _on_own_thread(wait: Callable[[], Any]) -> Any:
    """In a pool, waits could keep one another from ending."""
    (value,) = [each async for each in stepped(lambda: iter([wait()]))]
    return value


@dataclass(slots=True)
class _SteppedWatch:
    fleet: EnclosingFleet
    watch: Watch[Any]
    check: Callable[[], None]

    def __iter__(self) -> Iterator[Any]:
        with closing(self.watch):
            while self._await_item():
                yield self.watch._ready.popleft()

    def __aiter__(self) -> AsyncIterator[Any]:
        return stepped(self.__iter__)

    def _await_item(self) -> bool:
        what = f"the watched agent {self.watch.head.agent_id!r} makes no further change"
        self.fleet.wait(self._has_news, self.watch._timeout_s, lambda: what)
        return bool(self.watch._ready)

    def _has_news(self) -> bool:
        self.check()
        self.watch.read_arrived(block=True)
        return not self.watch._wants_more()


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
            raise SessionClosed("the process of this connection has died") from crash
