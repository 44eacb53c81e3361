"""The benchmark `edits`: what each kind of edit writes, and what a model's field costs."""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from pydantic import TypeAdapter

import headwater
from benchmarks.cluster import config_of, read_all
from benchmarks.compaction import Positions, compacting
from benchmarks.edits_agents import (
    EDITS,
    TOPIC,
    TYPES,
    Project,
    edit,
    editing_function,
    editing_loop,
)
from headwater import Client
from headwater.config import Config
from headwater.log.snapshots.encoding import Pointer
from headwater.log.snapshots.full_and_incremental import decode_entry

INTERFACES = ("session", "loop", "function")
MODEL_ITEMS = 1000
_HOSTED = {"loop": editing_loop, "function": editing_function}
_COMMIT_S = 0.1
_PATIENCE_S = 120
_MODEL_BLOCKS, _BLOCK = 3, 5

Chain = Sequence[Pointer]


class EditCase(NamedTuple):
    """One agent: a kind of edit, through one interface, on a value with ``size`` items."""

    kind: str
    interface: str
    size: int

    @property
    def agent_id(self) -> str:
        """Of equal length for both sizes, since each event has it."""
        return f"{self.kind}-{self.interface}-{self.size:06}"


@contextmanager
def editor(hw: Client, case: EditCase) -> Iterator[Callable[[int], object]]:
    """A function that makes the edit with a given number, and returns once that is stored."""
    if case.interface in _HOSTED:
        task = {"kind": case.kind, "size": case.size}
        hw.start(case.agent_id, kind=_HOSTED[case.interface], task=task)
        yield lambda number: hw.call(case.agent_id, number, topic=TOPIC, timeout=_PATIENCE_S)
        return

    def change(number: int) -> None:
        with agent.change() as state:
            edit(state.data, case.kind, case.size, number)

    with hw.agent(case.agent_id) as agent:
        yield change


def check_stored(hw: Client, case: EditCase, last: int) -> None:
    """Raise unless the agent has what its edits up to number ``last`` make of plain values."""
    expected: dict[str, Any] = {}
    for number in range(last + 1):
        edit(expected, case.kind, case.size, number)
    if hw.get(case.agent_id).state.data["value"] != expected["value"]:
        raise RuntimeError(f"{case.agent_id} has a wrong state after its edits")


def measure_edits(
    config: Config, sizes: Sequence[int], edits: int
) -> dict[EditCase, dict[str, float]]:
    """For each case, the means of ``edits`` edits that follow the first value and one edit."""
    cases = [EditCase(*each) for each in itertools.product(EDITS, INTERFACES, sizes)]
    cpu_s: dict[EditCase, float] = {}
    with (
        headwater.host(*_HOSTED.values(), config=config) as hw,
        compacting(config, _COMMIT_S) as positions,
        ExitStack() as stack,
    ):
        editors = {case: stack.enter_context(editor(hw, case)) for case in cases}
        for number, change in itertools.product((0, 1), editors.values()):
            change(number)
        events_before, chains_before = _written(config, positions, cases)
        for case, change in editors.items():
            began_s = time.process_time()
            for number in range(2, 2 + edits):
                change(number)
            cpu_s[case] = time.process_time() - began_s
        events, chains = _written(config, positions, cases)
        with headwater.connect(config, types=TYPES) as reader:
            for case in cases:
                check_stored(reader, case, 1 + edits)
    return {
        case: {
            "event_bytes": (events[case] - events_before[case]) / edits,
            "increment_bytes": added_bytes(chains_before[case], chains[case]) / edits,
            "cpu_ms": 1000 * cpu_s[case] / edits,
        }
        for case in cases
    }


def _written(
    config: Config, positions: Positions, cases: Sequence[EditCase]
) -> tuple[Counter[EditCase], dict[EditCase, Chain]]:
    """Each case's bytes of events so far, and its chain of snapshots once that has them all."""
    positions.wait()
    by_key = {case.agent_id.encode(): case for case in cases}
    partitions = range(config.partitions or 0)
    events, chains = Counter[EditCase](), dict[EditCase, Chain]()
    for record in read_all(config, config.topic("events"), partitions):
        if case := by_key.get(record.key() or b""):
            events[case] += len(record.value() or b"")
    for record in read_all(config, config.topic("index"), partitions):
        if case := by_key.get(record.key() or b""):
            chains[case] = decode_entry(record.value() or b"").snapshots
    return events, chains


def added_bytes(before: Chain, after: Chain) -> int:
    """By how much a chain has grown. If it has a new full snapshot, all of it is new."""
    kept = before if before[0] == after[0] else ()
    return sum(pointer.size for pointer in after) - sum(pointer.size for pointer in kept)


def model_side(params: dict[str, Any]) -> dict[str, float]:
    """Side: CPU time of a change to a model's field, and of Pydantic's load and dump of it."""
    config, agent_id = config_of(params), params["agent_id"]
    numbers, plain = itertools.count(1), dict[str, Any]()
    edit(plain, "model_field", MODEL_ITEMS, 0)
    adapter = TypeAdapter(Project)
    stored = adapter.dump_json(plain["value"])

    def change() -> None:
        with agent.change() as state:
            edit(state.data, "model_field", MODEL_ITEMS, next(numbers))

    def load_and_dump() -> None:
        adapter.dump_json(adapter.validate_json(stored))

    calls = {"model_cpu_ms": change, "pydantic_cpu_ms": load_and_dump}
    found = dict.fromkeys(calls, 0.0)
    with headwater.connect(config, types=TYPES) as hw, hw.agent(agent_id) as agent:
        with agent.change() as state:
            state.data["value"] = plain["value"]
        for call in calls.values():
            call()
        for name, call in [*calls.items()] * _MODEL_BLOCKS:
            began_s = time.process_time()
            for _ in range(_BLOCK):
                call()
            found[name] += 1000 * (time.process_time() - began_s) / (_MODEL_BLOCKS * _BLOCK)
    return found
