"""A process in memory: stand-ins for the parts of a connection that write to Kafka, or wait."""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, Protocol

from headwater.concurrency.clock import wall_ms
from headwater.fleet.failures.reports import AGENT_ID, is_report
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import AgentReport, Command
from headwater.fleet.routes.derivation import DERIVED
from headwater.fleet.routes.directory import AgentDirectory
from headwater.kafka.produce.delivery import DeliveryReport
from headwater.log.fold import Head
from headwater.log.messages.inboxes import is_inbox
from headwater.log.records import READERS
from headwater.producer.effects.ledger_writer import LocalOutcomes, OutcomeId
from headwater.producer.messages.inboxes import FollowedInbox, Inboxes
from headwater.producer.ownership.claim import (
    Claimant,
    Claimer,
    ClaimOutcome,
    Takeover,
    release_command,
)
from headwater.producer.ownership.held_claims import Claims
from headwater.producer.ownership.lease import INCARNATION_BYTES
from headwater.producer.publish.pending import PendingRecord
from headwater.recovery import Recovered
from headwater.testing.cluster import MemoryCluster
from headwater.testing.recovery import MemoryRecovery


class Crash(BaseException):
    """The process has died. Not an Exception, so that an agent's handlers do not run."""


class EnclosingFleet(Protocol):
    """What a process needs of the `MemoryFleet` that it belongs to."""

    cluster: MemoryCluster
    recovery: MemoryRecovery
    live: dict[bytes, NodeProcess]
    """The processes that have not died, by incarnation."""
    releases: deque[Callable[[], object]]
    """The releases of agents whose sessions were dropped."""

    def execute(self, command: Command) -> None:
        """Have the node execute a command."""

    def check_kind(self, agent_id: str, kind: str) -> None:
        """Raise :class:`ConfigError` unless the node runs this kind."""

    def at_call(self, agent_id: str, key: str, *, is_made: bool) -> None:
        """Raise the error that is planned before or after the call of an effect."""

    def ask_loop_to_end(self, agent_id: str, act: Callable[[Any], object]) -> bool:
        """Before ``act``: let an agent's loop end by itself, if it waits. Returns True if the
        caller is that loop; ``act`` is then called with a client once the loop has ended.
        """

    def end_waits(self) -> None:
        """End the waits of loops that were abandoned, or are asked to end."""

    def advance(self, duration_ms: int) -> None:
        """Let time pass, and take the steps that are due."""

    def wait(self, is_over: Callable[[], bool], timeout_s: float, what: Callable[[], str]) -> bool:
        """Take steps until a condition holds; False after the timeout."""

    def wait_for_owner(self, is_free: Callable[[], bool], timeout_s: float) -> bool:
        """:meth:`wait` for a claim. During a step, it does not move the clock."""


class MemoryProcess:
    """Stands in for a connection's lease and publisher. ``dies_at`` is asked before and after each
    write, with a description of that point.
    """

    def __init__(
        self, fleet: EnclosingFleet, dies_at: Callable[[str], bool] = lambda _: False
    ) -> None:
        self.fleet, self.cluster = fleet, fleet.cluster
        self.node_id, self.incarnation = "harness", secrets.token_bytes(INCARNATION_BYTES)
        self.lease_ms = fleet.cluster.config.timing.lease_ms
        self.is_dead = False
        self.is_patient = True
        """Whether it waits for owners at all."""
        self._dies_at, self._skipped_s = dies_at, 0.0
        self.clock = SimpleNamespace(now=self.now_s)

    def now_s(self) -> float:
        """The time by which its timeouts expire, also where they cannot move the clock."""
        return self.cluster.now_ms / 1000 + self._skipped_s

    def await_owner(self, is_free: Callable[[], bool], deadline_s: float) -> None:
        """Return when an agent is free, or else just after the deadline."""
        wait_s = deadline_s - self.now_s() if self.is_patient else 0.0
        if not self.fleet.wait_for_owner(is_free, wait_s):
            self._skipped_s += max(0.0, deadline_s - self.now_s()) + 1e-6

    def reach(self, point: str) -> None:
        """Raise :class:`Crash` if the process dies here, or has died."""
        with self.cluster.lock:
            self.is_dead = self.is_dead or self._dies_at(point)
        if self.is_dead:
            raise Crash(point)

    def start(self) -> int:
        """The generation of the lease."""
        if self.is_dead:
            raise Crash
        return 1

    def holds(self, generation: int) -> bool:
        """Whether the lease holds."""
        return generation == 1 and not self.is_dead

    def send_claim(self, partition: int, key: bytes, value: bytes) -> int:
        """Write a claim."""
        return self.cluster.append(key, value)

    def send_claims(self, records: Sequence[tuple[int, bytes, bytes]]) -> list[int]:
        """Write claims or releases."""
        return [self.send_claim(*each) for each in records]

    def send(
        self,
        partition: int,
        key: bytes,
        value: bytes,
        delivered: Any,
        block: bool = True,
        headers: Any = None,
    ) -> None:
        """Write a record, and report its delivery at once."""
        cluster, agent_id = self.cluster, key.decode()
        if agent_id == READERS:  # a barrier belongs to a read
            self.start()
            offset = cluster.append(key, value)
        else:
            version = cluster.head(agent_id).version
            what = f"agent {agent_id!r} writes what follows its version {version}"
            what = "a message is sent, or an inbox is deleted" if is_inbox(key) else what
            self.reach(f"before {what}")
            offset = cluster.append(key, value, headers)
            self.reach(f"after {what}")
        delivered(None, cluster.records[offset])

    def wait(
        self, done: Callable[[], bool], timeout_s: float, record: PendingRecord | None = None
    ) -> bool:
        """Nothing is ever in flight."""
        return done()

    async def wait_async(self, pending: PendingRecord, timeout_s: float) -> None:
        """Nothing is ever in flight."""

    def _ignore(self, *_: object, **__: object) -> None:
        pass

    announce = audit = record_operation = doubt_leaders = check_rights = _ignore


class MemoryOutcomes(LocalOutcomes):
    """Effects age by both clocks, and their calls get the planned errors."""

    def __init__(self, fleet: EnclosingFleet) -> None:
        super().__init__()
        self._fleet = fleet

    def now_ms(self) -> int:
        """See ``LocalOutcomes``."""
        return wall_ms() + self._fleet.cluster.now_ms - self._fleet.cluster.began_ms

    def at_call(self, id_: OutcomeId, is_made: bool) -> None:
        """See ``LocalOutcomes``."""
        self._fleet.at_call(*id_[:2], is_made=is_made)


class MemorySender:
    """Stands in for ``FleetProducer``. It drops replies, the audit and the node's failures."""

    def __init__(self, process: MemoryProcess) -> None:
        self._process = process

    def send(
        self, topic: str, key: str, record: Any, headers: Any = None, at: int = 0, **_: object
    ) -> DeliveryReport:
        """Store a note, a route or a report, or execute a command."""
        self._process.start()
        cluster, report = self._process.cluster, DeliveryReport(f"writing to {topic}")
        if topic == "events":
            report.offset = cluster.append(key.encode(), record.encode(), headers)
        elif topic == "routes":
            is_derived = DERIVED in dict(headers or ())
            cluster.put_route(key, record, is_derived=is_derived, at=at or wall_ms())
        elif topic == "commands":
            self._process.fleet.execute(record)
        elif topic == "recovery" and is_report(record):
            what = f"the report {record.subject!r} about {record.context[AGENT_ID]!r} is written"
            self._process.reach(f"before {what}")
            cluster.put_report(record)
            self._process.reach(f"after {what}")
        report.done = True
        return report

    def settle(self, *_: object, timeout_s: float = 0.0) -> None:
        """Nothing is ever in flight."""

    poll = warm = settle


class MemoryDirectory(AgentDirectory):
    """Routes and notes in memory."""

    def __init__(self, process: MemoryProcess) -> None:
        cluster = process.cluster
        super().__init__(cluster.config, process.fleet.recovery.scans, 1)
        stand_in: Any = SimpleNamespace
        sender: Any = MemorySender(process)
        self._sender, self._topic = sender, stand_in(identity=lambda: "memory")
        self._copies = [stand_in(routes=cluster.routes, lock=cluster.lock, has_gap=False)]

    def _read(self, partition: int, max_age_s: float = 0.0, *, needs_all: bool = True) -> Any:
        return self._copies[0]


class MemoryInboxes(Inboxes):
    """Inboxes that are read at once, without a thread."""

    def prefetch(self, *_: object, **__: object) -> None:
        """A read takes no time."""

    def read_soon(self, inbox: FollowedInbox) -> None:
        """Read it now."""
        inbox.catch_up()

    def _start(self) -> None:
        pass


class MemoryClaims(Claims):
    """Claims that the fleet's loop releases, in place of a thread."""

    _lease: Any

    def add(self, claims: Mapping[bytes, AgentReport]) -> None:
        """See ``Claims``."""
        self._live.update(claims)

    def give_up(self, agent_id: str, nonces: Iterable[bytes], *_: object, **__: object) -> None:
        """See ``Claims``. A destructor may call this."""
        process, unused = self._lease, set(nonces)

        def release() -> None:
            found = process.fleet.recovery.recover_or_empty(agent_id)
            if found.head.nonce in unused and not process.is_dead:
                process.send_claim(*self._record(found))

        process.fleet.releases.append(release)
        self.discard(*unused)


class MemoryClaimer(Claimer):
    """The lease of a dead process expires at once."""

    _lease: Any

    def is_owned(self, head: Head) -> bool:
        """See ``Claimer``."""
        return super().is_owned(head) and head.incarnation in self._lease.fleet.live

    def ask_for_release(self, agent_id: str, node_id: str, epoch: int) -> None:
        """See ``Claimer``."""
        self._lease.start()
        self._lease.fleet.execute(release_command(self._recovery.config, agent_id, node_id, epoch))

    def takeover(
        self,
        tracker: object = None,
        objection: Callable[[Head], str] | None = None,
        *,
        outlasts_step: bool = True,
    ) -> Takeover:
        """See ``Claimer``."""
        return _MemoryTakeover(
            self._recovery, self._lease, self, None, objection, outlasts_step=outlasts_step
        )


class _MemoryTakeover(Takeover):
    _lease: Any

    def run(
        self,
        names: Collection[str],
        whose: Callable[[Recovered], Claimant],
        timeout_s: float,
        replicas: Mapping[str, Recovered],
        **options: Any,
    ) -> Generator[ClaimOutcome]:
        process: MemoryProcess = self._lease
        left, deadline_s = dict.fromkeys(names), process.now_s() + timeout_s

        def is_free(name: str) -> bool:
            return not self._claimer.is_owned(process.cluster.head(name))

        while left:
            process.await_owner(lambda: any(map(is_free, left)), deadline_s)
            for name in [name for name in left if is_free(name) or process.now_s() >= deadline_s]:
                with process.cluster.lock:  # no other thread claims it in between
                    if not is_free(name) and process.now_s() < deadline_s:
                        continue
                    found = {name: self._recovery.recover_or_empty(name)}
                    (taken,) = super().run([name], whose, 0.0, found, **options)
                del left[name]
                yield taken

    def _free(self, heads: list[Head]) -> Iterator[Head]:
        return (head for head in heads if not self._claimer.is_owned(head))
