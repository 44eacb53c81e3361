"""Writes by compare-and-set: made again after a conflict, and together where several wait."""

from __future__ import annotations

import secrets
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from headwater.concurrency.clock import back_off
from headwater.concurrency.threads import check_cancelled, pause
from headwater.concurrency.waves import Staged, apart, in_wave
from headwater.errors import HeadwaterError
from headwater.producer.publish.rival_queue import RivalQueue

Start = Callable[[Callable[[], None]], object]
"""Calls a function on another thread."""
Lead = Callable[[Callable[[], None]], None]
"""Calls a function as the leader, unless there is one, or rivals write."""

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.005, 0.25
_STEP_S = 0.05


class TryAgain(Exception):
    """An attempt did not succeed, and another one may. ``error`` is for callers out of time."""

    def __init__(self, error: HeadwaterError, cause: BaseException | None = None) -> None:
        super().__init__(error)
        self.error = error
        if cause is not None:
            error.__cause__ = cause


class Contest(NamedTuple):
    """A writer's rivals, and the function that takes in the records that have arrived. It is None
    if the next attempt needs no turn, as when it reads a record back.
    """

    rivals: RivalQueue
    read: Callable[[], object] | None


def _give_way(failures: int, contest: Contest | None) -> None:
    """Before an attempt that follows ``failures``: pause at random unless the last one was a lost
    race, and then wait for the writer's turn.
    """
    if failures and not (contest and contest.rivals.has_lost):
        pause(back_off(failures, _FIRST_PAUSE_S, _LONGEST_PAUSE_S) * secrets.randbelow(1000) / 1000)
    if contest is None:
        return
    if contest.read is not None:
        with suppress(HeadwaterError):  # the attempt reports it
            contest.read()
            while wait_s := contest.rivals.wait_s():
                pause(wait_s)
                contest.read()
    contest.rivals.has_lost = False


def _is_late(deadline_s: float, timeout_s: float, contest: Contest | None) -> bool:
    """A write is not late while the queue of its rivals moves."""
    now_s = time.monotonic()
    return now_s >= deadline_s and not (contest and now_s < contest.rivals.progress_s + timeout_s)


def repeat[T](attempt: Callable[[], T], timeout_s: float, contest: Contest | None = None) -> T:
    """For a write that joins no group: call ``attempt`` while it raises :class:`TryAgain`."""
    deadline_s, losses = time.monotonic() + timeout_s, 0
    while True:
        _give_way(losses, contest)
        try:
            return attempt()
        except TryAgain as again:
            if _is_late(deadline_s, timeout_s, contest):
                raise again.error from again.error.__cause__
        losses += 1


@dataclass(slots=True, eq=False)
class QueuedWrite[W]:
    """A caller's write, and once it is ``done`` its outcome."""

    write: W
    deadline_s: float
    future: Future[Any] | None = None
    done: bool = False
    result: Any = None
    error: BaseException | None = None

    def end(self, result: Any = None, error: BaseException | None = None) -> None:
        """Give it its outcome, unless it has one."""
        if self.done:
            return
        if self.future is not None:
            with suppress(InvalidStateError):  # an earlier call was interrupted
                self.future.set_exception(error) if error else self.future.set_result(result)
        self.result, self.error, self.done = result, error, True


class GroupCommit[W](ABC):
    """The writes of one process to one agent. Thread-safe: one leader at a time commits all that
    wait, until its own are done. The leader is a caller, or a worker that ``start`` runs.

    A caller that is interrupted withdraws its writes, which may have been sent; the next leader
    continues with the others.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._changed = threading.Condition()
        self._waiting: list[QueuedWrite[W]] = []
        self._batch: Sequence[QueuedWrite[W]] = ()
        """Those of the attempt that is running, or was interrupted."""
        self._leader: object = None
        self._has_worker = False
        self._losses = 0

    @abstractmethod
    def _commit(self, batch: Sequence[QueuedWrite[W]]) -> None:
        """Make one attempt, and end the writes that it decides. The others come again: after
        :class:`TryAgain`, with a pause. Any of Headwater's errors ends the whole batch.
        """

    def _choose(self, waiting: list[QueuedWrite[W]]) -> Sequence[QueuedWrite[W]]:
        """The next batch."""
        return waiting

    def _contest(self) -> Contest | None:
        """None if the writer follows no log yet. Any thread calls it; only the leader reads."""
        return None

    def _give_up(self, write: QueuedWrite[W], error: HeadwaterError | None) -> Exception | None:
        """The error of a write whose time is up, or None if it still waits. ``error`` is that of an
        attempt that has just failed.
        """
        return error

    def _write_all(self, writes: Iterable[W], start: Start | None = None) -> list[Any]:
        """Make writes in order, and return their results or raise the first error. With ``start``
        the caller never leads, so that its signals and cancellation do not disturb the others.
        """
        deadline_s = time.monotonic() + self._timeout_s
        own = [QueuedWrite(write, deadline_s) for write in writes]
        try:
            self._enqueue(own, start)
            while self._await_turn(own, may_lead=start is None):
                self._lead_once()
            self._withdraw(own)
        except BaseException:  # not `finally`, which a signal's exception could cut short
            self._withdraw(own)
            raise
        for each in own:
            if each.error is not None:
                raise each.error
        return [each.result for each in own]

    def _writing(self, write: W, ahead: Callable[[Lead], Staged[None]]) -> Staged[Any]:
        """:meth:`_write_all` for a call of a wave. ``ahead`` does what needs no wait of its own."""
        own = [queued := QueuedWrite(write, time.monotonic() + self._timeout_s)]
        try:
            self._enqueue(own, None)
            yield from in_wave()
            yield from ahead(partial(self._lead_if_free, own))
            if not queued.done:
                yield from apart()
            while self._await_turn(own, may_lead=True):
                self._lead_once()
        finally:
            self._withdraw(own)
        if queued.error is not None:
            raise queued.error
        return queued.result

    def _lead_if_free(self, own: list[QueuedWrite[W]], work: Callable[[], None]) -> None:
        """No call leads between two rounds, or another one of its wave would wait for ever."""
        with self._changed:
            if self._leader is not None or self._losses or own[0].done:
                return
            self._leader = own
        if not ((contest := self._contest()) and contest.rivals.is_contended):
            work()
        with self._changed:
            self._leader = None
            self._changed.notify_all()

    def _write_soon(self, write: W, start: Start) -> Future[Any]:
        """Leave a write to the worker. It cannot be cancelled."""
        future: Future[Any] = Future()
        future.set_running_or_notify_cancel()
        self._enqueue([QueuedWrite(write, time.monotonic() + self._timeout_s, future)], start)
        return future

    def _enqueue(self, writes: list[QueuedWrite[W]], start: Start | None) -> None:
        with self._changed:
            if start is not None and not self._has_worker:
                start(self._work)
                self._has_worker = True
            self._waiting += writes

    def _withdraw(self, own: list[QueuedWrite[W]]) -> None:
        with self._changed:
            left = {each for each in own if not each.done}
            self._waiting = [each for each in self._waiting if not (each.done or each in left)]
            if self._leader is own:
                self._leader = None
                self._changed.notify_all()

    def _await_turn(self, own: list[QueuedWrite[W]], *, may_lead: bool) -> bool:
        """Wait until the writes are done (False), or their caller leads."""
        with self._changed:
            self._expire(own, None)
            while not all(each.done for each in own):
                check_cancelled()
                if may_lead and (self._leader is None or self._leader is own):
                    self._leader = own
                    return True
                self._changed.wait(_STEP_S)
                self._expire(own, None)
        return False

    def _work(self) -> None:
        while True:
            with self._changed:
                own = [each for each in self._waiting if not each.done]
                if not own:
                    self._has_worker = False
                    return
                if self._leader is not None:
                    self._changed.wait(_STEP_S)
                    continue
                self._leader = own
            try:
                self._lead_once()
            except BaseException as error:  # noqa: BLE001 - raised in each caller
                for each in self._batch or own:
                    each.end(error=error)
            with self._changed:
                self._leader, self._batch = None, ()
                self._changed.notify_all()

    def _lead_once(self) -> None:
        _give_way(self._losses, self._contest())
        with self._changed:
            batch = self._batch = self._choose([each for each in self._waiting if not each.done])
        failure = None
        try:
            if batch:
                self._commit(batch)
        except TryAgain as again:
            failure = again.error
        except HeadwaterError as error:
            for each in batch:
                each.end(error=error)
        with self._changed:
            self._batch = ()
            if failure is not None:
                self._expire(self._waiting, failure)
            self._waiting = [each for each in self._waiting if not each.done]
            self._losses = self._losses + 1 if failure is not None and self._waiting else 0
            self._changed.notify_all()

    def _expire(self, writes: Iterable[QueuedWrite[W]], failure: HeadwaterError | None) -> None:
        contest = self._contest()
        for each in writes:
            is_late = _is_late(each.deadline_s, self._timeout_s, contest)
            if is_late and (error := self._give_up(each, failure)) is not None:
                each.end(error=error)
