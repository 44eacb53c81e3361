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
from headwater.recovery import Recovered
from headwater.recovery.bulk import look_many
from headwater.state.patch import encode_patch
from headwater.state.runtime.lifecycle import Failed

_IDLE_S = 10.0
"""Following a state costs fetches, so that ends after this long without a write."""


@dataclass(slots=True)
class _ProgressState:
    """The stored progress of one partition, as this node has last read or written it."""

    appender: Appender
    version: int
    """If the log has another version, another node has stored its progress since."""
    progress: SourceProgress | None
    used_s: float


class LoggedProgress:
    """Implements ``ProgressStore`` for one kind and topic. Not thread-safe."""

    def __init__(self, context: Context, kind: str, topic: str) -> None:
        self._context = context
        self._kind = kind
        self._topic = topic
        self._states: dict[int, _ProgressState] = {}
        """By the number of the source's partition."""

    def load(self, kind: str, numbers: Collection[int]) -> dict[int, SourceProgress | None]:
        """See ``ProgressStore``."""
        numbers_by_id = {progress_id(kind, self._topic, number): number for number in numbers}
        loaded = {}
        for result in look_many(self._context.recovery, numbers_by_id):
            if isinstance(result, Failed):
                raise result.error
            number = numbers_by_id[result.agent_id]
            loaded[number] = SourceProgress.of(result.agent.document)
            if kind == self._kind:  # the progress of another kind is only read
                self._follow(number, result, loaded[number])
        return loaded

    def _follow(self, number: int, recovered: Recovered, progress: SourceProgress | None) -> None:
        """Prepare to write the progress of a partition, on top of the state that was read."""
        if number in self._states:
            self._states[number].appender.close()
        who = Claimant(agent_id=recovered.agent_id, session_id="source", request_id=None)
        appender = Appender(self._context, who, self._context.config.send_timeout.total_seconds())
        appender.adopt(recovered)
        self._states[number] = _ProgressState(
            appender, recovered.version, progress, used_s=time.monotonic()
        )

    def save(self, progress: Mapping[int, SourceProgress]) -> None:
        """See ``ProgressStore``. All records are sent before the first one is read back."""
        changed = {
            number: self._states[number]
            for number in progress
            if progress[number] != self._states[number].progress
        }
        for number, state in changed.items():
            state.appender.read_arrived(block=True)
            if state.appender.head.version != state.version:
                raise self._conflict(number)
        for number, state in changed.items():
            state.appender.append("CHANGE", encode_patch(progress[number].ops(state.progress)))
        now_s = time.monotonic()
        for number, state in changed.items():
            if not state.appender.outcome():
                raise self._conflict(number)
            state.version += 1
            state.progress = progress[number]
            state.used_s = now_s
        for state in self._states.values():
            if now_s - state.used_s > _IDLE_S:
                state.appender.close()

    def close(self) -> None:
        """Stop following."""
        for state in self._states.values():
            state.appender.close()

    def _conflict(self, number: int) -> Unavailable:
        return Unavailable(f"another node has stored the progress of {self._topic}[{number}]")
