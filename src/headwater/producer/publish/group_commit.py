"""Writes by compare-and-set, which are repeated after a conflict.

:func:`repeat` retries one write. :class:`GroupCommit` also combines the waiting writes of a
process's threads into one attempt, so that they do not conflict with each other.
"""

from __future__ import annotations

import secrets
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from headwater.concurrency.clock import back_off
from headwater.concurrency.locks import SafeCondition
from headwater.concurrency.staged import Staged, apart, in_batch
from headwater.concurrency.threads import check_cancelled, pause
from headwater.errors import HeadwaterError
from headwater.producer.publish.rival_queue import RivalQueue

Start = Callable[[Callable[[], None]], object]
"""Calls a function on another thread."""
Lead = Callable[[Callable[[], None]], None]
"""Calls a function as the leader. Does nothing if the write is done, or if it would have to wait:
for another leader, after a failed attempt, or for a rival that comes first.
"""

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.005, 0.25
_STEP_S = 0.05


class TryAgain(Exception):
    """An attempt has failed, and another one may succeed.

    ``error`` is raised in the callers whose time is up.
    """

    def __init__(self, error: HeadwaterError, cause: BaseException | None = None) -> None:
        super().__init__(error)
        self.error = error
        if cause is not None:
            error.__cause__ = cause


class Contest(NamedTuple):
    """What a writer needs in order to queue behind the writers of other connections."""

    rivals: RivalQueue
    read: Callable[[], object] | None
    """Applies the records that have arrived. None if the next attempt need not wait in the queue,
    as when it only reads a record back."""


def _wait_before_attempt(failures: int, contest: Contest | None) -> None:
    """Back off after ``failures`` failed attempts, and then wait for the rivals ahead."""
    # After a lost race, the queue of rivals takes the place of a random pause.
    has_lost_race = contest is not None and contest.rivals.has_lost
    if failures and not has_lost_race:
        longest_s = back_off(failures, _FIRST_PAUSE_S, _LONGEST_PAUSE_S)
        pause(longest_s * secrets.randbelow(1000) / 1000)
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
    """Whether a write's time is up. With rivals, ``timeout_s`` must also have passed since the
    writer last lost a race or waited in their queue.
    """
    now_s = time.monotonic()
    if now_s < deadline_s:
        return False
    return contest is None or now_s >= contest.rivals.progress_s + timeout_s


def repeat[T](attempt: Callable[[], T], timeout_s: float, contest: Contest | None = None) -> T:
    """For a write that joins no group: call ``attempt`` while it raises :class:`TryAgain`."""
    deadline_s = time.monotonic() + timeout_s
    failures = 0
    while True:
        _wait_before_attempt(failures, contest)
        try:
            return attempt()
        except TryAgain as again:
            if _is_late(deadline_s, timeout_s, contest):
                raise again.error from again.error.__cause__
        failures += 1


@dataclass(slots=True, eq=False)
class QueuedWrite[W]:
    """A caller's write. Once it is ``done``, it has a ``result`` or an ``error``."""

    write: W
    deadline_s: float
    future: Future[Any] | None = None
    done: bool = False
    result: Any = None
    error: BaseException | None = None

    def end(self, result: Any = None, error: BaseException | None = None) -> None:
        """Set the outcome, unless the write has one."""
        if self.done:
            return
        if self.future is not None:
            with suppress(InvalidStateError):  # an earlier call was interrupted after this step
                if error:
                    self.future.set_exception(error)
                else:
                    self.future.set_result(result)
        self.result, self.error, self.done = result, error, True


class GroupCommit[W](ABC):
    """The writes of one process to one agent. Thread-safe.

    One *leader* at a time commits all waiting writes, until its own are done. The leader is one of
    the callers, or a worker thread that ``start`` runs. A caller that is interrupted withdraws its
    writes, which may have been sent already. The next leader continues with the others.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._changed = SafeCondition()
        """Guards the fields below, and wakes waiting callers."""
        self._waiting: list[QueuedWrite[W]] = []
        self._batch: Sequence[QueuedWrite[W]] = ()
        """The writes of the attempt that is running, or was interrupted."""
        self._leader: object = None
        """The leader's list of its own writes, which serves as its identity."""
        self._has_worker = False
        self._failures = 0
        """How many attempts in a row have raised :class:`TryAgain`."""

    @abstractmethod
    def _commit(self, batch: Sequence[QueuedWrite[W]]) -> None:
        """Make one attempt, and end the writes whose outcome it decides.

        The other writes stay in the queue; after :class:`TryAgain`, the next attempt waits first.
        Any of Headwater's errors ends the whole batch.
        """

    def _choose(self, waiting: list[QueuedWrite[W]]) -> Sequence[QueuedWrite[W]]:
        """Select the next batch from the waiting writes."""
        return waiting

    def _contest(self) -> Contest | None:
        """The writer's rivals; None if it follows no log yet.

        Any thread may call this, but only the leader calls the result's ``read``.
        """
        return None

    def _give_up(self, write: QueuedWrite[W], error: HeadwaterError | None) -> Exception | None:
        """The error for a write whose time is up; None if the write keeps waiting.

        ``error`` comes from an attempt that has just failed, and is None between attempts.
        """
        return error

    def _write_all(self, writes: Iterable[W], start: Start | None = None) -> list[Any]:
        """Make writes in order, and return their results or raise the first error.

        With ``start`` the caller never leads, so that its signals and its cancellation do not
        disturb other callers.
        """
        deadline_s = time.monotonic() + self._timeout_s
        own = [QueuedWrite(write, deadline_s) for write in writes]
        try:
            self._enqueue(own, start)
            while self._await_outcome_or_lead(own, may_lead=start is None):
                self._lead_once()
            self._withdraw(own)
        except BaseException:  # not `finally`, which a signal's exception could cut short
            self._withdraw(own)
            raise
        for queued in own:
            if queued.error is not None:
                raise queued.error
        return [queued.result for queued in own]

    def _writing(self, write: W, ahead: Callable[[Lead], Staged[None]]) -> Staged[Any]:
        """:meth:`_write_all` for one write, as a staged call.

        ``ahead`` does as much of the write as it can within the batch of staged calls. If the write
        is not done by then, the call leaves the batch, and waits like any other caller.
        """
        queued = QueuedWrite(write, time.monotonic() + self._timeout_s)
        own = [queued]
        try:
            self._enqueue(own, None)
            yield from in_batch()
            yield from ahead(partial(self._lead_if_free, own))
            if not queued.done:
                yield from apart()
            while self._await_outcome_or_lead(own, may_lead=True):
                self._lead_once()
        finally:
            self._withdraw(own)
        if queued.error is not None:
            raise queued.error
        return queued.result

    def _lead_if_free(self, own: list[QueuedWrite[W]], work: Callable[[], None]) -> None:
        """Call ``work`` as the leader, unless that would mean waiting.

        The lead ends before the staged call yields. Otherwise another call of its batch, on the
        same thread, would wait for ever.
        """
        with self._changed:
            if self._leader is not None or self._failures or own[0].done:
                return
            self._leader = own
        contest = self._contest()
        if contest is None or not contest.rivals.is_contended:
            work()
        with self._changed:
            self._leader = None
            self._changed.notify_all()

    def _write_soon(self, write: W, start: Start) -> Future[Any]:
        """Leave a write to the worker thread. The returned future cannot be cancelled."""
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
        """Remove a caller's writes from the queue, and give up the lead if it has it."""
        with self._changed:
            undone = {queued for queued in own if not queued.done}
            self._waiting = [
                queued for queued in self._waiting if not queued.done and queued not in undone
            ]
            if self._leader is own:
                self._leader = None
                self._changed.notify_all()

    def _await_outcome_or_lead(self, own: list[QueuedWrite[W]], *, may_lead: bool) -> bool:
        """Wait until the writes are done, and return False; or until their caller leads: True."""
        with self._changed:
            self._expire(own, None)
            while not all(queued.done for queued in own):
                check_cancelled()
                if may_lead and (self._leader is None or self._leader is own):
                    self._leader = own
                    return True
                self._changed.wait(_STEP_S)
                self._expire(own, None)
        return False

    def _work(self) -> None:
        """The worker thread: lead one attempt after another, until no write waits."""
        while True:
            with self._changed:
                own = self._undone_writes()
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
                for queued in self._batch or own:
                    queued.end(error=error)
            with self._changed:
                self._leader, self._batch = None, ()
                self._changed.notify_all()

    def _lead_once(self) -> None:
        """As the leader: make one attempt with the next batch, and wake the waiting callers."""
        _wait_before_attempt(self._failures, self._contest())
        with self._changed:
            batch = self._batch = self._choose(self._undone_writes())
        failure = None
        try:
            if batch:
                self._commit(batch)
        except TryAgain as again:
            failure = again.error
        except HeadwaterError as error:
            for queued in batch:
                queued.end(error=error)
        with self._changed:
            self._batch = ()
            if failure is not None:
                self._expire(self._waiting, failure)
            self._waiting = self._undone_writes()
            if failure is not None and self._waiting:
                self._failures += 1
            else:
                self._failures = 0
            self._changed.notify_all()

    def _undone_writes(self) -> list[QueuedWrite[W]]:
        return [queued for queued in self._waiting if not queued.done]

    def _expire(self, writes: Iterable[QueuedWrite[W]], failure: HeadwaterError | None) -> None:
        """End the writes whose time is up, if :meth:`_give_up` has an error for them."""
        contest = self._contest()
        for queued in writes:
            if _is_late(queued.deadline_s, self._timeout_s, contest):
                error = self._give_up(queued, failure)
                if error is not None:
                    queued.end(error=error)
