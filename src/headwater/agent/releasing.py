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

from headwater.agent.lease import Lease
from headwater.clock import back_off, wall_ms
from headwater.config import Config
from headwater.errors import HeadwaterError
from headwater.fleet.records import AgentReport
from headwater.log.records import Encoder
from headwater.recovery import Recovered
from headwater.recovery.recover import HeadsOnly

log = logging.getLogger("headwater.release")

_FIRST_S, _LONGEST_S = 0.05, 5.0
_REPORTED = 500
"""The most agents in a client's heartbeat."""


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

    A claim is *live* from before it is written until its session ends: so long nothing else in this
    process takes the agent. An agent whose claim has ended is released by a thread of its own,
    again and again until the log says so: no other process could have it as long as this one lives.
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
        self._thread: threading.Thread | None = None

    def __contains__(self, nonce: bytes | None) -> bool:
        return nonce in self._live

    def add(self, claims: Mapping[bytes, AgentReport]) -> None:
        """Claims that are about to be written, by nonce."""
        with self._lock:
            if self._thread is None:
                self._thread = threading.Thread(
                    target=self._run, name="headwater-release", daemon=True
                )
                self._thread.start()
        self._live.update(claims)

    def discard(self, *nonces: bytes) -> None:
        """These have ended, and what they own stays this process's, to be claimed anew at once."""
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
        """No session uses these claims of an agent, or ever will: release it in the background.
        ``recovered`` is the agent as it was read before, the caller's no longer.
        """
        unused = _Unused(set(nonces), recovered, late)
        self._given_up.put((agent_id, unused))
        self.discard(*unused.nonces)

    def close(self, timeout_s: float) -> None:
        """Try once more to release what is left, for no longer than ``timeout_s``."""
        if self._thread is not None:
            self._given_up.put(None)
            self._thread.join(timeout_s)

    def _run(self) -> None:
        closing = False
        while not closing:
            closing = self._take()
            now_s = time.monotonic()
            due = {name: e for name, e in self._left.items() if closing or e.next_s <= now_s}
            for each in due.values():
                each.attempts += 1
                each.next_s = now_s + back_off(each.attempts, _FIRST_S, _LONGEST_S)
            try:
                self._release(due)
            except Exception:  # whatever it is, the next agents need this thread
                log.exception("%d agents without a session are not released yet", len(due))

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
        heads = HeadsOnly(self._config, self._partitions)
        try:
            parts = [[key.decode() for key in keys or ()] for _, keys in heads.by_partition(due)]
            # One that cannot be read takes a whole timeout, so it comes last.
            for names in sorted(parts, key=lambda names: min(due[name].attempts for name in names)):
                self._release_in(heads, {name: due[name] for name in names})
        finally:
            heads.close()

    def _release_in(self, heads: HeadsOnly, due: Mapping[str, _Unused]) -> None:
        """The same for the agents of one partition."""
        try:
            known = [each.recovered or heads.look(agent_id) for agent_id, each in due.items()]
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
        """A RELEASE that extends this very head, so that it ends no other claim; with its place."""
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
        value = encoder.record("RELEASE", head.hash, head.sequence + 1, b"", wall_ms())
        return recovered.partition, head.agent_id.encode(), value
