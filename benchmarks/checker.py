"""CPU time of the consistency checker, on recorded etcd histories and on long generated ones; and
recording live operations.
"""

from __future__ import annotations

import json
import os
import random
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.measure import Meter
from benchmarks.report import Report, Target, say
from headwater import STRONG, Config
from headwater.checking import MODELS, Answer, Operation, Outcome, check, read_history
from headwater.producer.consistency.operation_samples import OperationRecorder
from headwater.producer.publish.publisher import Publisher

NO_HISTORIES = "no recorded histories: set HEADWATER_HISTORIES to the folder of expected.json"
ROUNDS = 3
CLIENTS = 10
VALUES = 5
RECORDED = 100_000
TARGETS = {
    "etcd_cpu_s": Target(at_most=1.5),
    "register_10k_cpu_s": Target(at_most=1),
    "register_100k_cpu_s": Target(at_most=30),
}


class RecordedHistory(NamedTuple):
    """A file of operations, and whether they are linearizable."""

    path: Path
    model: str
    linearizable: bool


def recorded_histories() -> Iterator[RecordedHistory]:
    """The histories that ``expected.json`` in ``HEADWATER_HISTORIES`` lists; none without it."""
    if not (named := os.environ.get("HEADWATER_HISTORIES")):
        return
    folder = Path(named)
    expected = folder / "expected.json"
    listed: dict[str, Any] = json.loads(expected.read_text()) if expected.exists() else {}
    for each in listed.get("histories", {}).values():
        if each["linearizable"] is not None:  # an empty log
            yield RecordedHistory(folder / each["file"], each["model"], each["linearizable"])


def register_history(count: int, seed: int) -> list[Operation]:
    """Clients that read and write a register at random; it executes each call at some moment
    between its invocation and its completion.
    """
    rng = random.Random(seed)
    calls: dict[int, Operation] = {}
    executed: set[int] = set()
    found: list[Operation] = []
    value, time = None, 0
    while len(found) < count:
        client, time = rng.randrange(CLIENTS), time + 1
        if client not in calls:
            written = rng.choice([None, rng.randrange(VALUES)])
            function = "read" if written is None else "write"
            calls[client] = Operation(
                process=client, function=function, value=written, invoked=time
            )
        elif client not in executed:
            executed.add(client)
            if calls[client].function == "write":
                value = calls[client].value
            calls[client] = replace(calls[client], outcome=Outcome.OK, result=value)
        else:
            executed.remove(client)
            found.append(replace(calls.pop(client), completed=time))
    return found + [replace(each, outcome=Outcome.UNKNOWN, result=None) for each in calls.values()]


def run(*, quick: bool) -> Report:
    """Check all histories, once or in three rounds."""
    report = Report(
        name="checker",
        question="how much CPU time does checking for linearizability take?",
        quick=quick,
        targets=TARGETS,
        setup={"clients": CLIENTS, "values": VALUES},
    )
    etcd = [each for each in recorded_histories() if each.path.name.startswith("etcd")]
    if not etcd:
        report.notes.append(NO_HISTORIES)
    for number in range(1, 2 if quick else ROUNDS + 1):
        say(f"round {number}")
        if etcd:
            report.add(etcd_cpu_s=_cpu_s(_check_recorded, etcd))
        for name, count in (("register_10k_cpu_s", 10_000), ("register_100k_cpu_s", 100_000)):
            history = register_history(count, seed=number)
            report.add(**{name: _cpu_s(_check_register, history)})
        for name, share in (("sampled_operation_us", 1.0), ("other_operation_us", 0.0)):
            cpu_s = _cpu_s(_record, [share] * RECORDED)
            report.add(**{name: cpu_s / RECORDED * 1e6})
    return report


def _cpu_s(work: Callable[[list[Any]], None], histories: list[Any]) -> float:
    meter = Meter()
    meter.start()
    work(histories)
    return meter.stop()["cpu_s"]


def _check_recorded(histories: list[RecordedHistory]) -> None:
    """Read and check files; a history that is not linearizable gets its counterexample."""
    for path, model, linearizable in histories:
        answer = check(read_history(path), model=MODELS[model]).answer
        assert answer is (Answer.YES if linearizable else Answer.NO), path


def _record(shares: list[float]) -> None:
    """Record operations of a client whose brokers do not answer."""
    config = Config(bootstrap_servers="127.0.0.1:1", operations_sampled=shares[0])
    recorder = OperationRecorder(config, bytes(16), Publisher(config))
    for _ in shares:
        begun = recorder.begin("agent")
        if begun is not None:
            begun.read(STRONG, 1)


def _check_register(history: list[Operation]) -> None:
    assert check(history, model=MODELS["register"]).answer is Answer.YES
