"""Short reads that queue for a reader share its next request; see docs/decisions/0140."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, TypeVar

from headwater.errors import HeadwaterError, Unavailable
from headwater.threads import check_cancelled

T = TypeVar("T")
R = TypeVar("R")

_CHECK_S = 0.2


@dataclass(eq=False)
class _ReadGroup:
    kind: Hashable
    asked: dict[int, Any] = field(default_factory=dict)
    is_sent: bool = False
    leader: int = field(default_factory=threading.get_ident)
    has_ended: threading.Event = field(default_factory=threading.Event)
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

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._unsent: dict[_ReadGroup, None] = {}

    def share(
        self,
        lend: Callable[[], AbstractContextManager[R]],
        read: Callable[[R, Any], Mapping[int, T]],
        kind: Hashable,
        asked: Mapping[int, Any],
    ) -> dict[int, T]:
        """This caller's part of ``read(reader, asked)``, by partition. Calls of one ``kind`` share
        a read unless they ask for different parts of a partition.

        An error may be due to another caller's partition, so it usually just leaves answers out.
        """
        outcome = None
        while outcome is None:
            own = _ReadGroup(kind)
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
        if not isinstance(outcome, Unavailable):
            return {partition: outcome[partition] for partition in asked if partition in outcome}
        if not group.is_sent or group.asked == asked:  # or its own read would wait as long again
            raise Unavailable(str(outcome))
        return {}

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
        try:
            with lend() as reader:
                with self._lock:
                    del self._unsent[group]
                    group.is_sent = True
                return read(reader, group.asked)
        except HeadwaterError as error:
            return Unavailable(str(error)) if type(error) is Unavailable else {}
