"""The claims of this process: which of them sessions hold, and the release of the unused ones."""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from headwater.concurrency.clock import back_off, wall_ms
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.config import Config
from headwater.errors import HeadwaterError
from headwater.fleet.records import AgentReport
from headwater.kafka.health.broker_clock import broker_clock
from headwater.log.records import Encoder
from headwater.producer.ownership.lease import Lease
from headwater.recovery import Recovered
from headwater.recovery.recover import HeadsOnly

log = logging.getLogger("headwater.release")

_FIRST_S, _LONGEST_S = 0.05, 5.0
_REPORTED = 500
"""The most agents in a client's heartbeat."""
_RESTART = Restart(longest_s=0.5)
"""Soon, since other agents wait. The agents that failed have a back-off of their own."""


@dataclass(slots=True)
class _Unused:
    """An agent with claims that no session uses. ``recovered`` is the agent as it was last read.
    ``late``: a claim whose acknowledgement was lost may arrive in the log until ``until_s``.
    """

    nonces: set[bytes] = field(default_factory=set)
    recovered: Recovered | None = None
    late: bool = False
    until_s: float = 0.0
    next_s: float = 0.0
    attempts: int = 0


class Claims:
    """The claims that this process has made, by nonce. Safe for any thread.

    A claim is *live* from before it is written until its session ends. While it is, nothing else in
    this process takes the agent. A thread releases the agents of ended claims, and retries until
    the log confirms it: otherwise no other process could claim them while this one's lease holds.
    """

    def __init__(self, config: Config, partitions: int, lease: Lease) -> None:
        self._config = config
        self._partitions = partitions
        self._lease = lease
        self._live: dict[bytes, AgentReport] = {}
        self._reported_through = ""
        # Its put() may be called by destructors, at any instruction of any thread.
        self._given_up: queue.SimpleQueue[tuple[str, _Unused] | None] = queue.SimpleQueue()
        self._left: dict[str, _Unused] = {}
        self._lock = threading.Lock()
        self._heads: HeadsOnly | None = None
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

    def discard(self, *nonces: bytes) -> None:
        """Forget claims without releasing their agents, which this process will claim again."""
        for nonce in nonces:
            self._live.pop(nonce, None)

    def report(self, detailed: bool) -> dict[str, Any]:
        """The fields of a client's next heartbeat: its agents, or the next ones if there are too
        many for one heartbeat.
        """
        if not detailed:
            return {}
        live = {each.agent_id: each for each in list(self._live.values())}
        after = self._reported_through
        left = sorted(agent_id for agent_id in live if agent_id > after)
        listed = left[:_REPORTED]
        self._reported_through = listed[-1] if len(listed) < len(left) else ""
        return {
            "agents_complete": True,
            "agents_after": after,
            "agents_through": self._reported_through,
            "agents": [live[agent_id].to_record() for agent_id in listed],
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
        ``recovered`` is the agent as it was last read; the caller must not use it any more.
        """
        unused = _Unused(set(nonces), recovered, late)
        self._given_up.put((agent_id, unused))
        self.discard(*unused.nonces)

    def close(self, timeout_s: float) -> None:
        """Try once more to release what is left, for no longer than ``timeout_s``."""
        self._given_up.put(None)
        self._loops.join(timeout_s)  # before the stop, which could prevent the last attempt
        self._loops.stop(0.0)
        if (heads := self._heads) is not None:
            heads.close()  # which shortens a read that gets no answer

    def _run(self, _: threading.Event) -> None:
        while not self._is_closing:
            self._is_closing = closing = self._take()
            now_s = time.monotonic()
            due = {name: e for name, e in self._left.items() if closing or e.next_s <= now_s}
            for each in due.values():
                each.attempts += 1
                each.next_s = now_s + back_off(each.attempts, _FIRST_S, _LONGEST_S)
            self._release(due)

    def _take(self) -> bool:
        """Wait until there is something to do; whether the connection is being closed."""
        due_s = min((each.next_s for each in self._left.values()), default=None)
        timeout_s = None if due_s is None else max(0.0, due_s - time.monotonic())
        with suppress(queue.Empty):
            while (given := self._given_up.get(timeout=timeout_s)) is not None:
                agent_id, unused = given
                if (known := self._left.get(agent_id)) is not None:
                    unused.nonces |= known.nonces
                    unused.late |= known.late
                self._expect_late(unused)
                self._left[agent_id] = unused
                timeout_s = 0.0
            return True
        return False

    def _expect_late(self, unused: _Unused) -> None:
        # A claim arrives before its producer gives up on it, or soon after.
        unused.until_s = time.monotonic() + 2 * self._config.send_timeout.total_seconds()

    def _release(self, due: Mapping[str, _Unused]) -> None:
        """Read the heads of these agents, and release the agents that unused claims own."""
        if not due:
            return
        heads = self._heads = HeadsOnly(self._config, self._partitions)
        try:
            parts = [[key.decode() for key in keys or ()] for _, keys in heads.by_partition(due)]
            # One that cannot be read takes a whole timeout, so it comes last.
            for names in sorted(parts, key=lambda names: min(due[name].attempts for name in names)):
                if self._loops.stopping.is_set():
                    return
                self._release_in(heads, {name: due[name] for name in names})
        finally:
            self._heads = None
            heads.close()

    def _release_in(self, heads: HeadsOnly, due: Mapping[str, _Unused]) -> None:
        """:meth:`_release` for the agents of one partition."""
        try:
            known = [
                each.recovered or heads.recover_or_empty(agent_id) for agent_id, each in due.items()
            ]
            for group in heads.advance_many(known):
                self._release_owned({r.agent_id: r for r in group}, due)
        except HeadwaterError as error:
            log.debug("%d agents are not released yet: %s", len(due), error)
            for each in due.values():
                self._expect_late(each)

    def _release_owned(self, found: Mapping[str, Recovered], due: Mapping[str, _Unused]) -> None:
        owned = []
        for agent_id, recovered in found.items():
            each = due[agent_id]
            each.recovered = recovered
            if recovered.head.nonce in each.nonces:
                owned.append(self._record(recovered))
                each.late = False  # it has arrived; the next look sees whether the release counts
            elif not each.late or time.monotonic() > each.until_s:
                del self._left[agent_id]
        self._lease.send_claims(owned)

    def _record(self, recovered: Recovered) -> tuple[int, bytes, bytes]:
        """Partition, key and value of a RELEASE. It extends this head, so ends no later claim."""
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
