"""Reads the progress of a source's partitions from the log, and writes it by compare-and-set."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from headwater.errors import Unavailable
from headwater.log.messages.source_progress import SourceProgress, progress_id
from headwater.producer.ownership.claim import Claimant
from headwater.producer.publish.appender import Appender
from headwater.producer.sessions.context import Context
from headwater.recovery.bulk import look_many
from headwater.state.patch import encode_patch
from headwater.state.runtime.lifecycle import Failed

_IDLE_S = 10.0
"""After so long without a write a state is no longer followed, which costs fetches."""


@dataclass(slots=True)
class _ProgressState:
    appender: Appender
    version: int
    progress: SourceProgress | None
    used_s: float


class LoggedProgress:
    """Implements ``ProgressStore`` for one kind and topic. For one thread."""

    def __init__(self, context: Context, kind: str, topic: str) -> None:
        self._context, self._kind, self._topic = context, kind, topic
        self._states: dict[int, _ProgressState] = {}

    def load(self, kind: str, numbers: Collection[int]) -> dict[int, SourceProgress | None]:
        """See ``ProgressStore``."""
        context, loaded = self._context, {}
        ids = {progress_id(kind, self._topic, number): number for number in numbers}
        for found in look_many(context.recovery, ids):
            if isinstance(found, Failed):
                raise found.error
            number = ids[found.agent_id]
            loaded[number] = SourceProgress.of(found.agent.document)
            if kind == self._kind:
                if number in self._states:
                    self._states[number].appender.close()
                who = Claimant(agent_id=found.agent_id, session_id="source", request_id=None)
                appender = Appender(context, who, context.config.send_timeout.total_seconds())
                appender.adopt(found)
                state = _ProgressState(appender, found.version, loaded[number], time.monotonic())
                self._states[number] = state
        return loaded

    def save(self, progress: Mapping[int, SourceProgress]) -> None:
        """See ``ProgressStore``. The records of all partitions are under way together."""
        changed = {n: self._states[n] for n in progress if progress[n] != self._states[n].progress}
        for number, state in changed.items():
            state.appender.read_arrived(block=True)
            if state.appender.head.version != state.version:
                raise self._overtaken(number)
        for number, state in changed.items():
            state.appender.append("CHANGE", encode_patch(progress[number].ops(state.progress)))
        now_s = time.monotonic()
        for number, state in changed.items():
            if not state.appender.outcome():
                raise self._overtaken(number)
            state.version, state.progress, state.used_s = state.version + 1, progress[number], now_s
        for state in self._states.values():
            if now_s - state.used_s > _IDLE_S:
                state.appender.close()

    def close(self) -> None:
        """Stop following."""
        for state in self._states.values():
            state.appender.close()

    def _overtaken(self, number: int) -> Unavailable:
        return Unavailable(f"another node has stored the progress of {self._topic}[{number}]")
