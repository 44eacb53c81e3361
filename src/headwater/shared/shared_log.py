"""Commits this process's writes to a shared state, in batches, by compare-and-set."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from headwater.config.levels import EVENTUAL
from headwater.errors import (
    ChangeRejected,
    Conflict,
    HeadwaterError,
    InDoubt,
    OutcomeUnknown,
    RetryableError,
    TerminalError,
    Unavailable,
    WrongClock,
)
from headwater.producer.publish.group_commit import Contest, GroupCommit, QueuedWrite, TryAgain
from headwater.producer.sessions.unclaimed import UnclaimedSession
from headwater.state.drafts.draft import StateView

SESSION = "shared"
"""The session id of all writers, so that writes do not change it. It is the state's status too."""

_IN_DOUBT = (
    "this write may be in the shared state, or not, because the brokers did not answer in time; "
    "read() it again once they do"
)

T = TypeVar("T")


_Apply = Callable[[StateView, int], Any]
"""What a write does to the draft of a version, which may be done again."""
_Write = QueuedWrite[_Apply]


class _Refused(Exception):
    """The function of the write at ``index`` of a batch raised."""

    def __init__(self, index: int, error: BaseException) -> None:
        super().__init__(error)
        self.index = index
        self.error = error


_working = threading.local()
"""``log`` is the :class:`SharedLog` whose writes this thread makes."""


class SharedLog(GroupCommit[_Apply]):
    """This process's writes to one shared state. Those that come while others are sent are made
    together, by one change.
    """

    def __init__(self, open_: Callable[[], UnclaimedSession], timeout_s: float) -> None:
        super().__init__(timeout_s)
        self._open = open_
        self._session: UnclaimedSession | None = None
        self._sent: dict[_Write, Any] = {}
        """The writes of the change that may be in doubt, with their results."""
        self._awaited: SharedLog | None = None
        """The log to which the function of one of these writes is writing."""

    def write(self, apply: Callable[[StateView, int], T]) -> T:
        """Make a write, and return what ``apply`` returned, once it is in the log."""
        if self._session is not None:
            self._session._check_blocked()  # a forked process does not have the worker
        caller = getattr(_working, "log", None)
        try:
            if caller is not None:
                caller._awaited = self
                self._check_not_awaiting(caller)
            result: T = self._write_all([apply], _start_worker)[0]
            return result
        finally:
            if caller is not None:
                caller._awaited = None

    def _check_not_awaiting(self, caller: SharedLog) -> None:
        """Refuse a write that would deadlock: this log is ``caller``, or waits for it.

        A write's function runs on its log's only worker, which waits for each write that it makes.
        """
        log: SharedLog | None = self
        while log is not None:
            if log is caller:
                raise ChangeRejected(
                    "the function of an update writes to a shared state that waits for this "
                    "function; change the dict that it gets, or use a transaction"
                )
            log = log._awaited

    def _contest(self) -> Contest | None:
        return None if (session := self._session) is None else session._contest()

    def _give_up(self, write: _Write, error: HeadwaterError | None) -> Exception | None:
        """The error for a write whose time is up. ``error`` is that of the attempt that has just
        failed; between attempts it is None, and the write keeps waiting.

        Only a write in `_sent` may be in the log. Any other one gets :class:`Unavailable` in place
        of a conflict, or of the doubt about other writes.
        """
        if error is not None and write in self._sent:
            return _in_doubt(error)
        if isinstance(error, Conflict | InDoubt):
            return Unavailable(f"{error}, for {self._timeout_s:g} s now")
        return error

    def _commit(self, batch: Sequence[_Write]) -> None:
        """Make one attempt. Writes that it does not end stay in the queue for the next one.

        If an earlier change is in doubt, the attempt only settles that, so that no write is made
        twice. :class:`WrongClock` is not retried, and ends the whole batch.
        """
        _working.log = self
        try:
            if self._session is not None and self._session._is_in_doubt:
                self._session.flush()  # raises Conflict if the change does not count
                self._acknowledge()
            else:
                self._publish(batch)
        except RetryableError as error:  # also while a restore owns the state
            if isinstance(error, OutcomeUnknown):
                for write in self._sent:
                    write.end(error=_in_doubt(error))
            if self._session is None or not self._session._is_in_doubt:
                self._sent = {}
                if isinstance(error, WrongClock):
                    raise
            raise TryAgain(error) from error

    def _publish(self, batch: Sequence[_Write]) -> None:
        """Make one change of these writes, or of those before the first whose function raises."""
        try:
            self._send(batch)
        except _Refused as refused:
            # The function saw the earlier writes of the batch, which are not in the log yet. So its
            # error counts only if it came first. Otherwise it runs again in the next attempt.
            if refused.index:
                self._publish(batch[: refused.index])
            else:
                batch[0].end(error=refused.error)
        except TerminalError as error:
            # The session could not be opened, or the change may count: the whole batch fails.
            if self._session is None or self._session._is_in_doubt:
                raise
            if len(batch) == 1:
                batch[0].end(error=error)
                return
            for write in batch:  # one may have made the state too large
                self._publish([write])
        else:
            self._acknowledge()

    def _send(self, batch: Sequence[_Write]) -> None:
        """Apply the writes to one draft and commit it. Their results wait in `_sent`."""
        if (session := self._session) is None:
            session = self._session = self._open()
            # Without a session, this attempt could not queue behind the writers of other
            # processes. The error is retried, and the next attempt does.
            if session._contest().rivals.wait_s():
                raise Unavailable("other processes wait to write this shared state; try again")
        # A conflict is only retried, so its error needs no copy of the newer state.
        session._shows_newer, self._sent = False, {}
        session._catch_up()
        with session.change(level=EVENTUAL) as state:
            state.status = SESSION
            state._recorder.watch = None  # one writer's later edit must not fail another's write
            for index, each in enumerate(batch):
                try:
                    self._sent[each] = each.write(state, session.version + 1)
                    state._recorder.write_back()  # the next write must not edit this one's values
                except BaseException as error:  # whatever the caller's function raises
                    raise _Refused(index, error) from error

    def _acknowledge(self) -> None:
        sent, self._sent = self._sent, {}
        for write, result in sent.items():
            write.end(result)


def _start_worker(work: Callable[[], None]) -> None:
    threading.Thread(target=work, name="headwater-shared", daemon=True).start()


def _in_doubt(cause: HeadwaterError) -> InDoubt:
    error = InDoubt(_IN_DOUBT)
    error.__cause__ = cause
    return error
