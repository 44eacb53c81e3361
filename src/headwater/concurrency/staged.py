"""Makes many calls on one thread, so that their records share requests.

A *staged* call is a generator that yields where it would wait for the brokers. A `CallBatcher` runs
such calls in a *batch*: it advances each of them to that point, and only then waits::

    def read_all(directory, agent_ids):  # one request; one result for each id
        ...


    def reading(agent_id):  # a staged call
        route = yield from shared(read_all, directory, item=agent_id)
        return route


    alone(reading("a"))  # calls read_all(directory, ["a"])
    batcher.together([reading("a"), reading("b")])  # calls read_all(directory, ["a", "b"]) once

A staged call yields only through these helpers, or through other staged calls:

- :func:`shared` joins one request with those of the other calls.
- :func:`in_batch` lets the others catch up, as between sending a record and waiting for it.
- :func:`apart` moves the rest of the call to another thread, where it may block.

By convention, a staged call is named by a participle, such as ``starting``.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Hashable, Iterable, Sequence
from concurrent.futures import Future
from contextvars import copy_context
from functools import cached_property, partial
from itertools import islice
from typing import Any, NamedTuple, TypeVar

from headwater.concurrency.locks import SafeCondition
from headwater.concurrency.threads import (
    CallCancelled,
    ElasticThreads,
    as_task_call,
    complete,
    keep_caller,
    places_of_loop,
)

T = TypeVar("T")

CALLS_PER_BATCH = 256
_THREADS = 32
_LEAST_SIZE, _BATCH_S = 16, 2.0
"""On a slow machine, batches shrink until their own work takes `_BATCH_S`, but not below
`_LEAST_SIZE` calls. Otherwise the compactor's reconciler would join in their work.
"""
_GATHER_S, _LONGEST_GATHER_S = 0.02, 0.1
"""The next batch waits for those under way, and gathers calls meanwhile. From the start of the last
batch, it waits up to `_GATHER_S` for each call of that batch, and `_LONGEST_GATHER_S` at most.
"""


class _SharedCall(NamedTuple):
    """What :func:`shared` yields. Calls with equal function and arguments become one."""

    function: Callable[..., Sequence[Any]]
    arguments: tuple[Hashable, ...]
    item: Any


_APART = object()
type Staged[T] = Generator[object, Any, T]


def in_batch() -> Staged[bool]:
    """Let the other calls of the batch come as far. Returns whether this call is in a batch, even
    if the others have ended; False if it runs alone, as after :func:`apart`.
    """
    return bool((yield None))


def shared[U](
    function: Callable[..., Sequence[U]], *arguments: Hashable, item: object
) -> Staged[U]:
    """Call ``function(*arguments, items)`` once for all calls of the batch that have come as far.
    It returns one result for each item. Its error is raised in each of them.
    """
    result: U = yield _SharedCall(function, arguments, item)
    return result


def apart() -> Staged[None]:
    """Leave the batch for another thread, before work that would hold up the other calls."""
    yield _APART


def alone[T](call: Staged[T]) -> T:
    """Make a staged call, or the rest of it, by itself."""
    try:
        asked = next(call)
        while True:
            if not isinstance(asked, _SharedCall):
                asked = next(call)
                continue
            try:
                (result,) = asked.function(*asked.arguments, [asked.item])
            except Exception as error:  # noqa: BLE001 - raised in the call
                asked = call.throw(error)
            else:
                asked = call.send(result)
    except StopIteration as end:
        value: T = end.value
        return value
    finally:
        call.close()


class _Member:
    """A call of a batch. It keeps its caller's context variables, on whichever thread it runs."""

    __slots__ = ("answer", "call", "context", "error", "outcome")

    def __init__(self, call: Staged[Any]) -> None:
        self.call, self.context = call, copy_context()
        self.context.run(keep_caller)
        self.outcome: Future[Any] = Future()
        self.answer: object = None
        """What its pending `yield` returns, unless it has an `error` to raise there."""
        self.error: BaseException | None = None

    def advance(self) -> object:
        """Run the call to its next ``yield``, and return what it yields. That is None for
        :func:`in_batch`, and also if the call has ended, which ``outcome`` then shows.
        """
        try:
            if (error := self.error) is None:
                return self.context.run(self.call.send, self.answer)
            self.error = None
            return self.context.run(self.call.throw, error)
        except StopIteration as end:
            self.outcome.set_result(end.value)
        except (Exception, CallCancelled) as failure:  # noqa: BLE001 - its caller gets it
            self.outcome.set_exception(failure)
        return None

    def finish_alone(self) -> None:
        try:
            self.outcome.set_result(self.context.run(alone, self.call))
        except BaseException as error:
            self.outcome.set_exception(error)
            if not isinstance(error, Exception | CallCancelled):
                raise


class _SideWork(NamedTuple):
    """Work beside the batch. Its ``future`` stays pending for as long as no thread has begun it."""

    future: Future[Any]
    call: Callable[[], Any]

    def result(self) -> Any:
        """Make the call here if no thread has begun it: all of them may be waiting for this one."""
        future = self.future
        if future.cancel():
            future = Future()
            complete(future, self.call)()
        return future.result()


class CallBatcher:
    """Runs staged calls. Thread-safe. Unless it ``has_threads``, only on those of its callers."""

    def __init__(self, *, has_threads: bool = True) -> None:
        self.has_threads = has_threads
        self._beside = ElasticThreads(_THREADS, "headwater-apart")
        self._leaders = ElasticThreads(_THREADS, "headwater-batch")
        self._changed = SafeCondition()
        self._waiting: list[_Member] = []
        self._running = 0
        """The number of batches under way."""
        self._next_s = 0.0
        """When the next batch begins at the latest, even if one is still under way."""
        self.size = CALLS_PER_BATCH
        """The most calls of the next batch."""

    @cached_property
    def of_reads(self) -> CallBatcher:
        """Separate batches for calls that only read, so that these hold up no write."""
        return CallBatcher(has_threads=self.has_threads)

    def together(self, calls: Iterable[Staged[T]]) -> list[Future[T]]:
        """Make calls in batches on this thread; their outcomes, when all have ended."""
        members, left = [_Member(call) for call in calls], list[_SideWork]()
        try:
            waiting = iter(members)
            while batch := list(islice(waiting, self.size)):
                self._run(batch, left)
            for work in left:
                work.result()
        finally:
            for work in left:
                work.future.cancel()
        return [each.outcome for each in members]

    def submit(self, call: Staged[T]) -> Future[T]:
        """Make a call in the next batch, which begins at once unless another one is under way."""
        member = _Member(call)
        with self._changed:
            if not self._waiting:
                self._leaders.submit(self._lead)
            self._waiting.append(member)
        return member.outcome

    def submit_all(self, calls: Iterable[Staged[T]]) -> list[Future[T]]:
        """:meth:`submit` for calls that are to share their batches."""
        with self._changed:
            return [self.submit(call) for call in calls]

    def gathering(self, calls: Sequence[Staged[T]]) -> Staged[list[T]]:
        """Make several calls within a staged one, in batches that the others of its batch share.
        Raises the first of their errors, when all have ended.
        """
        if len(calls) <= 1:
            return [(yield from calls[0])] if calls else []
        return [each.result() for each in (yield from shared(self._gather_all, item=calls))]

    def _gather_all(self, groups: Sequence[Sequence[Staged[T]]]) -> list[list[Future[T]]]:
        outcomes = iter(self.together(call for calls in groups for call in calls))
        return [list(islice(outcomes, len(calls))) for calls in groups]

    async def join(self, call: Staged[T], kind: str) -> T:
        """:meth:`submit` for a task. Where that is cancelled, the call is stopped and awaited.

        An event loop submits at most `CALLS_PER_BATCH` calls of one ``kind`` at a time, so a call
        of another kind does not queue behind the rest.
        """
        async with places_of_loop(kind, CALLS_PER_BATCH):
            return await as_task_call(partial(self.submit, call))

    def retire(self) -> None:
        """End the idle threads now."""
        for each in (self, self.of_reads):
            each._leaders.retire()
            each._beside.retire()

    def _lead(self) -> None:
        """Run the next batch of submitted calls. While calls wait, exactly one leader does too."""
        with self._changed:
            self._changed.wait_for(lambda: not self._running, self._next_s - time.monotonic())
            members = self._waiting[: self.size]
            del self._waiting[: len(members)]
            gather_s = min(_GATHER_S * len(members), _LONGEST_GATHER_S)
            self._running, self._next_s = self._running + 1, time.monotonic() + gather_s
            if self._waiting:
                self._leaders.submit(self._lead)
        try:
            self._run(members, [])
        finally:
            with self._changed:
                self._running -= 1
                self._changed.notify_all()

    def _run(self, members: Sequence[_Member], left: list[_SideWork]) -> None:
        """One batch. The calls that leave it are added to ``left``."""
        active = dict.fromkeys(m for m in members if m.outcome.set_running_or_notify_cancel())
        try:
            if len(active) == 1:
                active.popitem()[0].finish_alone()
            busy_s = 0.0
            while active:
                busy_s += self._round(active, left)
            if self.has_threads and len(members) >= _LEAST_SIZE:
                fitting = int(len(members) * _BATCH_S / busy_s) if busy_s else CALLS_PER_BATCH
                self.size = max(_LEAST_SIZE, min(fitting, CALLS_PER_BATCH))
        except BaseException as error:
            for member in (each for each in active if not each.outcome.done()):
                member.context.run(member.call.close)
                member.outcome.set_exception(error)
            raise

    def _round(self, active: dict[_Member, None], left: list[_SideWork]) -> float:
        """Advance each call once, and make the requests that they share.

        Returns the seconds of the calls' own work. Waiting does not count, since a smaller batch
        would wait as long.
        """
        began_s = time.monotonic()
        groups: dict[tuple[Any, ...], dict[_Member, object]] = {}
        for member in list(active):
            asked = member.advance()
            member.answer = True  # for `in_batch`; a shared call replaces it below
            if isinstance(asked, _SharedCall):
                groups.setdefault((asked.function, *asked.arguments), {})[member] = asked.item
            elif asked is _APART:
                del active[member]
                left.append(self._begin(member.finish_alone))
            elif member.outcome.done():
                del active[member]
        busy_s = time.monotonic() - began_s
        begun: list[_SideWork] = []
        for (function, *arguments), items in groups.items():
            request = partial(function, *arguments, list(items.values()))
            # This thread makes the first request, and other threads make the rest meanwhile.
            begun.append(self._begin(request, is_own=not begun))
        for members, work in zip(groups.values(), begun, strict=True):
            try:
                for member, answer in zip(members, work.result(), strict=True):
                    member.answer = answer
            except Exception as error:  # noqa: BLE001 - raised in each call
                for member in members:
                    member.error = error
        return busy_s

    def _begin(self, call: Callable[[], Any], *, is_own: bool = False) -> _SideWork:
        """Hand a call to another thread. If it ``is_own``, or there are no threads, the call is
        left for `_SideWork.result` to make.
        """
        if self.has_threads and not is_own:
            return _SideWork(self._beside.submit(call), call)
        return _SideWork(Future(), call)
