"""The iterators of ``hw.states``."""

from __future__ import annotations

import logging
import math
import os
import re
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from headwater.concurrency.threads import check_cancelled
from headwater.config.convert import DurationLike
from headwater.errors import ConfigError, HeadwaterError, RetryableError, Unavailable, describe
from headwater.kafka.topics.acls import states_group
from headwater.lifecycle.arguments import optional_timeout
from headwater.recovery import Recovered, Recovery
from headwater.recovery.state_stream.history import check_history
from headwater.recovery.state_stream.items import StateItem
from headwater.state.runtime.lifecycle import KindLike, former_names, kind_name

if TYPE_CHECKING:
    from headwater.recovery.state_stream.reader import StateReader

log = logging.getLogger("headwater.states")

Items = Generator[StateItem]

_POLL_S = 0.25


@dataclass(frozen=True, slots=True, kw_only=True)
class StatesRequest:
    """The checked arguments of ``hw.states``. ``group`` includes the kind: readers of two kinds
    would otherwise skip each other's agents.
    """

    group: str
    kinds: frozenset[str]
    timeout_s: float
    history: str | None

    @classmethod
    def of(
        cls, group: object, kind: KindLike | None, timeout: DurationLike | None, history: str | None
    ) -> StatesRequest:
        """Raises :class:`ConfigError`."""
        if not isinstance(group, str) or not re.fullmatch(r"[A-Za-z0-9._-]{1,200}", group):
            raise ConfigError(
                "group must be 1 to 200 ASCII letters, digits, '.', '_' or '-', not "
                + describe(group)
            )
        kinds: frozenset[str] = frozenset()
        if kind is not None:
            group = f"{group}/{kind_name(kind)}"
            kinds = frozenset({kind_name(kind), *former_names(kind)})
        patience = optional_timeout(timeout)
        timeout_s = math.inf if patience is None else patience.total_seconds()
        return cls(group=group, kinds=kinds, timeout_s=timeout_s, history=history)


class StateStreams:
    """A connection's open iterators. ``check`` raises once it is closed, and ``upgraded`` applies
    its migrations.
    """

    def __init__(
        self, check: Callable[[], None], upgraded: Callable[[Recovered], Recovered]
    ) -> None:
        self._check, self._upgraded = check, upgraded
        self._open: set[Items] = set()
        self._pid = os.getpid()

    def iterate(self, items: Items) -> Iterator[StateItem]:
        """The upgraded items. Ending the iterator, or :meth:`close`, closes ``items``."""
        self._check()
        self._open.add(items)
        try:
            for item in items:
                yield self._upgrade(item)
                self._check()
        finally:
            if os.getpid() == self._pid:  # a forked process must not touch its parent's consumer
                self._open.discard(items)
                _close(items)

    def close(self) -> None:
        """Leave the groups, since an iterator that is never resumed would keep its partitions."""
        for items in list(self._open):
            _close(items)

    def _upgrade(self, item: StateItem) -> StateItem:
        if item.recovered is None:
            return item
        try:
            return replace(item, recovered=self._upgraded(item.recovered))
        except RetryableError:
            raise
        except HeadwaterError as error:
            return replace(item, recovered=None, error=error)


def _close(items: Items) -> None:
    with suppress(ValueError):  # it runs on another thread, and ends at its next check
        items.close()


def group_items(recovery: Recovery, request: StatesRequest, check: Callable[[], None]) -> Items:
    """The items of one member of a group. Each is done once the caller asks for the next."""
    group = states_group(recovery.config, request.group)
    from headwater.recovery.state_stream.reader import StateReader

    check_history(recovery.config, request.history)
    with closing(StateReader(recovery, group, kinds=request.kinds)) as reader:
        timeout = _Timeout(recovery, reader, request.timeout_s)
        while True:
            check()
            check_cancelled()
            reader.poll(_POLL_S)
            for partition in reader.due():
                try:
                    for item in reader.items(partition):
                        yield item
                        reader.finish(partition, item)
                        timeout.reset()
                        reader.tend()
                except RetryableError as error:
                    reader.retry(partition, error)
            if timeout.has_passed():
                return


class _Timeout:
    """Decides when an iterator without further items ends."""

    def __init__(self, recovery: Recovery, reader: StateReader, timeout_s: float) -> None:
        self._recovery, self._reader, self._timeout_s = recovery, reader, timeout_s
        self._events_ends: dict[int, int] = {}
        """The changes that were made before the iterator began lie below these offsets."""
        if timeout_s < math.inf:
            self._events_ends = {n: recovery.events_end(n) for n in range(recovery.partitions)}
        self._since_s = time.monotonic()

    def reset(self) -> None:
        """An item was handled."""
        self._since_s = time.monotonic()

    def has_passed(self) -> bool:
        """Raises :class:`Unavailable` if the compactor holds earlier changes back for too long."""
        idle_s = time.monotonic() - self._since_s
        if idle_s < self._timeout_s:
            return False
        try:
            if not (problem := self._reader.compactor_problem(self._events_ends)):
                return self._reader.is_at_end()
        except RetryableError as error:
            log.warning("%s; trying again", error)
            return False
        if idle_s >= self._recovery.config.max_compactor_lag.total_seconds():
            raise Unavailable(problem)
        return False
