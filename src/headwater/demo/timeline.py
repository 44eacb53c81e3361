"""The demo's account of what happens, from the fleet's topics and the nodes' step log."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable
from pathlib import Path
from typing import Any, Protocol

from headwater.demo.plan import Plan
from headwater.demo.verdict import Kill
from headwater.drill.observer import FleetObserver
from headwater.drill.step_log import DONE, StepLogReader, StepRecord
from headwater.fleet.records import FailureEvent, RecoveryResult, RecoveryStatus

_RESOLVED = (RecoveryStatus.SUCCEEDED, RecoveryStatus.SKIPPED)
"""The ends of a recovery that leave nothing to do; SKIPPED: the failure had cleared before."""


class Narrator(Protocol):
    """Shows the demo's progress to people."""

    def heading(self, text: str) -> None:
        """Begin the next part of the demo."""

    def say(self, source: str, text: str) -> None:
        """Report one thing, and where it comes from."""

    def steps(self, done: int, total: int) -> None:
        """So many steps are done."""


class FailureReporter:
    """Reports failures, recoveries and resumed agents, each once. For one thread.

    ``notes`` is the step log so far, and ``done`` the number of each agent's acknowledged steps.
    """

    def __init__(
        self, observer: FleetObserver, directory: Path, plan: Plan, narrator: Narrator
    ) -> None:
        self._observer = observer
        self._reader = StepLogReader(directory)
        self._narrator = narrator
        self._reported: set[Hashable] = set()
        self._orphans: dict[str, Kill] = {}
        self.planned = {each.agent_id: len(each.steps) for each in plan.agents}
        self.done = dict.fromkeys(self.planned, 0)
        self.notes: list[StepRecord] = []

    def update(self) -> None:
        """Read what is new, for a moment, and report it."""
        self._observer.look()
        for event in self._observer.failures():
            text = f"{event.type}: {event.description}"
            self._say_once(event.failure_id, "detector -> recovery", text)
            if (result := self._observer.result(event.failure_id)) is not None:
                self._report_recovery(result)
        self.read_steps()

    def read_steps(self) -> None:
        """Read the new lines of the step log."""
        for note in self._reader.read():
            self.notes.append(note)
            if note.what == DONE:
                self.done[note.agent_id] = max(self.done[note.agent_id], note.number + 1)
                self._report_resumed(note)
        self._narrator.steps(sum(self.done.values()), sum(self.planned.values()))

    def expect_resumed(self, kill: Kill) -> None:
        """Report the next step of each agent of a killed node."""
        self._orphans |= dict.fromkeys(kill.agents, kill)

    @property
    def all_resumed(self) -> bool:
        """Whether each such agent has taken a step again, or has only its last one left."""
        return all(self.done[agent] + 1 >= self.planned[agent] for agent in self._orphans)

    def is_resolved(self, event: FailureEvent) -> bool:
        """Whether the strategies have finished with a failure, and left nothing to a person."""
        result = self._observer.result(event.failure_id)
        return result is not None and result.status in _RESOLVED

    def failures(self) -> list[dict[str, Any]]:
        """Every reported failure with the state of its recovery, for JSON."""
        return [
            {
                "id": event.failure_id,
                "type": event.type.value,
                "component": event.component,
                "description": event.description,
                "strategy": result.strategy if result else None,
                "status": result.status.value if result else None,
                "message": _outcome(result) if result else None,
                "resolved": self.is_resolved(event),
            }
            for event in self._observer.failures()
            for result in [self._observer.result(event.failure_id)]
        ]

    def _report_recovery(self, result: RecoveryResult) -> None:
        source = "strategy -> outcomes"
        moved = defaultdict(list)
        for item in result.items:
            if item.ok and item.node_id:
                moved[item.node_id].append(item.agent_id)
        if result.status is RecoveryStatus.RUNNING:
            text = f"{result.strategy} begins to recover {result.component}"
            self._say_once((result.failure_id, result.status), source, text)
            return
        places = [f"{', '.join(agents)} on {node}" for node, agents in sorted(moved.items())]
        text = f"{result.status} for {result.component}: {_outcome(result)}"
        text += f" ({'; '.join(places)})" if places else ""
        self._say_once((result.failure_id, result.status), source, text)

    def _report_resumed(self, note: StepRecord) -> None:
        kill = self._orphans.get(note.agent_id)
        if kill is not None and note.node_id != kill.who and note.at_s >= kill.at_s:
            del self._orphans[note.agent_id]
            self._narrator.say(
                f"{note.node_id} -> events",
                f"{note.agent_id} continues with step {note.number + 1} of "
                f"{self.planned[note.agent_id]}, {note.at_s - kill.at_s:.1f} s after the kill",
            )

    def _say_once(self, key: Hashable, source: str, text: str) -> None:
        if key not in self._reported:
            self._reported.add(key)
            self._narrator.say(source, text)


def _outcome(result: RecoveryResult) -> str:
    return "; ".join(filter(None, (result.message, result.error)))
