"""A log of agents' steps outside of Kafka, from which lost and repeated changes are counted."""

from __future__ import annotations

import json
import os
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

BEGUN = "begun"
DONE = "done"


@dataclass(frozen=True, slots=True)
class StepRecord:
    """One line of the log: step ``number`` of an agent began on a node, or was acknowledged there.

    ``at_s`` is on the machine's monotonic clock, which all its processes share.
    """

    what: str
    agent_id: str
    node_id: str
    number: int
    at_s: float


class StepLog:
    """The log of one process. Each line is written at once, so that SIGKILL loses none."""

    def __init__(self, directory: Path, node_id: str) -> None:
        self._node_id = node_id
        path = directory / f"{node_id}.notes"
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    def note(self, what: str, agent_id: str, number: int) -> None:
        """Write one line."""
        line = json.dumps([what, agent_id, self._node_id, number, time.monotonic()])
        os.write(self._file, line.encode() + b"\n")


class StepLogReader:
    """Follows the logs of all processes."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._read_bytes: Counter[Path] = Counter()

    def read(self) -> list[StepRecord]:
        """The lines since the last call, sorted by time."""
        notes = []
        for path in self._directory.glob("*.notes"):
            with path.open("rb") as file:
                file.seek(self._read_bytes[path])
                whole, end, _ = file.read().rpartition(b"\n")  # the last line may be incomplete
            self._read_bytes[path] += len(whole + end)
            notes += [StepRecord(*json.loads(line)) for line in whole.splitlines()]
        return sorted(notes, key=lambda note: note.at_s)


def read_step_log(directory: Path) -> list[StepRecord]:
    """The lines of all processes, sorted by time."""
    return StepLogReader(directory).read()


def resumed_s(
    notes: Iterable[StepRecord], agents: Iterable[str], since_s: float, not_on: str = ""
) -> float | None:
    """When the last of the agents completed its first step after ``since_s`` on a node other than
    ``not_on``; None if one has not.
    """
    first: dict[str, float] = {}
    for note in notes:
        if note.what == DONE and note.at_s >= since_s and note.node_id != not_on:
            first.setdefault(note.agent_id, note.at_s)
    wanted = set(agents)
    return max(first[agent] for agent in wanted) if wanted <= first.keys() else None


@dataclass(frozen=True, slots=True, kw_only=True)
class LostChanges:
    """The numbers of acknowledged changes, of those missing from the states, of those applied
    twice, and of repeated steps.
    """

    changes: int
    lost: int
    doubled: int
    repeated: int


def losses(notes: Sequence[StepRecord], states: Mapping[str, Sequence[int]]) -> LostChanges:
    """Compare the log with the step numbers in the agents' states."""
    done: defaultdict[str, set[int]] = defaultdict(set)
    begun: Counter[tuple[str, int]] = Counter()
    for note in notes:
        if note.what == DONE:
            done[note.agent_id].add(note.number)
        elif note.what == BEGUN:
            begun[note.agent_id, note.number] += 1
    lost = doubled = 0
    for agent_id, numbers in done.items():
        has = Counter(states.get(agent_id, ()))
        lost += sum(1 for n in numbers if n not in has)
        doubled += sum(count - 1 for count in has.values())
    repeated = sum(count - 1 for count in begun.values())
    changes = sum(map(len, done.values()))
    return LostChanges(changes=changes, lost=lost, doubled=doubled, repeated=repeated)
