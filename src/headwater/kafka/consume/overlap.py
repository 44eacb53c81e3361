"""Overlaps the reads of a process whose Kafka is distant; see docs/decisions/kafka.md.

Near its brokers, a process reads in turn: threads and further readers would cost more than they
save.

From a round trip of 4 ms, ``connect`` opens about a dozen clients side by side, and keeps them.
Each has a thread and a socket for every broker that it uses: 50 to 70 threads with one broker.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice
from typing import Any, TypeVar

from headwater.concurrency.locks import SafeCondition
from headwater.concurrency.threads import complete, together

T = TypeVar("T")
U = TypeVar("U")

_MOST_PARTITIONS = 32
_GATHER_S = 0.05
"""How long reads wait for a call that does something else, such as waiting for a lock."""
STRAGGLING_S = 1.0
"""How long they wait for another partition's leader."""


@dataclass(eq=False)
class _SharedRead:
    read: Callable[..., Mapping[int, Any]]
    topic: object
    asked: dict[int, Any] = field(default_factory=dict)
    answers: Future[Mapping[int, Any]] = field(default_factory=Future)


class Lockstep:
    """Calls on threads, each about one partition. When all of them wait for a read, the reads of
    each kind and topic go to the brokers as one request.
    """

    def __init__(self) -> None:
        self._changed = SafeCondition()
        self._running, self._sending = 1, 0
        self._unsent: list[_SharedRead] = []

    def run(self, calls: Sequence[Callable[[], T]]) -> Sequence[T]:
        """As :func:`together`. A call may run further ones."""
        left = len(calls)

        def member(call: Callable[[], T]) -> Any:
            nonlocal left
            token = _lockstep.set(self)
            try:
                return call()
            finally:
                _lockstep.reset(token)
                with self._changed:
                    left -= 1
                    if left:  # the caller continues in place of the last one
                        self._running -= 1
                    self._changed.notify_all()

        with self._changed:
            self._running += left - 1
        # None runs on the caller's thread, where a signal could end a read that others wait for.
        return together(lambda: None, *(partial(member, call) for call in calls))[1:]

    def share(
        self, read: Callable[[U, Any], Mapping[int, T]], topic: U, partition: int, asked: object
    ) -> T | None:
        """One partition's part of ``read(topic, {partition: asked, ...})``, if it has one."""
        new = _SharedRead(read, topic)
        with self._changed:
            alike = (each for each in self._unsent if (each.read, each.topic) == (read, topic))
            shared = next((each for each in alike if partition not in each.asked), new)
            shared.asked[partition] = asked
            self._running -= 1
            self._changed.notify_all()
            if shared is new:
                self._gather(new)
        if shared is new:
            complete(new.answers, partial(read, topic, new.asked))()
            with self._changed:
                self._sending -= 1
                self._changed.notify_all()
        return shared.answers.result().get(partition)

    def _gather(self, own: _SharedRead) -> None:
        self._unsent.append(own)
        while own in self._unsent and self._running:
            wait_s = _GATHER_S + STRAGGLING_S if self._sending else _GATHER_S
            if not self._changed.wait(wait_s):
                break
        if own in self._unsent:
            self._running += sum(len(each.asked) for each in self._unsent)
            self._sending += len(self._unsent)
            self._unsent.clear()
            self._changed.notify_all()


_lockstep: ContextVar[Lockstep | None] = ContextVar("headwater_lockstep", default=None)
current_lockstep = _lockstep.get


def overlap(is_distant: bool, *calls: Callable[[], Any]) -> Sequence[Any]:
    """The results of a few independent reads."""
    if not is_distant or len(calls) < 2:
        return [call() for call in calls]
    return lockstep.run(calls) if (lockstep := current_lockstep()) else together(*calls)


def across_partitions[T](is_distant: bool, *calls: Callable[[], T]) -> Sequence[T]:
    """:func:`overlap` for calls that each read another partition. They share their requests."""
    if not is_distant or len(calls) < 2:
        return [call() for call in calls]
    lockstep, firsts = current_lockstep() or Lockstep(), range(0, len(calls), _MOST_PARTITIONS)
    return [each for at in firsts for each in lockstep.run(calls[at : at + _MOST_PARTITIONS])]


def begun[T](items: Iterable[T]) -> Iterator[T]:
    """The same items, of which the first is read now."""
    rest = iter(items)
    return chain(list(islice(rest, 1)), rest)


def begun_together[T](is_distant: bool, parts: Iterable[Iterator[T]]) -> Sequence[Iterator[T]]:
    """The items of several partitions. At a distance, the first of each is read now."""
    if not is_distant:
        return list(parts)
    return across_partitions(True, *(partial(begun, part) for part in parts))
