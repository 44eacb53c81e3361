"""Claims agents: waits until they are free, writes claims, and reads the log up to them.

An agent is free once its owner has released it, or its owner's lease has expired. Any number of
agents is claimed at once: one reader follows all owners' heartbeats, the claims are sent together,
and each partition is read once. An agent that is in memory does not wait until others are read.

Silence counts only while heartbeats are read (:mod:`.owner_watch`), so a connection's first claim
needs a whole lease to find an owner dead. A timeout of 10 s or more is therefore extended to two
leases of an owner that has sent no heartbeat during the wait.

A *life* is an id's versions between two deletions. A claim of a deleted id revives it.
"""

from __future__ import annotations

import io
import logging
import math
import secrets
import time
from collections import defaultdict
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
"""The approximate number of round trips to read an agent, probe its owner's lease and claim it."""

_NONCE_BYTES = INCARNATION_BYTES
_LIFE_MARK_PREFIX = b"\xa7\x1f\xe5"
"""Distinguishes a life mark (see `_life_mark`) from the random bytes at the end of a nonce."""
_CLOCK_DRIFT = 1.01
"""A lease is still respected if the claimer's clock runs this much faster than the owner's."""
_LEAST_EXTENDED_S = 10.0
"""A shorter timeout is not extended to a lease: its caller needs a quick answer."""
_PROBE_S = 2.0
"""The time for a probe. It is added to any timeout within which an owner's lease expires."""
_NOT_EXPIRED = (
    "this connection has not seen its lease expire; if that process has died, try again on this "
    "connection after a lease, or wait for the agent"
)
_POLL_S = 0.01
_RELEASE_S, _RELEASE_TRIPS = 0.05, 2
"""An owner usually answers a request to release within this time. Heartbeats are only read after
it, so that such a claim needs no connection for them.
"""
_PARALLEL_READS = 3
"""The number of partitions that are read at once, which is the number of readers in a pool."""
_EXPLAIN_AFTER_S = 2.0
"""After this time, the log says which agents are waited for, and who owns them."""
_READ_LOG_S, _READ_LOG_FOR_EACH_S = 0.1, 0.02
"""The pause between two reads of the log for releases: its maximum, and its length per agent."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Claimant:
    """The identity under which a session claims and writes. It is fixed for the session."""

    agent_id: str
    session_id: str
    request_id: str | None
    kind: str = ""
    """If the process dies, a node that runs this kind continues the agent. Without a kind, the
    agent waits for its program.
    """


def _life_mark(head: Head) -> bytes:
    """The suffix for a nonce that records which version of the agent the claimer has read, modulo
    256.
    """
    return _LIFE_MARK_PREFIX + bytes([head.version % 256])


def may_be_undone(head: Head) -> bool:
    """Whether the last record is a claim that was meant for an earlier version, as the end of its
    nonce shows. If a DELETE came in between, the claimer deletes the agent again. So such a head
    does not prove that the agent exists.
    """
    ends_with_claim = head.hash != head.record  # see `fold.advance`
    current_mark = _life_mark(head)
    mark = (head.nonce or b"")[-len(current_mark) :]
    is_marked = mark.startswith(_LIFE_MARK_PREFIX)
    return ends_with_claim and is_marked and mark != current_mark


def same_session(recovered: Recovered, kind: str = "") -> Claimant:
    """A claimant that continues the agent of another process, and keeps the agent's session id."""
    session = recovered.agent.document["session_id"] or f"session-{secrets.token_hex(6)}"
    return Claimant(agent_id=recovered.agent_id, session_id=session, request_id=None, kind=kind)


@dataclass(frozen=True, slots=True, kw_only=True)
class Claim:
    """A claim in the log, and the agent as of that claim."""

    recovered: Recovered
    epoch: int
    nonce: bytes
    generation: int
    """The generation of this process's lease in which the claim was written."""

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
    """Writes claims for this process. A further claimer of one connection passes the first one's
    ``owners``, so that both share one watch.
    """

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
        """Look up the partitions' leaders again, after a record was acknowledged late or never."""
        self._lease.doubt_leaders()
        self._recovery.doubt_leaders()

    def attempt(self, who: Claimant, epoch: int, tried: list[ClaimAttempt]) -> Claim:
        """Write one claim for ``epoch``, even if the agent has an owner, and recover the agent up
        to it. :attr:`Claim.admitted` says whether it won.

        The claim is added to ``tried`` before it is sent, because it may reach the log although its
        acknowledgement is lost.
        """
        generation = self._lease.start()
        nonce = secrets.token_bytes(_NONCE_BYTES)
        value = self.encoder(who, epoch, nonce).claim(self.time_ms())
        tried.append(ClaimAttempt(epoch, nonce, record_digest(value)))
        partition = self._recovery.partition_of(who.agent_id)
        self.claims.add({nonce: _agent_report(who, epoch)})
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
        """The encoder for the records of a session that acts under ``epoch`` and ``nonce``."""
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
        outlasts_step: bool = True,
    ) -> Takeover:
        """A new :class:`Takeover` for this process."""
        return Takeover(
            self._recovery, self._lease, self, tracker, objection, outlasts_step=outlasts_step
        )

    def ask_for_release(self, agent_id: str, node_id: str, epoch: int) -> None:
        """See :func:`ask_for_release`."""
        ask_for_release(self._recovery.config, agent_id, node_id, epoch)

    def is_owned(self, head: Head) -> bool:
        """Whether a live session may own the agent."""
        return head.owned and not self.is_leftover(head)

    def is_leftover(self, head: Head) -> bool:
        """Whether the agent is owned by a claim of this process that no session holds, such as a
        claim whose acknowledgement was lost. Waiting would not free such an agent, because this
        process keeps renewing its lease.
        """
        return head.incarnation == self._lease.incarnation and head.nonce not in self.claims


def owned_by(head: Head, why: str) -> AgentOwned:
    """The error that names the owner."""
    return AgentOwned(
        f"agent {head.agent_id!r} is owned by process {head.node_id!r} (epoch {head.epoch}): {why}",
        head.epoch,
    )


def _describe_claim(agent_ids: Collection[str]) -> str:
    """The name of the wait, for a step's deadline error."""
    if not agent_ids:
        return "the claim of an agent"
    return f"the claim of agent {next(iter(agent_ids))!r}"


def _log_wait(wanted: Mapping[str, _WantedAgent], left_s: float) -> None:
    """Log why claiming takes long."""
    first = next(iter(wanted.values())).head
    more = f"; {len(wanted) - 1} more agents are not free either" if len(wanted) > 1 else ""
    log.warning(
        "waiting up to %.0f s until agent %r is released by process %r, or its lease expires%s",
        left_s,
        first.agent_id,
        first.node_id,
        more,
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
    """The STOP command that :func:`ask_for_release` sends."""
    command_id = secrets.token_hex(16)
    return new_command(
        command_id,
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
class ClaimOutcome:
    """The outcome for one agent: an admitted claim, or an error."""

    who: Claimant
    claim: Claim | None = None
    error: HeadwaterError | None = None


@dataclass(slots=True)
class _WantedAgent:
    """An agent that is not claimed yet, as far as its log was read."""

    who: Claimant
    recovered: Recovered

    @property
    def head(self) -> Head:
        return self.recovered.head


@dataclass(frozen=True, slots=True)
class _ClaimTimeout:
    """The limit on a wait for owners, which is extended while an owner seems to be dead."""

    timeout_s: float
    began_s: float
    """The start of the wait on the monotonic clock."""
    began_for_lease_s: float
    """The same moment on the lease's clock, which the tracker uses."""
    probe_s: float
    """The time that is allowed for writing a probe and reading it back."""

    def deadline_s(self, wanted: Iterable[_WantedAgent], tracker: HeartbeatTracker | None) -> float:
        """When the wait ends, unless a silent owner sends a heartbeat."""
        if tracker is None:
            return self.began_s + self.timeout_s
        waits_s = (self._wait_s(agent.head, tracker) for agent in wanted)
        return self.began_s + max(waits_s, default=self.timeout_s)

    def _wait_s(self, head: Head, tracker: HeartbeatTracker) -> float:
        """The timeout for one agent, with its extensions."""
        wait_s = self.timeout_s
        expires_in_time = _expires_s(head, tracker) <= self.began_for_lease_s + self.timeout_s
        if expires_in_time:
            wait_s += self.probe_s
        is_silent = tracker.is_silent_since(head.incarnation, self.began_for_lease_s)
        if is_silent and self.timeout_s >= _LEAST_EXTENDED_S:
            return max(wait_s, 2 * head.lease_ms / 1000)
        return wait_s


@dataclass(frozen=True, slots=True)
class _SentProbe:
    """A record that this process wrote to a partition of the heartbeats topic."""

    sent_s: float
    """Just before it was sent, on the lease's clock."""
    offset: int


class ExpiryProbes:
    """Verifies that the leases of other processes have expired. Not thread-safe."""

    def __init__(self, lease: Lease) -> None:
        self._lease = lease
        self._probes: dict[int, _SentProbe] = {}
        """The newest probe in each partition. It serves all owners of that partition."""
        self.written_s = -math.inf
        """When the last probe was acknowledged, on the monotonic clock."""

    def has_expired(
        self, head: Head | PermitHolder, tracker: HeartbeatTracker, not_before_s: float = -math.inf
    ) -> bool:
        """Whether the lease of an agent's owner, or of a permit's holder, has expired.

        Silence alone is not enough, because a leader that lost its quorum would show an old end of
        the partition. So a probe is written after the expiry and after ``not_before_s``. Once the
        tracker has read that probe, it has missed no heartbeat.
        """
        expires_s = max(_expires_s(head, tracker), not_before_s)
        if self._lease.clock.now() < expires_s:
            return False
        partition = heartbeat_partition(head.node_id)
        probe = self._probes.get(partition)
        if probe is None or probe.sent_s < expires_s:
            sent_s = self._lease.clock.now()
            try:
                probe = _SentProbe(sent_s, self._lease.send_probe(partition))
            except RetryableError as error:  # other owners may have other partitions
                log.info("the lease of process %r is not probed yet: %s", head.node_id, error)
                return False
            self._probes[partition] = probe
            self.written_s = time.monotonic()
        # The position is read before the expiry is computed again: another thread feeds the
        # tracker, and a position beyond the probe includes all heartbeats before the probe.
        has_read_probe = tracker.reached(partition, probe.offset)
        return has_read_probe and probe.sent_s >= _expires_s(head, tracker)


class Takeover:
    """Claims agents as they become free.

    ``tracker`` is a tracker that the caller feeds. Without one, the connection's is used.
    ``objection`` returns a reason not to claim an agent, or an empty string. No other claim can
    come between its answer and this takeover's claim. With ``outlasts_step``, the wait continues if
    the caller's step is abandoned, since a step that cancels or deletes its own agent must complete
    that act.
    """

    def __init__(
        self,
        recovery: Recovery,
        lease: Lease,
        claimer: Claimer,
        tracker: HeartbeatTracker | None = None,
        objection: Callable[[Head], str] | None = None,
        *,
        outlasts_step: bool = True,
    ) -> None:
        self._outlasts_step = outlasts_step
        """Whether the wait continues after the caller's step is abandoned, as for a deletion."""
        self._objection = objection
        self._recovery = recovery
        self._lease = lease
        self._claimer = claimer
        self._tracker = tracker or claimer.owners.node_tracker
        """None until heartbeats are needed; see :meth:`_heartbeats`."""
        self._period: WatchPeriod | None = None
        """Set only if the tracker is from the connection's watch, which must be left at the end."""
        self._expired_owners: set[bytes] = set()
        """The incarnations whose leases were found expired."""
        self._read_heartbeats_from_s = math.inf
        self._probes = ExpiryProbes(lease)
        self._reads: list[Future[list[Recovered | Failed]]] = []
        """The background reads whose agents are not wanted yet, one for each partition."""
        self._threads = ElasticThreads(_PARALLEL_READS, "headwater-claim")
        self._first_seen_s: dict[bytes | None, float] = {}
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
    ) -> Generator[ClaimOutcome]:
        """Claim each agent in ``names`` as soon as it is free, and yield its outcome.

        ``whose`` returns the claimant for an agent. ``replicas`` are agents that were read before.
        With ``ours``, only agents that this process owns according to the log are claimed, again
        and at once. With ``owner``, which is the incarnation of another process, only agents that
        the log still shows as that process's are claimed.
        """
        probe_s = round_trips_of(self._recovery.config).patience_s(_PROBE_S, CLAIM_TRIPS)
        timeout = _ClaimTimeout(
            timeout_s,
            began_s=time.monotonic(),
            began_for_lease_s=self._lease.clock.now(),
            probe_s=probe_s,
        )
        in_memory: list[Recovered | Failed] = [replicas[name] for name in names if name in replicas]
        wanted: dict[str, _WantedAgent] = {}
        try:
            if missing := [name for name in names if name not in replicas]:
                self._heartbeats()  # silence counts from now, not from when the agents were read
                in_memory += self._begin_reads(missing, is_all=not in_memory)
            for _ in self._rounds(wanted, timeout):
                for result in (*in_memory, *self._finished_reads()):
                    if isinstance(result, Recovered):
                        wanted[result.agent_id] = _WantedAgent(whose(result), result)
                    else:
                        who = Claimant(agent_id=result.agent_id, session_id="", request_id=None)
                        yield ClaimOutcome(who=who, error=result.error)
                in_memory = []
                yield from self._claim_free(wanted, owner, ours=ours)
            reason = "it was not released before the timeout" if timeout_s else _NOT_EXPIRED
            for agent in wanted.values():
                yield ClaimOutcome(who=agent.who, error=owned_by(agent.head, reason))
        finally:
            for read in self._reads:
                read.cancel()
            self._threads.retire()
            if self._period is not None:
                owners = {agent.head.incarnation for agent in wanted.values()}
                blockers = owners - self._expired_owners
                self._claimer.owners.leave(self._period, blockers, self._expired_owners)

    def _begin_reads(self, names: list[str], *, is_all: bool) -> list[Recovered | Failed]:
        """Start to read agents in the background, and return an empty list.

        If these are all the wanted agents (``is_all``) and they share one partition, a read delays
        no other agent. They are then read on this thread, and returned.
        """
        # Ids without an agent are read too: a new agent continues the chain of a deleted one.
        keys_by_partition = [keys or () for _, keys in self._recovery.by_partition(names)]
        if is_all and len(keys_by_partition) == 1:
            return list(look_many(self._recovery, names))
        # `look_many` is a generator, so the reading happens in `list`, on the other thread.
        reads = (look_many(self._recovery, map(bytes.decode, keys)) for keys in keys_by_partition)
        self._reads = [self._threads.submit(list, read) for read in reads]
        return []

    def _finished_reads(self) -> Iterator[Recovered | Failed]:
        """Remove the background reads that have finished, and yield their agents."""
        finished = [read for read in self._reads if read.done()]
        for read in finished:
            self._reads.remove(read)
            yield from read.result()

    def _claim_free(
        self, wanted: dict[str, _WantedAgent], owner: bytes, *, ours: bool
    ) -> Iterator[ClaimOutcome]:
        """One round: claim the agents that are free. Agents with an outcome leave ``wanted``."""
        yield from self._drop_refused(wanted, owner, ours=ours)
        # This only names the wait for a deadline. An abandoned step's wait ends in `_rounds`.
        with AgentWait(_describe_claim(wanted), outlasts_step=True).lasting():
            heads = [agent.head for agent in wanted.values()]
            free = [wanted[head.agent_id] for head in self._free(heads)]
        if free:
            for taken in self._claim(free):
                del wanted[taken.who.agent_id]
                yield taken
        has_lost_race = any(agent.who.agent_id in wanted for agent in free)
        if has_lost_race:  # the winner's claim is in the head, and may be a reason to refuse
            yield from self._drop_refused(wanted, owner, ours=ours)

    def _drop_refused(
        self, wanted: dict[str, _WantedAgent], owner: bytes, *, ours: bool
    ) -> Iterator[ClaimOutcome]:
        """Remove the agents that must not be claimed from ``wanted``, and yield their errors."""
        for agent in tuple(wanted.values()):
            error = self._refusal(agent.head, owner, ours=ours)
            if error is not None:
                del wanted[agent.who.agent_id]
                yield ClaimOutcome(who=agent.who, error=error)

    def _rounds(self, wanted: Mapping[str, _WantedAgent], timeout: _ClaimTimeout) -> Iterator[None]:
        """Yield whenever agents may have become free, until none is left or the time is up. The
        caller changes ``wanted`` between the rounds.
        """
        log_read_s = time.monotonic()
        explain_s = log_read_s + _EXPLAIN_AFTER_S
        while True:
            check_cancelled()
            yield
            now_s = time.monotonic()
            deadline_s = timeout.deadline_s(wanted.values(), self._tracker)
            is_wait_over = not wanted or now_s >= deadline_s
            if is_wait_over and not self._reads:  # an agent that is being read still gets a round
                return
            if wanted and explain_s <= now_s < deadline_s:
                _log_wait(wanted, deadline_s - now_s)
                explain_s = math.inf
            # A new probe postpones the next read of the log. The probe comes back within moments,
            # and a read would delay the claims that follow it.
            log_read_s = max(log_read_s, self._probes.written_s) if wanted else now_s
            log_interval_s = min(_READ_LOG_S, _READ_LOG_FOR_EACH_S * len(wanted))
            with AgentWait(_describe_claim(wanted), outlasts_step=self._outlasts_step).blocking():
                if wanted and now_s >= log_read_s + log_interval_s:
                    self._read_releases(wanted.values())
                    log_read_s = time.monotonic()
                if self._period is not None and now_s >= self._read_heartbeats_from_s:
                    self._claimer.owners.read(self._period)
                if self._reads:
                    wait(self._reads, _POLL_S, FIRST_COMPLETED)
                else:
                    pause(_POLL_S)

    def _read_releases(self, wanted: Iterable[_WantedAgent]) -> None:
        """Bring the agents' heads up to date. After a retryable error, a later round does so."""
        try:
            for _ in self._advance(wanted):
                pass
        except RetryableError as error:
            log.info("the log is not read for releases now: %s", error)

    def _refusal(self, head: Head, owner: bytes, *, ours: bool) -> AgentOwned | None:
        """The error for an agent that must not be claimed at this head; None if it may be."""
        is_with_owner = head.owned and head.incarnation == owner
        if owner and not is_with_owner:
            text = f"the process that failed no longer owns agent {head.agent_id!r}"
            return AgentOwned(text, head.epoch)
        if ours and not self._claimer.is_leftover(head):
            return owned_by(head, "another session has it")
        if self._objection and (reason := self._objection(head)):
            return AgentOwned(f"agent {head.agent_id!r} {reason}", head.epoch)
        return None

    def _heartbeats(self) -> HeartbeatTracker:
        """The tracker. If there is none yet, this joins the connection's watch."""
        if self._tracker is None:
            self._period = self._claimer.owners.join()
            round_trips = round_trips_of(self._recovery.config)
            release_s = round_trips.patience_s(_RELEASE_S, _RELEASE_TRIPS)
            quarter_lease_s = self._lease.lease_ms / 1000 / 4
            self._read_heartbeats_from_s = time.monotonic() + min(release_s, quarter_lease_s)
            self._tracker = self._period.reader.tracker
        return self._tracker

    def _free(self, heads: list[Head]) -> Iterator[Head]:
        """The agents that may be claimed: without an owner, or with one whose lease expired."""
        now_s = self._lease.clock.now()
        for head in heads:
            seen_s = self._first_seen_s.setdefault(head.nonce, now_s)
            if not self._claimer.is_owned(head):
                yield head
            elif self._probes.has_expired(head, self._heartbeats(), seen_s):
                self._expired_owners.add(head.incarnation)
                yield head

    def _new_nonces(self, free: list[_WantedAgent]) -> dict[str, bytes]:
        """A nonce for the claim of each agent, by agent id."""
        random = io.BytesIO(secrets.token_bytes(_NONCE_BYTES * len(free)))  # one system call
        nonces = {}
        for agent in free:
            nonce = random.read(_NONCE_BYTES)
            # A claim with an objection is meant only for the life that its claimer has read.
            if self._objection and agent.head.exists:
                mark = _life_mark(agent.head)
                nonce = nonce[len(mark) :] + mark
            nonces[agent.who.agent_id] = nonce
        return nonces

    def _claim(self, free: list[_WantedAgent]) -> Iterator[ClaimOutcome]:
        """Send the claims together, and read them back. Yields no outcome for an agent that another
        process has claimed first, so that agent stays wanted.
        """
        for agent in free:
            if agent.head.deleted:
                self._claimer.before_revival(agent.head)
        generation = self._lease.start()
        nonces = self._new_nonces(free)
        values: dict[str, bytes] = {}
        reports: dict[bytes, AgentReport] = {}
        for agent in free:
            name = agent.who.agent_id
            epoch = agent.head.epoch + 1
            reports[nonces[name]] = _agent_report(agent.who, epoch)
            encoder = self._claimer.encoder(agent.who, epoch, nonces[name])
            values[name] = encoder.claim(self._claimer.time_ms())
            self.tried[name].append(nonces[name])

        claims = self._claimer.claims
        undecided = {agent.who.agent_id: agent for agent in free}
        offsets: dict[str, int] = {}
        try:
            claims.add(reports)
            for name, outcome in zip(values, self._send(free, values), strict=True):
                if isinstance(outcome, HeadwaterError):
                    claims.give_up(name, (nonces[name],), late=True)  # it may reach the log anyway
                    yield ClaimOutcome(who=undecided.pop(name).who, error=outcome)
                else:
                    offsets[name] = outcome
            written = list(undecided.values())
            for agent, error in self._read_back(written, _ends_of_claims(written, offsets)):
                name = agent.who.agent_id
                claim = Claim(
                    recovered=agent.recovered,
                    epoch=agent.head.epoch,
                    nonce=nonces[name],
                    generation=generation,
                )
                del undecided[name]
                if error is not None:
                    claims.give_up(name, (claim.nonce,), late=True)
                    yield ClaimOutcome(who=agent.who, error=error)
                elif claim.admitted:
                    yield ClaimOutcome(who=agent.who, claim=claim)
                else:
                    claims.discard(claim.nonce)
        finally:
            # If the caller or an exception has ended this early, no session will use these claims.
            for name, agent in undecided.items():
                claims.give_up(name, (nonces[name],), agent.recovered, late=True)

    def _send(
        self, free: Iterable[_WantedAgent], values: Mapping[str, bytes]
    ) -> list[int | HeadwaterError]:
        """Write the encoded claims. Returns the offset or the error of each."""
        crash_point("session.before_claim")
        records = [
            (agent.recovered.partition, agent.who.agent_id.encode(), values[agent.who.agent_id])
            for agent in free
        ]
        outcomes = self._lease.send_claims(records)
        crash_point("session.after_claim")
        return outcomes

    def _read_back(
        self, wanted: Collection[_WantedAgent], untils: Mapping[int, int]
    ) -> Iterator[tuple[_WantedAgent, HeadwaterError | None]]:
        """Read each agent up to the end of the claims in its partition, and yield it with its
        error, if any. After an error, smaller groups are read, to find the agents that cause it.
        """
        unread = {agent.who.agent_id: agent for agent in wanted}
        try:
            for agent in self._advance(wanted, untils):
                del unread[agent.who.agent_id]
                yield agent, None
            return
        except HeadwaterError as error:
            failure = error
        groups = _split_for_retry(unread.values(), failure)
        if len(groups) == 1:
            for agent in unread.values():
                yield agent, failure
        else:
            for group in groups:
                yield from self._read_back(group, untils)

    def _advance(
        self, wanted: Iterable[_WantedAgent], untils: Mapping[int, int] | None = None
    ) -> Iterator[_WantedAgent]:
        """Read newer records, and yield each agent as soon as its partition was read."""
        by_id = {agent.recovered.agent_id: agent for agent in wanted}
        behind = [agent.recovered for agent in by_id.values()]
        for group in self._recovery.advance_many(behind, untils):
            for recovered in group:
                agent = by_id[recovered.agent_id]
                agent.recovered = recovered
                yield agent


def _split_for_retry(
    agents: Collection[_WantedAgent], error: HeadwaterError
) -> list[list[_WantedAgent]]:
    """Split agents whose common read has failed: by partition, or one by one if they share a
    partition and the error is not retryable.
    """
    by_partition: defaultdict[int, list[_WantedAgent]] = defaultdict(list)
    for agent in agents:
        by_partition[agent.recovered.partition].append(agent)
    if len(by_partition) == 1 and not isinstance(error, RetryableError):
        return [[agent] for agent in agents]
    return list(by_partition.values())


def _ends_of_claims(agents: Iterable[_WantedAgent], offsets: Mapping[str, int]) -> dict[int, int]:
    """For each partition, the offset after the last claim that was written to it."""
    ends: dict[int, int] = {}
    for agent in agents:
        partition = agent.recovered.partition
        ends[partition] = max(ends.get(partition, 0), offsets[agent.who.agent_id] + 1)
    return ends


def _agent_report(who: Claimant, epoch: int) -> AgentReport:
    """The entry for a claimed agent in this process's heartbeats."""
    return AgentReport(agent_id=who.agent_id, kind=who.kind, epoch=epoch)


def _expires_s(head: Head | PermitHolder, tracker: HeartbeatTracker) -> float:
    """When the owner's lease has certainly expired, unless another heartbeat of it is read."""
    return tracker.last_s(head.incarnation) + head.lease_ms / 1000 * _CLOCK_DRIFT
