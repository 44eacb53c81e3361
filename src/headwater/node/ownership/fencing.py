"""Fences a node: when its lease expires, all its agents stop before another process may claim them.

Their states are saved on the node's own disk. When the lease holds again, the node claims the
agents that it still owns.

If only the wall clock has ended the lease, it was probably set, and no step is cancelled: each
agent is claimed again between two steps. Until then its session checks ownership as any other does.

Notes:
- A node renews its lease with heartbeats. Dedicated threads send the heartbeats, so a blocking call
  in a step does not stop them. If these threads do not run for half a lease, the node stops sending
  heartbeats, because it can no longer enforce its lease.
- The lease expires if the brokers are unreachable or the process is suspended. The node is then
  *fenced*, and does the following:
  - It cancels all steps and closes all sessions within milliseconds, before another process may
    claim the agents.
  - It saves each state as an emergency checkpoint in ``emergency/AGENT/…`` under ``--data-dir``,
    and keeps the last three. You can load one with ``headwater checkpoint import``. A read-only
    node skips this, because it has changed nothing.
  - Once the lease is renewed, it stops saving checkpoints, because the log has all states. It
    gradually reclaims the agents that it still owns according to the log, and drops the others.
  - It repeats the interrupted steps. An agent that was between two steps waits out the rest of its
    pause.
- When a paused virtual machine resumes, the node may notice only a jump of the wall clock. If the
  clock jumps past the end of the lease, the node reclaims each agent between two steps. Running
  steps continue, but their changes and effects raise ``Fenced`` if another process has taken the
  agent.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable
from functools import cache

from headwater.concurrency.clock import wall_ms
from headwater.config.settings import LONGEST_LEASE
from headwater.encryption import Keyring, keyring_of
from headwater.encryption.exports import encrypt_export
from headwater.errors import HeadwaterError, SessionClosed, Unavailable
from headwater.kafka.health.quotas import quota_clause
from headwater.log.checkpoints import Checkpoint
from headwater.log.lifecycle.causes import ERROR
from headwater.log.snapshots.exports import encode_export
from headwater.node.background import TaskPool
from headwater.node.host import AgentHost
from headwater.node.steps.agent_slot import AgentSlot
from headwater.producer.ownership.lease import Lease, LeaseTerm
from headwater.producer.sessions.session import Session
from headwater.producer.steps.session_control import SessionControl
from headwater.recovery import Recovery
from headwater.tiers.store import ByteStore

log = logging.getLogger("headwater.node")

_FILES = 3
_ERASED_S = 600.0
_COPY_ATTEMPTS = 5
_MIN_REMAINING = 1 / 3
_STEADY_LEASES = 10
_JUMPED = "the wall clock jumped past the end of the lease, as after a pause of the machine"


class LeaseGuard:
    """Fences and resumes the node. One thread calls :meth:`check` every few milliseconds.

    ``on_resumed`` gets the time in milliseconds for which the node was fenced.
    """

    def __init__(
        self,
        lease: Lease,
        host: AgentHost,
        tasks: TaskPool,
        store: ByteStore | None,
        on_resumed: Callable[[int], None],
    ) -> None:
        self._lease = lease
        self._host = host
        self._tasks = tasks
        self._store = store
        self._keyring = keyring_of(lease.config)
        self._on_resumed = on_resumed
        self._term: LeaseTerm | None = None  # no lease yet
        self._to_claim: list[AgentSlot] = []
        """Agents that are held until their step has ended, after a jump of the wall clock."""
        self._held = -1, 0.0
        """The newest lease that was seen to hold while the node was fenced, and since when."""
        self._fenced_at_ms = 0
        self._min_remaining_s = lease.lease_ms / 1000 * _MIN_REMAINING
        self._checked_s = lease.clock.now()
        self._stall = -math.inf, 0.0
        """When the last stall of the whole process ended, and its length."""
        self._saved_versions: dict[str, int] = {}

    @property
    def remaining_s(self) -> float:
        """Time until the lease expires; negative after that."""
        return self._lease.clock.term.until_s - self._lease.clock.now()

    def holds(self) -> bool:
        """Whether the lease holds under which the node runs its agents."""
        return self._term is None or self._lease.holds(self._term.generation)

    def check(self) -> None:
        """Fence the node if its lease has expired, or resume it."""
        now_s = self._lease.clock.now()  # first: the term cannot be older than this
        term = self._lease.clock.term
        holds = self._lease.clock.holds(term.generation)
        gap_s, self._checked_s = now_s - self._checked_s, now_s
        if gap_s > self._lease.lease_ms / 2000:
            self._stall = now_s, gap_s
        if self._term is None:
            self._term = term if holds else None
            return
        jumps = term.jumps - self._term.jumps
        has_expired = now_s >= term.until_s or term.generation != self._term.generation + jumps
        if not self._host.fenced and has_expired:
            self._fence()
        elif not self._host.fenced and jumps:
            self._hold_all()
            self._term = term
        if self._to_claim:
            self._to_claim = [slot for slot in self._to_claim if not self._end_run(slot)]
        if self._host.fenced and holds and self._is_stable(term.generation):
            self._term = term
            self._host.fenced = False
            self._on_resumed(wall_ms() - self._fenced_at_ms)

    def _hold_all(self) -> None:
        log.warning("%s; the node claims its agents again", _JUMPED)
        for slot in list(self._host.slots.values()):
            slot.hold(0.0)
            self._to_claim.append(slot)

    def _end_run(self, slot: AgentSlot) -> bool:
        """Have a held agent claimed again; False while its step or a claim is in progress."""
        if (slot.stepping or slot.claiming) and not slot.gone:
            return False
        if not (slot.gone or slot.ending):
            self._host.abandon(slot, SessionClosed(f"agent {slot.agent_id!r}: {_JUMPED}"))
        slot.unhold()
        if not slot.gone:
            self._host.schedule(slot)  # a claim may have started a run meanwhile
        return True

    def _is_stable(self, generation: int) -> bool:
        """Whether the lease will probably hold: not while the brokers are slow, unless it has held
        for long nevertheless.
        """
        now_s = self._lease.clock.now()
        if self._held[0] != generation:
            self._held = generation, now_s
        held_leases = (now_s - self._held[1]) * 1000 / self._lease.lease_ms
        steady = not self._lease.strained or held_leases > _STEADY_LEASES
        return steady and self.remaining_s >= self._min_remaining_s

    def _fence(self) -> None:
        host = self._host
        host.fenced = True
        self._fenced_at_ms = wall_ms()
        cause = self._explain_stall() + quota_clause()
        error = SessionClosed(f"the lease of node {self._lease.node_id!r} expired{cause}")
        sessions = host.abandon_all(error)
        message = f"the lease expired; {len(sessions)} agents were stopped{cause}"
        log.warning("%s", message)
        host.outbox.audit("node.fenced", message=message, agents=len(sessions))
        # A read-only node has changed nothing, and other nodes may have its agents by now.
        if self._store is not None and sessions and not host.read_only:
            store = self._store
            self._tasks.submit(lambda: self._save_all(store, sessions))

    def _explain_stall(self) -> str:
        """Cause and remedy if the process stood still during steps, whose agents report it too."""
        (ended_s, stall_s), lease_s = self._stall, self._lease.lease_ms / 1000
        stepping = [slot for slot in list(self._host.slots.values()) if slot.stepping]
        if self._checked_s - ended_s > lease_s or not stepping:
            return ""
        cause = (
            f"no thread ran for {stall_s:.1f} s: a step held the GIL in native code, or the "
            "process was suspended. Run such code in a subprocess"
        )
        if (needed_s := math.ceil(2 * stall_s)) <= LONGEST_LEASE.total_seconds():
            cause += f", or raise `lease` (HEADWATER_LEASE) from {lease_s:g} s to {needed_s} s"
        for slot in stepping:
            slot.set_error(cause, ERROR)
        names = ", ".join(repr(slot.agent_id) for slot in stepping[:5])
        return f"; {cause}. In a step: {names}{', ...' if stepping[5:] else ''}"

    def _save_all(self, store: ByteStore, sessions: list[Session]) -> None:
        saved = 0
        for session in sessions:
            if not self._host.fenced:
                break  # the log is available again, and holds all states
            version = session.version
            if self._saved_versions.get(session.agent_id) == version:
                saved += 1
            elif save_session(store, session, "the node's lease expired", self._keyring):
                self._saved_versions[session.agent_id] = version
                saved += 1
        self._host.outbox.audit(
            "node.emergency",
            message=f"saved emergency checkpoints of {saved} agents on the node's disk",
            kept=saved,
            agents=len(sessions),
        )


def remove_erased(store: ByteStore, recovery: Recovery, stop: threading.Event) -> None:
    """Remove the files of every id that was erased, now and again until ``stop`` is set.

    Also a successor's: a file's version counts unacknowledged changes, so it does not tell whose it
    is. The log has just answered, so the file is not needed.
    """
    while True:
        erasures = cache(recovery.deletions.erasures)
        try:
            for entry in list(store.scan("emergency/")):
                agent_id = entry.key.removeprefix("emergency/").rpartition("/")[0]
                if agent_id in erasures(recovery.partition_of(agent_id)):
                    store.remove(entry.key)
        except HeadwaterError as error:
            log.warning("emergency checkpoints of erased agents are not removed yet: %s", error)
        if stop.wait(min(_ERASED_S, recovery.config.erase_step_ms / 1000)):
            return


def save_session(
    store: ByteStore, session: Session, label: str, keyring: Keyring | None = None
) -> bool:
    """Save a session's state, including unacknowledged changes, as a checkpoint file; whether that
    succeeded. The file is only needed if the log is lost.
    """
    folder = f"emergency/{session.agent_id}/"
    try:
        checkpoint, data = emergency_checkpoint(session, label)
        name = f"{checkpoint.created_at:015d}-{checkpoint.version}"
        store.put(folder + name, encrypt_export(keyring, data))
        # The ids of other agents may begin with this one and a slash.
        own = [each.key for each in store.scan(folder) if "/" not in each.key[len(folder) :]]
        for old in own[:-_FILES]:
            store.remove(old)
    except HeadwaterError as error:
        log.warning("agent %s: no emergency checkpoint: %s", session.agent_id, error)
        return False
    return True


def emergency_checkpoint(session: Session, label: str) -> tuple[Checkpoint, bytes]:
    """A checkpoint of a session's state, including unacknowledged changes, and its file."""
    for _ in range(_COPY_ATTEMPTS):
        try:
            made, document = SessionControl(session).emergency_copy(label)
            break
        except RuntimeError as error:  # the abandoned step still changes the state
            log.debug("agent %s changed during a copy: %s", session.agent_id, error)
    else:
        raise Unavailable(f"agent {session.agent_id!r} changed during every copy")
    return made, encode_export(made, document)
