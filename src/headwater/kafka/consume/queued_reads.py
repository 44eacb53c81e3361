"""Short reads that queue for a reader share its next request; see docs/decisions/kafka.md."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, TypeVar

from headwater.concurrency.locks import SafeEvent, SafeLock
from headwater.concurrency.threads import check_cancelled
from headwater.errors import HeadwaterError, Unavailable

T = TypeVar("T")
R = TypeVar("R")

_CHECK_S = 0.2


@dataclass(eq=False)
class _ReadGroup:
    kind: Hashable
    asked: dict[int, Any] = field(default_factory=dict)
    leader: int = field(default_factory=threading.get_ident)
    has_ended: threading.Event = field(default_factory=SafeEvent)
    outcome: Mapping[int, Any] | Unavailable | None = None
    """Stays None if its leader is interrupted."""

    def accepts(self, kind: Hashable, asked: Mapping[int, Any]) -> bool:
        if self.leader == threading.get_ident():  # a signal's handler would wait for itself
            return False
        return kind == self.kind and all(self.asked.get(p, a) == a for p, a in asked.items())


class QueuedReads:
    """A group's leader waits for a reader, and others join until it has one. So each request
    is sent after all of its calls began, and no answer is stale. Thread-safe.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._unanswered: set[tuple[str, int]] = set()
        """By topic and partition. Their brokers may be frozen, and must not hold up other reads."""
        self._lock = SafeLock()
        self._unsent: dict[_ReadGroup, None] = {}

    def share(
        self,
        lend: Callable[[], AbstractContextManager[R]],
        read: Callable[[R, Any], Mapping[int, T]],
        kind: Hashable,
        topic: str,
        asked: Mapping[int, Any],
    ) -> dict[int, T]:
        """This caller's part of ``read(reader, asked)``, by partition. Calls of one ``kind`` share
        a read unless they ask for different parts of a partition.

        An error may be due to another caller's partition, so only a timeout is raised. Any other
        error leaves answers out.
        """
        outcome, apart = None, frozenset(p for p in asked if (topic, p) in self._unanswered)
        while outcome is None:
            own = _ReadGroup((kind, topic, apart))
            try:
                if (group := self._join(own, asked)) is own:
                    own.outcome = self._send(own, lend, read)
                    self._end(own)
            except BaseException:  # not `finally`, which a signal's exception could cut short
                self._end(own)
                raise
            while not group.has_ended.wait(_CHECK_S):
                check_cancelled()
            outcome = group.outcome
        if isinstance(outcome, Unavailable):
            raise Unavailable(str(outcome))
        for p in asked:
            (self._unanswered.discard if p in outcome else self._unanswered.add)((topic, p))
        return {p: outcome[p] for p in asked if p in outcome}

    def _join(self, own: _ReadGroup, asked: Mapping[int, Any]) -> _ReadGroup:
        with self._lock:
            groups = (each for each in self._unsent.copy() if each.accepts(own.kind, asked))
            if (group := next(groups, own)) is own:
                self._unsent[own] = None
            group.asked.update(asked)
            return group

    def _end(self, group: _ReadGroup) -> None:
        self._unsent.pop(group, None)
        group.has_ended.set()

    def _send(
        self,
        group: _ReadGroup,
        lend: Callable[[], AbstractContextManager[R]],
        read: Callable[[R, Any], Mapping[int, T]],
    ) -> Mapping[int, T] | Unavailable:
        deadline_s = time.monotonic() + self._timeout_s
        try:
            with lend() as reader:
                with self._lock:
                    del self._unsent[group]
                return read(reader, group.asked)
        except HeadwaterError as error:
            is_timeout = type(error) is Unavailable and time.monotonic() >= deadline_s
            return Unavailable(str(error)) if is_timeout else {}
