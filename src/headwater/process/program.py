"""What long-running programs share: logging, garbage collection, heartbeats, signals.

Even while Kafka is down, a stop takes a bounded time and loses no acknowledged change:

- A service, the console or a connection takes at most ``send_timeout`` plus 10 s, by default 40 s.
- A node takes at most its ``grace`` plus 22 s, by default 27 s.
- ``headwater.host`` drains its node and then closes its connection, by default within 67 s.

At its limit, a process exits with 1, and a ``with`` block logs a warning and returns. An unanswered
request keeps its thread and connection until it times out. A cancelled task closes its block in the
same way, also in a cancel scope of anyio.

Notes:
- Headwater logs to the loggers whose names begin with ``headwater.``.
- Each service's first line, in ``headwater.start``, has its role, its version and its main topics.
"""

from __future__ import annotations

import gc
import itertools
import logging
import os
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from headwater._version import __version__
from headwater.concurrency.clock import PolledTimeout
from headwater.concurrency.loops import LoopThreads
from headwater.config import Config
from headwater.diagnostics.text import START_LOG, Throttle
from headwater.errors import RetryableError
from headwater.fleet.conditions import condition_headers
from headwater.fleet.records import ProcessRole
from headwater.kafka.health.memory import trim_heap
from headwater.kafka.topics.guard import guard_of
from headwater.kafka.topics.setup import connect_topics
from headwater.process.endpoint import Monitor
from headwater.process.logs import shown_error, withholding_content
from headwater.process.signals import STOPS, SignalEvent, exit_now, handling, noticing_stops
from headwater.process.startup import is_own_program
from headwater.producer.ownership.lease import HeartbeatCarrier, Heartbeats

log = logging.getLogger("headwater")

_LEAST_IDLE_MS = 6000
_AGAIN_S = 2.0
_EXIT_POLL_S = 0.1
_carriers: list[HeartbeatCarrier] = []
_trims = Throttle(interval_s=15.0)

_STATES = ("events", "snapshots", "index")
_READS = {
    "compactor": ("events",),
    "retention": (*_STATES, "checkpoints"),
    "backup": (*_STATES, "checkpoints", "routes"),
    "detector": ("heartbeats", "metrics", "routes", *_STATES),
    "strategies": ("recovery", "heartbeats", "routes"),
    "insights": ("heartbeats", "outcomes", "commits"),
    "feed": ("index", "snapshots"),
    "node": ("commands", "routes", "heartbeats", *_STATES),
    "console": ("heartbeats", "routes", "recovery", "audit", *_STATES),
    "web": _STATES,
}
"""The main topics that each role reads. ``schemas/README.md`` lists all of them."""


def log_start(config: Config, role: str) -> None:
    """Log what is starting, its version, and what it reads. Call it before the first request to
    Kafka, so that a process which cannot connect shows where it tries.
    """
    role = role.lower()
    # Kafka's addresses have no credentials, but a mistaken one must not put any into the log.
    servers = re.sub(r".*@", "", config.bootstrap_servers)
    logging.getLogger(START_LOG).info(
        "starting %s %s: Headwater %s, reads %s at %s",
        role, config.node_id, __version__, ", ".join(map(config.topic, _READS[role])), servers,
    )  # fmt: skip


def end_forked_process(parent: int, problem: BaseException | None) -> None:
    """End a process that user code forked, once that code has ended there with ``problem``, or with
    none: it must not go on as a copy of ``parent``, the process whose threads called the code.

    The exit code is the one that Python would give: that of ``sys.exit``, or 1 for an exception.
    """
    if os.getpid() == parent:
        return
    status = 1
    try:
        if problem is None:
            status = 0
        elif isinstance(problem, SystemExit) and isinstance(problem.code, int | None):
            status = problem.code or 0
        else:
            os.write(2, f"{shown_error(problem)}\n".encode())
    finally:
        exit_now(status & 0xFF)


def exit_after(seconds: float, await_start: Callable[[], bool] = lambda: True) -> None:
    """End the process with exit code 1 once it has run for so long, whatever its threads do. The
    time counts from the return of ``await_start``, and never if that returns False.
    """

    def end() -> None:
        if await_start():
            PolledTimeout(seconds).wait_for(lambda: False, _EXIT_POLL_S)
            log.critical("the process did not end within %g s; it exits now", seconds)
            os._exit(1)

    threading.Thread(target=end, name="headwater-exit", daemon=True).start()


@contextmanager
def settled() -> Iterator[None]:
    """Within the block, the garbage collector skips the objects that exist now. On busy processors
    they would stop all threads for half a second, which is almost a lease of the fast profile.

    Full collections must stay frequent, because only they free the states of finished agents.
    Python still skips them until the old objects have grown by a quarter.
    """
    before = gc.get_threshold()
    gc.collect()
    gc.freeze()
    gc.collect()  # or the frozen objects would count towards that quarter
    gc.set_threshold(5000, 1, 1)
    try:
        yield
    finally:
        gc.set_threshold(*before)
        gc.unfreeze()


@contextmanager
def stop_on_signal(
    given: threading.Event | None = None,
    *,
    limit_s: float | None = None,
    second_exits: bool = False,
) -> Iterator[threading.Event]:
    """Within the block, SIGTERM and SIGINT set the event that it yields. Main thread only, unless
    the event is ``given``: its owner then handles the signals.

    With ``limit_s``, one of Headwater's own programs exits that long after the first signal, and
    with ``second_exits`` at the second. Some calls of librdkafka cannot be interrupted, so only an
    exit bounds a stop. It loses nothing, because every program must also survive SIGKILL.
    """
    if given is not None:
        yield given
        return
    stop, signals = SignalEvent(), itertools.count()

    def handle(number: int, _: object) -> None:
        if next(signals) and second_exits and is_own_program.is_set():
            exit_now(128 + number)
        stop.set()

    with ExitStack() as limit:
        if limit_s is not None and is_own_program.is_set():
            exit_after(limit_s, limit.enter_context(noticing_stops()))
        with handling(STOPS, handle), settled():
            yield stop


def _idle_ms(config: Config) -> int:
    """Heartbeats need one leader. Brokers would close the other connections after ten minutes."""
    return max(_LEAST_IDLE_MS, 2 * config.timing.lease_ms)


@contextmanager
def beating_together(config: Config) -> Iterator[None]:
    """The services that run within the block share one request for their heartbeats. Their settings
    must be ``config``, but for their names.
    """
    _carriers.append(HeartbeatCarrier(config, connections_max_idle_ms=_idle_ms(config)))
    try:
        yield
    finally:
        _carriers.pop().stop(in_order=False)


@contextmanager
def heartbeats_of(
    config: Config, role: ProcessRole, monitor: Monitor | None = None
) -> Iterator[Heartbeats]:
    """For the length of the block, heartbeats say that this process runs a service. If it dies, or
    an exception ends the block, detectors report a failure.
    """
    connect_topics(config)
    carrier = next(reversed(_carriers), None)
    heartbeats = Heartbeats(config, carrier=carrier, connections_max_idle_ms=_idle_ms(config))
    address = "" if monitor is None else monitor.address

    def report(_detailed: bool) -> dict[str, str]:
        # Here, since every service has this thread. Otherwise, its memory would only ever grow.
        if is_own_program.is_set() and _trims.allow() is not None:
            trim_heap()
        return {"role": role.value, "address": address}

    heartbeats.report = report
    if monitor is not None:
        monitor.heartbeats = heartbeats
        heartbeats.headers = lambda: (
            *condition_headers(monitor.reported_conditions()),
            *monitor.headers(),
        )
    heartbeats.begin()
    in_order = False
    try:
        yield heartbeats
        in_order = True
    finally:
        heartbeats.stop(in_order=in_order)


def serve(
    config: Config,
    role: ProcessRole,
    work: Callable[[threading.Event], object],
    monitor: Monitor | None = None,
    stop: threading.Event | None = None,
) -> None:
    """Run a service with heartbeats and metrics until SIGTERM or SIGINT, which set the event that
    ``work`` receives; or until ``stop`` is set, if it shares the process with others. It outlasts
    an outage at its start; see :func:`outlast`.
    """
    monitor = monitor or Monitor(config, role)
    log_start(config, monitor.role)

    def beating(stop: threading.Event) -> None:
        with heartbeats_of(config, role, monitor), _guarded(config, stop):
            outlast(work, stop)

    signals = stop_on_signal(stop, limit_s=config.stop_limit_s)
    with signals as stopping, monitor.serving(), withholding_content(config):
        outlast(beating, stopping)


@contextmanager
def _guarded(config: Config, stop: threading.Event) -> Iterator[None]:
    """Set ``stop`` if the topics are replaced during the block, and raise that at its end."""
    guard, loops = guard_of(config), LoopThreads(lambda *_: stop.set())
    loops.start("topics", guard.watch)
    try:
        yield
    finally:
        loops.stop()
    if guard.failure is not None:
        guard.check()


def outlast(work: Callable[[threading.Event], object], stop: threading.Event) -> None:
    """Call ``work(stop)``, and again after each retryable error, until ``stop`` is set."""
    while not stop.is_set():
        try:
            work(stop)
            return
        except RetryableError as error:
            log.warning("not running, trying again in %g s: %s", _AGAIN_S, error)
        stop.wait(_AGAIN_S)
