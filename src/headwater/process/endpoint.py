"""``/metrics``, ``/healthz`` and ``/readyz`` of a service or node.

Metrics are read from the counters that a process keeps anyway, when they are scraped.

All names begin with ``headwater_``, and no label contains an agent id. The endpoint also serves
prometheus-client's default registry, with the metrics that agents register. Services that share a
process each report the CPU and memory of the whole process.

If the port is taken, the process tries the next 31, and then any free port. So give each process
its own ``metrics_listen`` if its port must survive a restart. A node also answers at ``--listen``.

A process is ready if Kafka acknowledges its heartbeats, no topic on which states depend was
deleted, and it is working or on standby:

- A node has read routes and heartbeats, and is not fenced, read-only or draining.
- A compactor is in its group, its loop runs, and its partitions are loaded and not parked.
- A detector or ``heal`` has read its topics, is in its group, and its loop runs.
- The backup is in its group, and its last pass has not failed.
- Retention's last two passes have not both failed.
- The worker of insights reports progress.
- A feed is in its group, its loop runs, and no partition waits for a key or another attempt.
"""

from __future__ import annotations

import errno
import logging
import math
import socket
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any, NamedTuple, Protocol

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.forks import closed_in_forks
from headwater.config import Config
from headwater.config.convert import as_address
from headwater.errors import ConfigError
from headwater.fleet.conditions import Condition
from headwater.kafka.health.round_trips import round_trips_of
from headwater.kafka.topics.guard import guard_of
from headwater.producer.ownership.lease import Heartbeats

log = logging.getLogger("headwater.monitoring")

PATHS = ("/metrics", "/healthz", "/readyz")
STARTING = "it is starting"
_BLOCKED = "its main loop is blocked"
_PORTS = 32
_TEXT = "text/plain; charset=utf-8"
_EXPOSITION = "text/plain; version=0.0.4; charset=utf-8"
_LOOP_S = 15.0
_STALLED_S = 120.0
_OUTAGE_S = 10.0
_CATCH_UP_S = 60.0
"""For so long after an outage of Kafka, what a service observes may be a result of it."""


class MetricFamily(NamedTuple):
    """A metric, without the prefix ``headwater_``. Samples are a suffix, labels and a value."""

    name: str
    type: str
    help: str
    samples: Sequence[tuple[str, dict[str, str], float]]


Values = float | Mapping[Any, float | None] | None
"""One value, or one for each value of a label. None is unknown, and has no sample."""


def gauge(name: str, help_: str, values: Values, label: str = "") -> MetricFamily:
    """A metric that rises and falls."""
    return MetricFamily(name, "gauge", help_, _samples("", values, label))


def counter(name: str, help_: str, values: Values, label: str = "") -> MetricFamily:
    """A total since the process started; its name gets the suffix ``_total``."""
    return MetricFamily(name, "counter", help_, _samples("_total", values, label))


def _samples(suffix: str, values: Values, label: str) -> list[tuple[str, dict[str, str], float]]:
    if not isinstance(values, Mapping):
        return [] if values is None else [(suffix, {}, values)]
    return [(suffix, {label: str(key)}, n) for key, n in values.items() if n is not None]


def loop_problem(ran_s: float | None, *, joined: bool = True) -> str:
    """Why the loop of a consumer group's member does no work, if it last ran at ``ran_s``."""
    if ran_s is None:
        return STARTING
    if suspended_clock() - ran_s > _LOOP_S:
        return _BLOCKED
    return "" if joined else "it has not joined its consumer group"


class Monitored(Protocol):
    """The work of a process. Other threads call both methods, which must not block."""

    def problem(self) -> str:
        """Why it does no work; empty if it does, or stands by for another instance."""

    def metrics(self) -> Iterable[MetricFamily]:
        """Its metrics now."""


class Monitor:
    """What a process reports about itself. ``problem`` and ``metrics`` are those of its work;
    ``conditions`` returns what it observes that needs a person, or None while that is unknown.
    ``headers`` returns further headers for each heartbeat of a service.
    """

    def __init__(
        self,
        config: Config,
        role: str,
        headers: Callable[[], Iterable[tuple[str, bytes]]] = lambda: (),
    ) -> None:
        self.address = ""
        self.heartbeats: Heartbeats | None = None
        self.problem: Callable[[], str] = lambda: STARTING
        self.metrics: Callable[[], Iterable[MetricFamily]] = lambda: ()
        self.conditions: Callable[[], Sequence[Condition] | None] = lambda: ()
        self.headers = headers
        self._config = config
        self.role = role.lower()
        self._unready_s: float | None = None
        self._reached_s = math.inf
        self._caught_up_s = -math.inf

    def watch(self, work: Monitored) -> None:
        """Report on this work from now on."""
        self.problem, self.metrics = work.problem, work.metrics

    @property
    def reaches_kafka(self) -> bool:
        """Whether a heartbeat was acknowledged within the lease."""
        beats = self.heartbeats
        return beats is not None and beats.clock.holds(beats.clock.term.generation)

    def why_not_ready(self) -> str:
        """Empty if the process does its work."""
        if lost := ", ".join(sorted(guard_of(self._config).missing)):
            return f"the brokers no longer have {lost}"
        cut_off = self.heartbeats is not None and not self.reaches_kafka
        problem = self.problem()
        if cut_off and problem in ("", _BLOCKED):  # in an outage, a loop waits for Kafka
            return "Kafka does not acknowledge its heartbeats"
        return problem

    def reported_conditions(self) -> Sequence[Condition] | None:
        """For a heartbeat: the conditions of its work, or else that it has long done none.

        Just after an outage of Kafka, which has an alert of its own, conditions are unknown.
        """
        found, problem, now_s = self.conditions(), self.problem(), suspended_clock()
        if now_s - self._reached_s > self._config.timing.lease.total_seconds() + _OUTAGE_S:
            self._caught_up_s = now_s + _CATCH_UP_S
        if self.reaches_kafka:
            self._reached_s = now_s
        if found and now_s < self._caught_up_s:
            return None
        if found or not problem or not self.reaches_kafka:
            self._unready_s = None
        elif self._unready_s is None:
            self._unready_s = now_s
        elif now_s - self._unready_s > _STALLED_S:
            role, name = self.role, self._config.node_id
            return [Condition("ServiceStalled", f"{role}:{name}", f"{role} {name}: {problem}")]
        return None if problem and not found else found

    def answer(self, path: str) -> tuple[int, str, bytes]:
        """Status, content type and body for a GET."""
        if path == "/metrics":
            from prometheus_client import REGISTRY, generate_latest

            own: Any = self
            return 200, _EXPOSITION, generate_latest(own) + generate_latest(REGISTRY)
        if path not in PATHS:
            return 404, _TEXT, f"not found; try {', '.join(PATHS)}\n".encode()
        if path == "/readyz" and (problem := self.why_not_ready()):
            return 503, _TEXT, f"not ready: {problem}\n".encode(errors="replace")
        return 200, _TEXT, b"ok\n"

    def collect(self) -> Iterator[Any]:
        """The metrics, for prometheus-client."""
        from prometheus_client import Metric

        for family in (*self._common(), *self.metrics()):
            metric = Metric(f"headwater_{family.name}", family.help, family.type)
            for suffix, labels, value in family.samples:
                metric.add_sample(metric.name + suffix, labels, value)
            yield metric

    def _common(self) -> Iterator[MetricFamily]:
        role, beats = self.role, self.heartbeats
        ready = not self.why_not_ready()
        yield gauge("ready", "Whether the process does its work.", {role: ready}, "role")
        reaches = ready or self.reaches_kafka
        yield gauge("kafka_reachable", "Whether Kafka acknowledges its heartbeats.", reaches)
        took_s = None if beats is None else beats.round_trip_s
        yield gauge("kafka_round_trip_seconds", "Duration of the last heartbeat.", took_s)
        slowest = round_trips_of(self._config).slowest()
        yield gauge(
            "kafka_slowest_broker_seconds",
            "Usual round trip of the slowest broker that answered in the last minute.",
            None if slowest is None else {slowest.broker: slowest.seconds},
            "broker",
        )

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Listen as ``metrics_listen`` says, within the block. Raises :class:`ConfigError`."""
        if self._config.metrics_listen == "off":
            yield
            return
        with _listen(self, *as_address(self._config.metrics_listen, "metrics_listen")) as server:
            host, port = server.socket.getsockname()[:2]
            host = socket.gethostname() if host in ("0.0.0.0", "::") else host
            self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
            log.info("metrics of this %s: http://%s/metrics", self.role, self.address)
            threading.Thread(target=server.serve_forever, name="metrics", daemon=True).start()
            try:
                with closed_in_forks(server.fileno()):
                    yield
            finally:
                with suppress(OSError):  # wakes the thread, where the system allows it
                    server.socket.shutdown(socket.SHUT_RDWR)
                server.shutdown()


def _listen(monitor: Monitor, host: str, first: int) -> _MetricsServer:
    """On the first free port from ``first`` on: processes of one machine share their settings."""
    ports = range(first, min(first + _PORTS, 1 << 16))
    for port in (*ports, 0):
        try:
            return _MetricsServer(monitor, host, port)
        except OSError as error:
            problem = error
            if error.errno != errno.EADDRINUSE:
                break
    raise ConfigError(f"cannot listen at {host}:{first}: {problem}; change metrics_listen")


class _MetricsServer(ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 64

    def __init__(self, monitor: Monitor, host: str, port: int) -> None:
        self.monitor = monitor
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, port), _MetricsRequest)

    def handle_error(self, request: Any, client_address: Any) -> None:
        log.error("a request for metrics failed", exc_info=sys.exception())


class _MetricsRequest(BaseHTTPRequestHandler):
    server: _MetricsServer
    timeout = 10

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        status, content_type, body = self.server.monitor.answer(self.path.partition("?")[0])
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def do_HEAD(self) -> None:
        self.do_GET()

    def log_message(self, *_: Any, **__: Any) -> None:
        pass
