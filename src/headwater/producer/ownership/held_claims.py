"""The claims of this process: which of them sessions hold, and the release of the unused ones."""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

from headwater.concurrency.clock import back_off, wall_ms
from headwater.concurrency.locks import SafeLock
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.config import Config
from headwater.errors import HeadwaterError
from headwater.fleet.records import AgentReport
from headwater.kafka.health.broker_clock import broker_clock
from headwater.log.records import Encoder
from headwater.producer.ownership.lease import Lease
from headwater.recovery import Recovered
from headwater.recovery.bulk import look_heads
from headwater.recovery.recover import HeadsOnly

log = logging.getLogger("headwater.release")

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.05, 5.0
_REPORTED = 500
"""The most agents in the range of a client's heartbeat, and the most new ones besides."""
_RESTART = Restart(longest_s=0.5)
"""The thread restarts soon, since other agents wait. Each failed agent has its own back-off."""


@dataclass(slots=True)
class _UnusedClaims:
    """The claims of one agent that no session uses."""

    nonces: set[bytes] = field(default_factory=set)
    recovered: Recovered | None = None
    """The agent as it was last read."""
    late: bool = False
    """Whether a claim whose acknowledgement was lost may still arrive in the log."""
    late_until_s: float = 0.0
    """When such a claim can no longer arrive."""
    next_attempt_s: float = 0.0
    attempts: int = 0


class Claims:
    """The claims that this process has made, by nonce. Thread-safe.

    A claim is *live* from before it is written until its session ends. During that time, nothing
    else in this process takes the agent. A thread releases the agents of ended claims, and retries
    until the log confirms the release. Otherwise no other process could claim them while this
    process's lease holds.
    """

    def __init__(self, config: Config, partitions: int, lease: Lease) -> None:
        self._config = config
        self._partitions = partitions
        self._lease = lease
        self._live: dict[bytes, AgentReport] = {}
        self._unlisted: dict[bytes, AgentReport] = {}
        """The live claims with a kind that no heartbeat has listed yet."""
        self._reported_through = ""
        """The next heartbeat lists the agents whose ids sort after this one."""
        # A SimpleQueue, because destructors call its put(), at any instruction of any thread.
        self._given_up: queue.SimpleQueue[tuple[str, _UnusedClaims] | None] = queue.SimpleQueue()
        """Hands claims to the thread, with their agent's id. None asks the thread to end."""
        self._unreleased: dict[str, _UnusedClaims] = {}
        """By agent id. Only the thread uses this."""
        self._lock = SafeLock()
        self._heads: HeadsOnly | None = None
        """The thread's reader while it reads, so that :meth:`close` can interrupt it."""
        self._loops = LoopThreads()
        self._is_closing = False

    def __contains__(self, nonce: bytes | None) -> bool:
        return nonce in self._live

    def add(self, claims: Mapping[bytes, AgentReport]) -> None:
        """Register claims, by nonce, before they are written."""
        with self._lock:
            # The thread starts here, and stays: a destructor that calls give_up cannot start one.
            self._loops.on_demand("release", self._run, _RESTART, self._lock)
        self._live.update(claims)
        self._unlisted.update({nonce: each for nonce, each in claims.items() if each.kind})

    def announce(self, nonce: bytes) -> None:
        """List a claim in a heartbeat soon. If it has a kind, wait for that: a node continues only
        the agents of which detectors know.
        """
        self._lease.announce(wait=nonce in self._unlisted)
        for _ in range(len(self._unlisted) // _REPORTED + 1):
            if nonce in self._unlisted:
                self._lease.announce(wait=True)

    def discard(self, *nonces: bytes) -> None:
        """Forget claims without releasing their agents, which this process will claim again."""
        for nonce in nonces:
            self._live.pop(nonce, None)
            self._unlisted.pop(nonce, None)

    def report(self, detailed: bool) -> dict[str, Any]:
        """The fields of a client's next heartbeat: its agents, or the next ones if there are too
        many for one heartbeat. New agents with a kind do not wait for their turn.
        """
        if not detailed:
            return {}
        reports = list(self._live.values())  # a copy, since other threads change the claims
        live = {report.agent_id: report for report in reports}
        after = self._reported_through
        remaining = sorted(agent_id for agent_id in live if agent_id > after)
        listed = remaining[:_REPORTED]
        has_more = len(listed) < len(remaining)
        self._reported_through = listed[-1] if has_more else ""
        agents = {agent_id: live[agent_id] for agent_id in listed}
        for nonce, report in list(self._unlisted.items())[:_REPORTED]:
            agents[report.agent_id] = report
            self._unlisted.pop(nonce, None)
        return {
            # Complete within this range of ids: readers drop the other agents in it.
            "agents_complete": True,
            "agents_after": after,
            "agents_through": self._reported_through,
            "agents": [report.to_record() for report in agents.values()],
        }

    def give_up(
        self,
        agent_id: str,
        nonces: Iterable[bytes],
        recovered: Recovered | None = None,
        *,
        late: bool = False,
    ) -> None:
        """Release an agent in the background, because no session will use these claims.

        ``recovered`` is the agent as it was last read. The caller must not use it any more.
        ``late`` says that a claim may not have reached the log yet.
        """
        unused = _UnusedClaims(set(nonces), recovered, late)
        self._given_up.put((agent_id, unused))
        self.discard(*unused.nonces)

    def close(self, timeout_s: float) -> None:
        """Try once more to release what is left, for no longer than ``timeout_s``."""
        self._given_up.put(None)
        self._loops.join(timeout_s)  # before the stop, which could prevent the last attempt
        self._loops.stop(0.0)
        if (heads := self._heads) is not None:
            heads.close()  # cuts a read short that gets no answer

    def _run(self, _: threading.Event) -> None:
        """The thread's loop. When the connection closes, every agent gets one last attempt."""
        while not self._is_closing:
            self._is_closing = self._await_work()
            now_s = time.monotonic()
            due = {
                agent_id: unused
                for agent_id, unused in self._unreleased.items()
                if self._is_closing or unused.next_attempt_s <= now_s
            }
            for unused in due.values():
                unused.attempts += 1
                pause_s = back_off(unused.attempts, _FIRST_PAUSE_S, _LONGEST_PAUSE_S)
                unused.next_attempt_s = now_s + pause_s
            self._release(due)

    def _await_work(self) -> bool:
        """Wait until an attempt is due or claims are abandoned, and collect those claims. Returns
        whether the connection is being closed.
        """
        due_s = min((unused.next_attempt_s for unused in self._unreleased.values()), default=None)
        timeout_s = None if due_s is None else max(0.0, due_s - time.monotonic())
        with suppress(queue.Empty):
            while (item := self._given_up.get(timeout=timeout_s)) is not None:
                agent_id, unused = item
                if (earlier := self._unreleased.get(agent_id)) is not None:
                    unused.nonces |= earlier.nonces
                    unused.late |= earlier.late
                self._expect_late(unused)
                self._unreleased[agent_id] = unused
                timeout_s = 0.0  # empty the queue without waiting again
            return True
        return False

    def _expect_late(self, unused: _UnusedClaims) -> None:
        # A claim arrives before its producer gives up on it, or soon after.
        unused.late_until_s = time.monotonic() + 2 * self._config.send_timeout.total_seconds()

    def _release(self, due: Mapping[str, _UnusedClaims]) -> None:
        """Read the heads of these agents, and release the agents that unused claims own."""
        if not due:
            return
        heads = self._heads = HeadsOnly(self._config, self._partitions)
        try:
            partitions = {
                partition: {key.decode(): due[key.decode()] for key in keys or ()}
                for partition, keys in heads.by_partition(due)
            }

            def attempts(partition: int) -> int:
                return min(unused.attempts for unused in partitions[partition].values())

            # A partition that cannot be read takes a whole timeout, so it comes last.
            for partition in sorted(partitions, key=attempts):
                if self._loops.stopping.is_set():
                    return
                self._release_in(heads, partition, partitions[partition])
        finally:
            self._heads = None
            heads.close()

    def _release_in(
        self, heads: HeadsOnly, partition: int, due: Mapping[str, _UnusedClaims]
    ) -> None:
        """:meth:`_release` for the agents of one partition."""
        behind = [unused.recovered for unused in due.values() if unused.recovered]
        unread = {agent_id.encode() for agent_id, unused in due.items() if not unused.recovered}
        try:
            found = list(look_heads(heads, partition, unread)) if unread else []
            found += chain.from_iterable(heads.advance_many(behind))
            self._release_owned({recovered.agent_id: recovered for recovered in found}, due)
        except HeadwaterError as error:
            log.debug("%d agents are not released yet: %s", len(due), error)
            for unused in due.values():
                self._expect_late(unused)

    def _release_owned(
        self, agents: Mapping[str, Recovered], due: Mapping[str, _UnusedClaims]
    ) -> None:
        """Send a RELEASE for each agent that an unused claim owns. Forget each other agent, unless
        a late claim may still arrive.
        """
        releases = []
        for agent_id, recovered in agents.items():
            unused = due[agent_id]
            unused.recovered = recovered
            if recovered.head.nonce in unused.nonces:
                releases.append(self._record(recovered))
                # The claim has arrived. The next attempt checks whether the release was admitted.
                unused.late = False
            elif not unused.late or time.monotonic() > unused.late_until_s:
                del self._unreleased[agent_id]
        # Errors are ignored: each agent stays in `_unreleased` until a read shows its release.
        self._lease.send_claims(releases)

    def _record(self, recovered: Recovered) -> tuple[int, bytes, bytes]:
        """The partition, key and value of a RELEASE. The record extends this head, so it cannot end
        a later claim.
        """
        head = recovered.head
        log.info("agent %s: releasing it, no session here uses it", head.agent_id)
        encoder = Encoder(
            agent_id=head.agent_id,
            epoch=head.epoch,
            nonce=head.nonce,
            session_id=head.session_id,
            request_id=head.request_id,
            node_id=self._lease.node_id,
            incarnation=self._lease.incarnation,
            lease_ms=self._lease.lease_ms,
        )
        now_ms = wall_ms() + broker_clock(self._config).skew.behind_ms
        value = encoder.record("RELEASE", head.hash, head.sequence + 1, b"", now_ms)
        return recovered.partition, head.agent_id.encode(), value
