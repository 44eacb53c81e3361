"""Claims agents: waits until they are free, writes claims, and reads the log up to them.

An agent is free once its owner has released it, or its owner's lease has expired. Any number of
agents is claimed at once: one reader follows all owners' heartbeats, the claims are sent together,
and each partition is read once. An agent that is in memory does not wait until others are read.

Silence counts only while heartbeats are read (:mod:`.owner_watch`), so a connection's first claim
needs a whole lease to find an owner dead. A timeout of 10 s or more is therefore extended to two
leases of an owner that has sent no heartbeat during the wait.
"""

from __future__ import annotations

import io
import logging
import math
import secrets
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, wait
from dataclasses import dataclass
from typing import Literal, NamedTuple

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.threads import ElasticThreads, check_cancelled, pause
from headwater.config import Config
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import AgentOwned, HeadwaterError, RetryableError
from headwater.fleet.clients import FleetProducer
from headwater.fleet.commands import new_command
from headwater.fleet.records import AgentReport, Command, CommandKind
from headwater.kafka.health.broker_clock import broker_clock
from headwater.kafka.health.round_trips import round_trips_of
from headwater.kafka.topics import setup
from headwater.log.chain import record_digest
from headwater.log.fold import Head
from headwater.log.messages.limits import PermitHolder
from headwater.log.records import Encoder
from headwater.producer.ownership.heartbeats import HeartbeatTracker
from headwater.producer.ownership.held_claims import Claims
from headwater.producer.ownership.lease import INCARNATION_BYTES, Lease, heartbeat_partition
from headwater.producer.ownership.owner_watch import OwnerWatch, WatchPeriod
from headwater.producer.steps.waits import AgentWait
from headwater.recovery import Failed, Recovered, Recovery
from headwater.recovery.bulk import look_many

log = logging.getLogger("headwater.claim")

ClaimPolicy = Literal["wait", "refuse", "steal"]

CLAIM_TRIPS = 8
"""About so many requests in a row read an agent, probe its owner's lease and claim it."""

_NONCE_BYTES = INCARNATION_BYTES
_OF_LIFE = b"\xa7\x1f\xe5"
_CLOCK_DRIFT = 1.01
"""A clock may run this much faster than another one and a lease still be respected."""
_LEAST_EXTENDED_S = 10.0
"""A shorter timeout is not extended to a lease: its caller needs a quick answer."""
_PROOF_S = 2.0
"""Any timeout is extended so much if an owner has been silent for its lease, to read the probe."""
_NOT_EXPIRED = (
    "this connection has not seen its lease expire; if that process has died, try again on this "
    "connection after a lease, or wait for the agent"
)
_POLL_S = 0.01
_RELEASE_S, _RELEASE_TRIPS = 0.05, 2
"""An owner that was asked usually releases so soon, and no heartbeat has to be read."""
_SIDE_BY_SIDE = 3
"""So many partitions are read at once: a pool has as many readers."""
_EXPLAIN_AFTER_S = 2.0
"""After this time, the log says which agents are waited for, and who owns them."""
_READ_LOG_S, _READ_LOG_FOR_EACH_S = 0.1, 0.02
"""How often the log is read for releases, at most, and for each agent that is waited for."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Claimant:
    """Who claims: fixed for a session. If the process dies, a node that runs the ``kind`` continues
    the agent; without one, the agent waits for its program.
    """

    agent_id: str
    session_id: str
    request_id: str | None
    kind: str = ""


def _life_mark(head: Head) -> bytes:
    return _OF_LIFE + bytes([head.version % 256])


def may_be_undone(head: Head) -> bool:
    """Whether the last record is a claim that was meant for an earlier version, as the end of its
    nonce shows. If a DELETE came in between, the claimer deletes the agent again.
    """
    own = _life_mark(head)
    mark = (head.nonce or b"")[-len(own) :]
    return head.hash != head.record and mark.startswith(_OF_LIFE) and mark != own


def same_session(recovered: Recovered) -> Claimant:
    """The claimant for an agent of another process: it keeps its session id."""
    session = recovered.agent.document["session_id"] or f"session-{secrets.token_hex(6)}"
    return Claimant(agent_id=recovered.agent_id, session_id=session, request_id=None)


@dataclass(frozen=True, slots=True, kw_only=True)
class Claim:
    """A claim in the log, and the agent as of that claim."""

    recovered: Recovered
    epoch: int
    nonce: bytes
    generation: int

    @property
    def admitted(self) -> bool:
        """Whether this is the claim that owns the agent."""
        return self.recovered.head.nonce == self.nonce


class ClaimAttempt(NamedTuple):
    """A claim that was sent and may be in the log, acknowledged or not."""

    epoch: int
    nonce: bytes
    digest: bytes


class Claimer:
    """Writes claims for this process. ``owners`` is the watch of the connection's own claimer."""

    def __init__(
        self, recovery: Recovery, lease: Lease, claims: Claims, owners: OwnerWatch | None = None
    ) -> None:
        self._recovery = recovery
        self._lease = lease
        self.claims = claims
        self.owners = owners or OwnerWatch(recovery, lease)
        self.before_revival: Callable[[Head], None] = lambda _: None
        """Called before a claim gives a deleted id a new life."""

    def doubt_leaders(self) -> None:
        """A record was acknowledged late or not at all: ask for the leaders before all else."""
        self._lease.doubt_leaders()
        self._recovery.doubt_leaders()

    def attempt(self, who: Claimant, epoch: int, tried: list[ClaimAttempt]) -> Claim:
        """Write one claim for ``epoch``, even if the agent has an owner, and recover the
        agent up to it. :attr:`Claim.admitted` says whether it won.

        It is added to ``tried`` before it is sent: a claim whose acknowledgement is lost may be in
        the log all the same.
        """
        generation = self._lease.start()
        nonce = secrets.token_bytes(_NONCE_BYTES)
        value = self.encoder(who, epoch, nonce).claim(self.time_ms())
        tried.append(ClaimAttempt(epoch, nonce, record_digest(value)))
        partition = self._recovery.partition_of(who.agent_id)
        self.claims.add({nonce: _report(who, epoch)})
        crash_point("session.before_claim")
        offset = self._lease.send_claim(partition, who.agent_id.encode(), value)
        crash_point("session.after_claim")
        recovered = self._recovery.recover_or_empty(who.agent_id, until=offset + 1)
        claim = Claim(recovered=recovered, epoch=epoch, nonce=nonce, generation=generation)
        if not claim.admitted:
            self.claims.discard(nonce)
        return claim

    def time_ms(self) -> int:
        """The time for a claim: by the broker's clock if ours is behind, as for a change."""
        return wall_ms() + broker_clock(self._recovery.config).skew.behind_ms

    def encoder(self, who: Claimant, epoch: int, nonce: bytes | None) -> Encoder:
        """Writes the records of a session that acts under ``epoch`` and ``nonce``."""
        return Encoder(
            agent_id=who.agent_id,
            epoch=epoch,
            nonce=nonce,
            session_id=who.session_id,
            request_id=who.request_id,
            node_id=self._lease.node_id,
            incarnation=self._lease.incarnation,
            lease_ms=self._lease.lease_ms if nonce is not None else 0,
        )

    def takeover(
        self,
        tracker: HeartbeatTracker | None = None,
        objection: Callable[[Head], str] | None = None,
        *,
        is_of_act: bool = True,
    ) -> Takeover:
        """A new :class:`Takeover` for this process."""
        return Takeover(self._recovery, self._lease, self, tracker, objection, is_of_act=is_of_act)

    def ask_for_release(self, agent_id: str, node_id: str, epoch: int) -> None:
        """See :func:`ask_for_release`."""
        ask_for_release(self._recovery.config, agent_id, node_id, epoch)

    def is_owned(self, head: Head) -> bool:
        """Whether a live session may own the agent."""
        return head.owned and not self.is_leftover(head)

    def is_leftover(self, head: Head) -> bool:
        """Whether the agent is owned by a claim of this process that no session holds, as one whose
        acknowledgement was lost. This process's own lease would never expire.
        """
        return head.incarnation == self._lease.incarnation and head.nonce not in self.claims


def owned_by(head: Head, why: str) -> AgentOwned:
    """The error that names the owner."""
    return AgentOwned(
        f"agent {head.agent_id!r} is owned by process {head.node_id!r} (epoch {head.epoch}): {why}",
        head.epoch,
    )


def _claim_of(wanted: Collection[str]) -> str:
    return f"the claim of agent {next(iter(wanted))!r}" if wanted else "the claim of an agent"


def _explain(wanted: Mapping[str, _Wanted], left_s: float) -> None:
    """Log why claiming takes long."""
    first = next(iter(wanted.values())).head
    more = f"; {len(wanted) - 1} more agents are not free either" if len(wanted) > 1 else ""
    log.warning(
        "waiting up to %.0f s until agent %r is released by process %r, or its lease expires%s",
        *(left_s, first.agent_id, first.node_id, more),
    )


def ask_for_release(config: Config, agent_id: str, node_id: str, epoch: int = 0) -> None:
    """Ask the node that owns an agent in ``epoch`` to release it. A process that is not a node
    ignores this: its session has to end, or its lease to expire.
    """
    setup.connect_fleet(config)
    sender = FleetProducer(config)
    try:
        command = release_command(config, agent_id, node_id, epoch)
        sender.warm("commands")  # else the client looks the topic up only a second later
        sender.put("commands", node_id, command)
    finally:
        sender.close()


def release_command(
    config: Config, agent_id: str, node_id: str, epoch: int, **arguments: object
) -> Command:
    """What :func:`ask_for_release` sends."""
    return new_command(
        secrets.token_hex(16),
        wall_ms(),
        node_id,
        CommandKind.STOP,
        [(agent_id, "")],
        {"handover": True, **arguments},  # the route stays: the claimer is about to write its own
        epochs={agent_id: epoch},
        reason=f"node {config.node_id!r} claims it",
        issued_by=f"node:{config.node_id}",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Taken:
    """The outcome for one agent: an admitted claim, or an error."""

    who: Claimant
    claim: Claim | None = None
    error: HeadwaterError | None = None


@dataclass(slots=True)
class _Wanted:
    """An agent that is not claimed yet, as far as its log was read."""

    who: Claimant
    recovered: Recovered

    @property
    def head(self) -> Head:
        return self.recovered.head


@dataclass(frozen=True, slots=True)
class _ClaimTimeout:
    """A wait for owners, and its start on the monotonic clock and on the lease's clock."""

    timeout_s: float
    began_s: float
    began_for_lease_s: float
    proof_s: float

    def deadline_s(self, wanted: Iterable[_Wanted], tracker: HeartbeatTracker | None) -> float:
        """When the wait ends, unless a silent owner sends a heartbeat."""
        waits_s = (self._wait_s(w.head, tracker) for w in wanted) if tracker else ()
        return self.began_s + max(waits_s, default=self.timeout_s)

    def _wait_s(self, head: Head, tracker: HeartbeatTracker) -> float:
        wait_s = self.timeout_s
        if _expires_s(head, tracker) <= self.began_for_lease_s + self.timeout_s:
            wait_s += self.proof_s
        is_silent = tracker.is_silent_since(head.incarnation, self.began_for_lease_s)
        if is_silent and self.timeout_s >= _LEAST_EXTENDED_S:
            return max(wait_s, 2 * head.lease_ms / 1000)
        return wait_s


@dataclass(frozen=True, slots=True)
class _Probe:
    """A record that this process wrote among the heartbeats."""

    sent_s: float
    offset: int


class ExpiryProbes:
    """Proves that the leases of other processes have expired. For one thread."""

    def __init__(self, lease: Lease) -> None:
        self._lease = lease
        self._probes: dict[int, _Probe] = {}
        self.written_s = -math.inf
        """When the last probe was acknowledged, on the monotonic clock."""

    def has_expired(
        self, head: Head | PermitHolder, tracker: HeartbeatTracker, not_before_s: float = -math.inf
    ) -> bool:
        """Whether the lease of an owner or a holder has expired. A probe that was written and read
        after that, and after ``not_before_s``, proves that no heartbeat was missed: a leader that
        lost its quorum would show an old end of the partition.
        """
        expires_s = max(_expires_s(head, tracker), not_before_s)
        if self._lease.clock.now() < expires_s:
            return False
        partition = heartbeat_partition(head.node_id)
        probe = self._probes.get(partition)
        if probe is None or probe.sent_s < expires_s:
            sent_s = self._lease.clock.now()
            try:
                probe = _Probe(sent_s, self._lease.send_probe(partition))
            except RetryableError as error:  # other owners may have other partitions
                log.info("the lease of process %r is not probed yet: %s", head.node_id, error)
                return False
            self._probes[partition], self.written_s = probe, time.monotonic()
        # In this order: a position that covers the probe covers what came before it.
        reached = tracker.reached(partition, probe.offset)
        return reached and probe.sent_s >= _expires_s(head, tracker)


class Takeover:
    """Claims agents as they become free. ``tracker``: one that the caller feeds; None: that of
    the connection. ``objection`` says why an agent is not to be claimed; no other claim
    can come between its answer and this one. ``is_of_act`` is as in `AgentWait`.
    """

    def __init__(
        self,
        recovery: Recovery,
        lease: Lease,
        claimer: Claimer,
        tracker: HeartbeatTracker | None = None,
        objection: Callable[[Head], str] | None = None,
        *,
        is_of_act: bool = True,
    ) -> None:
        self._is_of_act = is_of_act
        self._objection = objection
        self._recovery = recovery
        self._lease = lease
        self._claimer = claimer
        self._tracker = tracker or claimer.owners.fed
        self._period: WatchPeriod | None = None
        self._dead: set[bytes] = set()
        """The incarnations whose leases were found expired."""
        self._read_from_s = math.inf
        self._probes = ExpiryProbes(lease)
        self._reads: list[Future[list[Recovered | Failed]]] = []
        self._threads = ElasticThreads(_SIDE_BY_SIDE, "headwater-claim")
        self._seen_s: dict[bytes | None, float] = {}
        """When each claim was first seen, by nonce. An earlier probe says nothing of its lease."""
        self.tried: defaultdict[str, list[bytes]] = defaultdict(list)
        """The nonces of all claims that were sent, by agent."""

    def run(
        self,
        names: Collection[str],
        whose: Callable[[Recovered], Claimant],
        timeout_s: float,
        replicas: Mapping[str, Recovered],
        *,
        ours: bool = False,
        owner: bytes = b"",
    ) -> Generator[Taken]:
        """Claim the agents in ``names``, each as soon as it is free, for the claimant ``whose``.
        ``replicas`` are agents that were read before. With ``ours``, only agents that this
        process owns by the log are claimed, anew and at once; with ``owner``, the incarnation of
        another process, only agents that this one still owns by the log.
        """
        proof_s = round_trips_of(self._recovery.config).patience_s(_PROOF_S, CLAIM_TRIPS)
        timeout = _ClaimTimeout(timeout_s, time.monotonic(), self._lease.clock.now(), proof_s)
        found: list[Recovered | Failed] = [replicas[name] for name in names if name in replicas]
        wanted: dict[str, _Wanted] = {}
        try:
            if missing := [name for name in names if name not in replicas]:
                self._heartbeats()  # silence counts from now, not from when the agents were read
                found += self._begin_reads(missing, is_all=not found)
            for _ in self._rounds(wanted, timeout):
                for each in (*found, *self._ended_reads()):
                    if isinstance(each, Recovered):
                        wanted[each.agent_id] = _Wanted(whose(each), each)
                    else:
                        who = Claimant(agent_id=each.agent_id, session_id="", request_id=None)
                        yield Taken(who=who, error=each.error)
                found = []
                yield from self._claim_free(wanted, owner, ours=ours)
            late = "it was not released before the timeout" if timeout_s else _NOT_EXPIRED
            yield from (Taken(who=w.who, error=owned_by(w.head, late)) for w in wanted.values())
        finally:
            for read in self._reads:
                read.cancel()
            self._threads.retire()
            if self._period is not None:
                blockers = {w.head.incarnation for w in wanted.values()} - self._dead
                self._claimer.owners.leave(self._period, blockers, self._dead)

    def _begin_reads(self, names: list[str], *, is_all: bool) -> list[Recovered | Failed]:
        """Read agents in the background; or at once, if that keeps no others waiting."""
        # Also ids without an agent: a new one continues the chain of a deleted one.
        parts = [keys or () for _, keys in self._recovery.by_partition(names)]
        if is_all and len(parts) == 1:
            return list(look_many(self._recovery, names))
        reads = (look_many(self._recovery, map(bytes.decode, keys)) for keys in parts)
        self._reads = [self._threads.submit(list, read) for read in reads]
        return []

    def _ended_reads(self) -> Iterator[Recovered | Failed]:
        for read in [each for each in self._reads if each.done()]:
            self._reads.remove(read)
            yield from read.result()

    def _claim_free(
        self, wanted: dict[str, _Wanted], owner: bytes, *, ours: bool
    ) -> Iterator[Taken]:
        yield from self._refused(wanted, owner, ours=ours)
        # This only names the wait for a deadline. An abandoned step's wait ends in `_rounds`.
        with AgentWait(_claim_of(wanted), is_of_act=True).lasting():
            free = [wanted[head.agent_id] for head in self._free([w.head for w in wanted.values()])]
        if free:
            for taken in self._claim(free):
                del wanted[taken.who.agent_id]
                yield taken
        if any(w.who.agent_id in wanted for w in free):  # another process was faster
            yield from self._refused(wanted, owner, ours=ours)

    def _refused(self, wanted: dict[str, _Wanted], owner: bytes, *, ours: bool) -> Iterator[Taken]:
        for w in tuple(wanted.values()):
            if (error := self._refusal(w.head, owner, ours=ours)) is not None:
                del wanted[w.who.agent_id]
                yield Taken(who=w.who, error=error)

    def _rounds(self, wanted: Mapping[str, _Wanted], timeout: _ClaimTimeout) -> Iterator[None]:
        """Yields whenever agents may have become free, until none is left or the time is up."""
        read_s = time.monotonic()
        explain_s = read_s + _EXPLAIN_AFTER_S
        while True:
            check_cancelled()
            yield
            now_s, deadline = time.monotonic(), timeout.deadline_s(wanted.values(), self._tracker)
            if not self._reads and (not wanted or now_s >= deadline):
                return
            if wanted and explain_s <= now_s < deadline:
                _explain(wanted, deadline - now_s)
                explain_s = math.inf
            # A probe is read within moments, and the claims are not to wait for a read of the log.
            read_s = max(read_s, self._probes.written_s) if wanted else now_s
            with AgentWait(_claim_of(wanted), is_of_act=self._is_of_act).blocking():
                if wanted and now_s >= read_s + min(
                    _READ_LOG_S, _READ_LOG_FOR_EACH_S * len(wanted)
                ):
                    try:
                        deque(self._advance(wanted.values()), maxlen=0)
                    except RetryableError as error:
                        log.info("the log is not read for releases now: %s", error)
                    read_s = time.monotonic()
                if self._period is not None and now_s >= self._read_from_s:
                    self._claimer.owners.read(self._period)
                if self._reads:
                    wait(self._reads, _POLL_S, FIRST_COMPLETED)
                else:
                    pause(_POLL_S)

    def _refusal(self, head: Head, owner: bytes, *, ours: bool) -> AgentOwned | None:
        """Why an agent is not to be claimed, or not any more: another process was faster."""
        if owner and (not head.owned or head.incarnation != owner):
            moved = f"the process that failed no longer owns agent {head.agent_id!r}"
            return AgentOwned(moved, head.epoch)
        if ours and not self._claimer.is_leftover(head):
            return owned_by(head, "another session has it")
        if self._objection and (why := self._objection(head)):
            return AgentOwned(f"agent {head.agent_id!r} {why}", head.epoch)
        return None

    def _heartbeats(self) -> HeartbeatTracker:
        if self._tracker is None:
            config, lease = self._recovery.config, self._lease
            self._period = self._claimer.owners.join()
            release_s = round_trips_of(config).patience_s(_RELEASE_S, _RELEASE_TRIPS)
            self._read_from_s = time.monotonic() + min(release_s, lease.lease_ms / 1000 / 4)
            self._tracker = self._period.reader.tracker
        return self._tracker

    def _free(self, heads: list[Head]) -> Iterator[Head]:
        """The agents that may be claimed: without an owner, or with one whose lease expired."""
        now_s = self._lease.clock.now()
        for head in heads:
            seen_s = self._seen_s.setdefault(head.nonce, now_s)
            if not self._claimer.is_owned(head):
                yield head
            elif self._probes.has_expired(head, self._heartbeats(), seen_s):
                self._dead.add(head.incarnation)
                yield head

    def _marked(self, nonce: bytes, head: Head) -> bytes:
        """A claim with an objection is meant for the life that its claimer has read."""
        mark = _life_mark(head) if self._objection and head.exists else b""
        return nonce[len(mark) :] + mark

    def _claim(self, free: list[_Wanted]) -> Iterator[Taken]:
        """Claim all of these; an agent that another process claimed first stays wanted."""
        for w in free:
            if w.head.deleted:
                self._claimer.before_revival(w.head)
        generation = self._lease.start()
        random = io.BytesIO(secrets.token_bytes(_NONCE_BYTES * len(free)))  # one system call
        nonces = {w.who.agent_id: self._marked(random.read(_NONCE_BYTES), w.head) for w in free}
        values: dict[str, bytes] = {}
        reports = {nonces[w.who.agent_id]: _report(w.who, w.head.epoch + 1) for w in free}
        for w in free:
            name = w.who.agent_id
            encoder = self._claimer.encoder(w.who, w.head.epoch + 1, nonces[name])
            values[name] = encoder.claim(self._claimer.time_ms())
            self.tried[name].append(nonces[name])
        left = {w.who.agent_id: w for w in free}
        claims, written = self._claimer.claims, dict[str, int]()
        try:
            claims.add(reports)
            for name, outcome in zip(values, self._send(free, values), strict=True):
                if isinstance(outcome, HeadwaterError):
                    claims.give_up(name, (nonces[name],), late=True)
                    yield Taken(who=left.pop(name).who, error=outcome)
                else:
                    written[name] = outcome
            for w, error in self._read_back(list(left.values()), _ends(left.values(), written)):
                name = w.who.agent_id
                claim = Claim(
                    recovered=w.recovered,
                    epoch=w.head.epoch,
                    nonce=nonces[name],
                    generation=generation,
                )
                del left[name]
                if error is not None:
                    claims.give_up(name, (claim.nonce,), late=True)
                    yield Taken(who=w.who, error=error)
                elif claim.admitted:
                    yield Taken(who=w.who, claim=claim)
                else:
                    claims.discard(claim.nonce)
        finally:  # ended early, by the caller or an exception: these have no session
            for name, w in left.items():
                claims.give_up(name, (nonces[name],), w.recovered, late=True)

    def _send(
        self, free: Iterable[_Wanted], values: Mapping[str, bytes]
    ) -> list[int | HeadwaterError]:
        crash_point("session.before_claim")
        sent = self._lease.send_claims(
            [(w.recovered.partition, w.who.agent_id.encode(), values[w.who.agent_id]) for w in free]
        )
        crash_point("session.after_claim")
        return sent

    def _read_back(
        self, wanted: Collection[_Wanted], untils: Mapping[int, int]
    ) -> Iterator[tuple[_Wanted, HeadwaterError | None]]:
        """Each agent, read up to the end of the claims in its partition, or with its error. Where
        reading fails, partitions and then agents are read one by one, to find the one that fails.
        """
        left = {w.who.agent_id: w for w in wanted}
        try:
            for w in self._advance(wanted, untils):
                del left[w.who.agent_id]
                yield w, None
            return
        except HeadwaterError as error:
            wrong = error
        groups: defaultdict[int | str, list[_Wanted]] = defaultdict(list)
        for w in left.values():
            groups[w.recovered.partition].append(w)
        if len(groups) == 1 and len(left) > 1 and not isinstance(wrong, RetryableError):
            groups = defaultdict(list, {name: [w] for name, w in left.items()})
        if len(groups) == 1:
            yield from ((w, wrong) for w in left.values())
        else:
            for group in groups.values():
                yield from self._read_back(group, untils)

    def _advance(
        self, wanted: Iterable[_Wanted], untils: Mapping[int, int] | None = None
    ) -> Iterator[_Wanted]:
        """Read newer records, and yield each agent as soon as its partition was read."""
        behind = {w.recovered.agent_id: w for w in wanted}
        for group in self._recovery.advance_many([w.recovered for w in behind.values()], untils):
            for recovered in group:
                w = behind[recovered.agent_id]
                w.recovered = recovered
                yield w


def _ends(wanted: Iterable[_Wanted], written: Mapping[str, int]) -> dict[int, int]:
    """For each partition the offset behind the last claim that was written there."""
    ends: dict[int, int] = {}
    for w in wanted:
        partition = w.recovered.partition
        ends[partition] = max(ends.get(partition, 0), written[w.who.agent_id] + 1)
    return ends


def _report(who: Claimant, epoch: int) -> AgentReport:
    return AgentReport(agent_id=who.agent_id, kind=who.kind, epoch=epoch)


def _expires_s(head: Head | PermitHolder, tracker: HeartbeatTracker) -> float:
    """When the owner's lease has certainly expired, unless another heartbeat of it is read."""
    return tracker.last_s(head.incarnation) + head.lease_ms / 1000 * _CLOCK_DRIFT
