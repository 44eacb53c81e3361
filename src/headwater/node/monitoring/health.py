"""A node's health endpoint, and probes of its peers' endpoints, on their own event loop."""

from __future__ import annotations

import asyncio
import itertools
import logging
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from aiohttp import ClientError, ClientSession, ClientTimeout, TCPConnector, web

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.concurrency.forks import closed_in_forks
from headwater.concurrency.locks import SafeEvent
from headwater.concurrency.threads import WakeUp
from headwater.config import Config
from headwater.config.convert import as_address
from headwater.errors import ConfigError
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import NodeMode, PeerReport
from headwater.node.fleet_follower import FleetFollower
from headwater.process.endpoint import PATHS, Monitor

log = logging.getLogger("headwater.node")

_MAX_FAILURES = 3
_BATCH = 32
_START_S = 10.0


class PeerHealth:
    """The latest probes of one other node."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._failures = 0
        self._answered_at = 0
        self._rtt_ms = -1.0
        self.probed = False

    def answered(self, seconds: float) -> None:
        """Record an answer."""
        self.probed = True
        self._failures, self._rtt_ms, self._answered_at = 0, seconds * 1000, wall_ms()

    def failed(self) -> None:
        """Record a failed probe."""
        self.probed = True
        self._failures += 1

    def report(self) -> PeerReport:
        """The node counts as unreachable after several failed probes in a row."""
        reachable = self._failures < _MAX_FAILURES
        return PeerReport(
            node_id=self._node_id,
            reachable=reachable,
            rtt_ms=self._rtt_ms if not self._failures else -1.0,
            failures=self._failures,
            answered_at=self._answered_at,
        )


class HealthEndpoint:
    """Serves ``/health`` with the result of ``describe``, and probes the peers every two
    heartbeats; in a large fleet, a batch of them at a time.
    """

    def __init__(
        self,
        config: Config,
        describe: Callable[[], dict[str, Any]],
        fleet: FleetFollower,
        listen: str,
        advertise: str | None,
    ) -> None:
        self._describe = describe
        self._fleet = fleet
        self._host, self._port = as_address(listen, "listen")
        self._advertise = advertise
        self._interval_s = config.timing.heartbeat.total_seconds() * 2
        self._address = ""
        self._problem: Exception | None = None
        self._bound = SafeEvent()
        self._peers: dict[str, PeerHealth] = {}
        self._next_peer = 0
        self._woken = WakeUp()
        self.monitor: Monitor | None = None
        """Its paths are served here, too."""

    def run(self, stop: threading.Event) -> None:
        """Serve and probe until the event is set."""
        asyncio.run(self._run(stop))

    def wake(self) -> None:
        """Let :meth:`run` see its event now, and not only before its next probes."""
        self._woken.set()

    def await_address(self) -> str:
        """Wait until it listens, and return its address. Raises :class:`ConfigError`."""
        self._bound.wait(_START_S)
        if not self._address:
            raise ConfigError(
                f"the health endpoint cannot listen at {self._host}:{self._port}: "
                f"{self._problem or 'no answer'}"
            )
        return self._address

    def peers(self) -> list[PeerReport]:
        """Which peers this node can reach."""
        return [peer.report() for peer in list(self._peers.values()) if peer.probed]

    async def _run(self, stop: threading.Event) -> None:
        app = web.Application()
        app.router.add_get("/health", self._health)
        if self.monitor is not None:
            for path in PATHS:
                app.router.add_get(path, partial(_monitored, self.monitor))
        runner = web.AppRunner(app, access_log=None)
        await runner.setup()
        try:
            server = await self._listen(runner)
            with closing(server), closed_in_forks(*(each.fileno() for each in server.sockets)):
                port = server.sockets[0].getsockname()[1]
                self._address = self._advertise or f"{self._host}:{port}"
                self._bound.set()
                await self._keep_probing(stop)
        finally:
            await runner.cleanup()

    async def _listen(self, runner: web.AppRunner) -> asyncio.Server:
        assert runner.server is not None
        loop = asyncio.get_running_loop()
        try:
            return await loop.create_server(runner.server, self._host, self._port, backlog=128)
        except OSError as error:
            self._problem = error
            self._bound.set()
            raise

    async def _keep_probing(self, stop: threading.Event) -> None:
        # Each probe needs a new connection: an old one may hang after a network partition.
        # An address is kept until it fails, so that a slow DNS does not look like a partition.
        connector = TCPConnector(limit=_BATCH, force_close=True, ttl_dns_cache=None)
        async with ClientSession(
            connector=connector, timeout=ClientTimeout(total=self._interval_s)
        ) as session:
            while not stop.is_set():
                began_s = suspended_clock()
                await self._probe_peers(session)
                left_s = self._interval_s - (suspended_clock() - began_s)
                await self._woken.wait_async(max(0.01, min(left_s, self._interval_s)))

    async def _health(self, _: web.Request) -> web.Response:
        state = self._describe()
        status = 503 if state["mode"] == NodeMode.FENCED.value else 200
        return web.json_response(state, status=status)

    async def _probe_peers(self, session: ClientSession) -> None:
        processes = {peer.node_id: peer for peer in self._fleet.peers() if peer.address}
        for node_id in list(self._peers):
            if node_id not in processes:
                del self._peers[node_id]
        for node_id in processes:
            self._peers.setdefault(node_id, PeerHealth(node_id))
        names = sorted(processes)
        first = self._next_peer % len(names) if len(names) > _BATCH else 0
        batch = list(itertools.islice(itertools.cycle(names), first, first + _BATCH))
        self._next_peer = first + _BATCH
        await asyncio.gather(*(self._probe(session, processes[n]) for n in dict.fromkeys(batch)))

    async def _probe(self, session: ClientSession, process: NodeProcess) -> None:
        peer = self._peers[process.node_id]
        began_s = suspended_clock()
        try:
            async with session.get(f"http://{process.address}/health") as response:
                answer = await response.json()
                # Another node may use its port now.
                matches = isinstance(answer, dict) and answer.get("node_id") == process.node_id
        except ClientError, OSError, TimeoutError, ValueError:
            matches = False
        if matches:
            peer.answered(suspended_clock() - began_s)
        else:
            peer.failed()
            _forget_address(session, process.address)
            report = peer.report()
            if report.failures == _MAX_FAILURES and not report.answered_at:
                log.warning(
                    "node %s never answered at %s, so a partition between it and this node will "
                    "not be detected; if it is running, check its --advertise, and firewalls",
                    process.node_id, process.address,
                )  # fmt: skip


def _forget_address(session: ClientSession, address: str) -> None:
    """A restarted container may have another IP address."""
    assert isinstance(session.connector, TCPConnector)
    with suppress(ValueError):
        place = urlsplit(f"//{address}")
        session.connector.clear_dns_cache(place.hostname, place.port or 80)


async def _monitored(monitor: Monitor, request: web.Request) -> web.Response:
    # On a thread: the application's collectors must not delay the answers to peers.
    status, content_type, body = await asyncio.to_thread(monitor.answer, request.path)
    return web.Response(status=status, body=body, headers={"Content-Type": content_type})
