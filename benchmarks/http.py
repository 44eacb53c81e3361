"""What streams cost a worker of `headwater.web`, and the round trips that it adds to a call."""

from __future__ import annotations

import resource
import signal
import sys
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPConnection, HTTPResponse
from itertools import count, product
from typing import NamedTuple

import psutil

import headwater
from benchmarks.distance import DistantRelay, port_of
from benchmarks.distance_samples import EXPIRED_S, TRIP_S
from benchmarks.http_app import LABELS, NOTEPAD, USER, Notepad
from benchmarks.report import Report, Target, say
from benchmarks.year_fill import PARTITIONS
from benchmarks.year_installation import (
    PATIENCE_S,
    Installation,
    cpu_s,
    installation,
    is_ready,
    page,
)
from headwater.local.ports import choose_nodes
from headwater.log.chain import partition_of

_SIDES = _DIRECT, *_CALLERS = "direct", "plain", "labelled"
_AGES, _VISITS = ("young", "compacted"), ("unseen", "seen")
TARGETS = {
    "_".join(("added", *each)): Target(at_most=1) for each in product(_CALLERS, _AGES, _VISITS)
}
_CHANGES_PER_MB = 4
_OLD_AGENTS = 12_000
_SAMPLED = 9
"""The number of partitions that have samples."""
_agent_id = partial(NOTEPAD.agent_id, USER)


class _WebWorker(NamedTuple):
    process: psutil.Process
    port: int

    def call(self, side: str, name: str) -> None:
        self._request("POST", f"/{side}/Notepad/{name}/calls/write", "10").read()

    def stream(self, name: str) -> HTTPResponse:
        response = self._request("GET", f"/labelled/Notepad/{name}/events")
        _await_event(response)
        return response

    def await_result(self, wait_s: float, name: str) -> None:
        self._request("GET", f"/plain/Notepad/{name}/result?wait={wait_s}", status=202).read()

    def memory_mb(self) -> float:
        return float(self.process.memory_info().rss / 1e6)

    def idle(self, when: str, window_s: float) -> dict[str, float]:
        before_s = cpu_s(self.process)
        time.sleep(window_s)
        return {
            f"{when}_mb": self.memory_mb(),
            f"{when}_threads": self.process.num_threads(),
            f"{when}_cpu_percent": 100 * (cpu_s(self.process) - before_s) / window_s,
        }

    def _request(
        self, method: str, path: str, body: str | None = None, status: int = 200
    ) -> HTTPResponse:
        headers = {"Content-Type": "application/json", "Idempotency-Key": uuid.uuid4().hex}
        connection = HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE_S)
        connection.request(method, path, body, headers | {"Connection": "close"})
        if (response := connection.getresponse()).status != status:
            raise RuntimeError(f"{method} {path} gave {response.status}: {response.read()!r}")
        return response


def run(*, quick: bool, trace: bool = False) -> Report:
    """Each part has a new worker."""
    streams, window_s, flood_mb, rounds = (100, 2, 10, 1) if quick else (1000, 15, 150, 3)
    report = Report(
        name="http",
        question="what do streams and calls over HTTP cost?",
        quick=quick,
        targets=TARGETS,
        setup={"streams": streams, "idle_s": window_s, "unread_mb": 2 * flood_mb},
    )
    files, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(files, 2 * streams), most))
    with installation() as fleet, headwater.connect(fleet.config) as hw:
        fleet.grow(_OLD_AGENTS // 10)
        fleet.start("node", "node", "run", "benchmarks.http_app:Notepad", "--no-supervise")
        _start_compactor(fleet)
        _count_trips(report, fleet, hw, rounds, trace=trace)
        report.add(**_hold_streams(fleet, hw, streams, window_s))
        for _ in range(rounds):
            report.add(**_await_results(fleet, streams // 10, window_s))
        report.add(**_stall_reader(fleet, hw, flood_mb))
    return report


def _start_compactor(fleet: Installation) -> None:
    fleet.wait_until("the compactor", partial(is_ready, fleet.start("compactor", "compact")))


@contextmanager
def _worker(fleet: Installation, config: headwater.Config) -> Iterator[_WebWorker]:
    port = choose_nodes(1)[0].port
    words = "uvicorn", "benchmarks.http_app:api", "--port", str(port), "--no-access-log"
    process = fleet.spawn("web", [sys.executable, "-m", *words], config)
    fleet.wait_until("the worker", partial(page, process, "/plain/openapi.json"))
    yield _WebWorker(process, port)
    process.send_signal(signal.SIGINT)  # after SIGTERM, uvicorn's exit status is not 0
    fleet.wait_until("the worker's end", lambda: not process.is_running())


def _for_each[T](work: Callable[[str], T], names: Iterable[str]) -> list[T]:
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(work, names))


def _write(hw: headwater.Client, name: str, size_bytes: int = 1000) -> None:
    hw.call(_agent_id(name), size_bytes, topic="write", timeout=PATIENCE_S)


def _create(hw: headwater.Client, name: str) -> None:
    hw.start(_agent_id(name), kind=Notepad, labels=LABELS)
    _write(hw, name)


def _await_event(stream: HTTPResponse) -> None:
    if not any(line.startswith(b"data:") for line in stream):
        raise RuntimeError("a stream has ended without its event")


def _hold_streams(
    fleet: Installation, hw: headwater.Client, size: int, window_s: float
) -> dict[str, float]:
    say(f"holding {size:,} streams")
    _for_each(partial(_create, hw), names := [f"watched-{number}" for number in range(size)])
    fleet.await_compactor()
    with _worker(fleet, fleet.config) as worker:
        worker.stream(names[0]).close()
        before = worker.idle("before", window_s)
        streams = _for_each(worker.stream, names)
        _for_each(partial(_write, hw), names)
        for each in streams:
            _await_event(each)
        held = worker.idle("streams", window_s)
        for each in streams:
            each.close()
    return before | held


def _await_results(fleet: Installation, size: int, wait_s: float) -> dict[str, float]:
    """For agents of `_hold_streams`, which do not finish."""
    say(f"waiting for {size} results")
    names = [f"watched-{number}" for number in range(size)]
    with _worker(fleet, fleet.config) as worker, ThreadPoolExecutor(size) as pool:
        _for_each(partial(worker.await_result, 0), names)
        idle_s = worker.idle("before", wait_s)["before_cpu_percent"] / 100 * wait_s
        before_s = cpu_s(worker.process)
        list(pool.map(partial(worker.await_result, wait_s), names))
        return {"result_wait_cpu_ms": 1000 * (cpu_s(worker.process) - before_s - idle_s) / size}


def _stall_reader(fleet: Installation, hw: headwater.Client, flood_mb: int) -> dict[str, float]:
    say(f"writing {2 * flood_mb} MB past a stalled reader")
    _create(hw, "stalled")
    with _worker(fleet, fleet.config) as worker, closing(worker.stream("stalled")):
        figures = {"stalled_before_mb": worker.memory_mb()}
        for field in ("stalled_halfway_mb", "stalled_mb"):
            for _ in range(flood_mb * _CHANGES_PER_MB):
                _write(hw, "stalled", 10**6 // _CHANGES_PER_MB)
            figures[field] = worker.memory_mb()
    return figures


def _name_in(partition: int, stem: str) -> str:
    names, size = (f"{stem}-{number}" for number in count()), len(PARTITIONS)
    return next(e for e in names if partition_of(_agent_id(e).encode(), size) == partition)


def _count_trips(
    report: Report, fleet: Installation, hw: headwater.Client, rounds: int, *, trace: bool
) -> None:
    """Only the worker is far away. As in `distance`, a sample's partition has not been read for
    `EXPIRED_S`.
    """
    cases = [*product(_AGES, _SIDES)] * rounds
    names = [_name_in(turn % _SAMPLED, f"{age}-{turn}") for turn, (age, _) in enumerate(cases)]
    others = [_name_in(each, "other") for each in PARTITIONS]
    _for_each(partial(_create, hw), [e for e in names + others if not e.startswith("young")])
    fleet.await_compactor()
    fleet.stop("compactor")
    fleet.grow(_OLD_AGENTS)  # now only the index's pages lead to the compacted ones
    _start_compactor(fleet)
    with DistantRelay(port_of(fleet.config.bootstrap_servers)) as relay:
        relay.delay(far_s=TRIP_S)
        with _worker(fleet, fleet.config.with_(bootstrap_servers=relay.address)) as worker:
            _for_each(partial(worker.call, "labelled"), others)
            read_s = [time.monotonic()] * _SAMPLED
            for visit, (turn, (age, side)) in product(_VISITS, enumerate(cases)):
                time.sleep(max(0, read_s[turn % _SAMPLED] + EXPIRED_S - time.monotonic()))
                if (age, visit) == ("young", "unseen"):
                    _create(hw, names[turn])
                worker.call(_DIRECT, others[-1])  # the first call after a pause takes one more
                with relay.sample(side, f"{age}_{visit}"):
                    worker.call(side, names[turn])
                read_s[turn % _SAMPLED] = time.monotonic()
    for each in relay.samples:
        line = f"{each.row}, {each.column}: {each.trips:.1f}, chain {each.chain}"
        say("\n".join([line, *(each.requests if trace else ())]))
        report.add(**{f"{each.row}_{each.column}": round(each.trips)})
        if each.row != _DIRECT:
            added = round(each.trips) - report.rounds[f"{_DIRECT}_{each.column}"][-1]
            report.add(**{f"added_{each.row}_{each.column}": added})
