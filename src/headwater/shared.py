"""Shared states: many processes write them, and none owns them.

A shared state is an ordinary agent without an owner. Each write is a compare-and-set on its log;
if another write comes first, it is made again on the newer state. So the log has only results, as
plain changes, and the functions that resolve conflicts run in writers alone.

Two writes of a field are concurrent if neither writer had read the other's. To find that out, the
state has a version vector for each field, in ``metadata`` under :data:`VERSIONS`: a tuple of its
time, its counters, and by writer the values of concurrent writes but the last.
"""

from __future__ import annotations

import inspect
import secrets
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from typing import Any, Protocol, TypeVar
from weakref import WeakValueDictionary

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.locks import SafeLock
from headwater.concurrency.threads import in_thread
from headwater.config import Config
from headwater.config.convert import as_switch
from headwater.config.levels import EVENTUAL
from headwater.config.settings import MOST_STATE_BYTES
from headwater.errors import (
    AgentNotFound,
    ChangeRejected,
    ConfigError,
    Conflict,
    HeadwaterError,
    InDoubt,
    OutcomeUnknown,
    RetryableError,
    TerminalError,
    TooLarge,
    Unavailable,
    UnsupportedValue,
    WrongClock,
    describe,
)
from headwater.producer.publish.group_commit import Contest, GroupCommit, QueuedWrite, TryAgain
from headwater.producer.sessions.returned_fields import ObservedFields, check_result, is_from_state
from headwater.producer.sessions.unclaimed import UnclaimedSession
from headwater.producer.transactions.transaction import Transaction
from headwater.recovery import Recovered
from headwater.state.drafts.draft import StateView, plain
from headwater.state.drafts.views import MapView
from headwater.state.values.conversion import Types

VERSIONS = "headwater.versions"
"""The key in ``metadata`` that holds the version vectors of a shared state."""

SESSION = "shared"
"""The session id of all writers, so that writes do not change it."""

_RESOLVED = "+"
"""Ends the writer's name for the result of a resolver, which even that writer has not read."""

_RECENT = 16
_IN_DOUBT = (
    "this write may be in the shared state, or not, because the brokers did not answer in time; "
    "read() it again once they do"
)

T = TypeVar("T")


class VersionOrder(Enum):
    """How one version relates to another."""

    BEFORE = "before"
    AFTER = "after"
    EQUAL = "equal"
    CONCURRENT = "concurrent"


@dataclass(frozen=True, slots=True)
class VersionVector:
    """Which writes a version includes: of each writer all up to its counter. ``at`` is when the
    last of them was made, in milliseconds since 1970 by its writer's clock; it decides nothing.
    """

    counters: Mapping[str, int] = field(default_factory=dict)
    at: int = field(default=0, compare=False)


def compare(one: VersionVector, other: VersionVector) -> VersionOrder:
    """Whether ``one`` is BEFORE ``other``, AFTER it, EQUAL, or CONCURRENT."""
    writers = one.counters.keys() | other.counters.keys()
    pairs = [(one.counters.get(w, 0), other.counters.get(w, 0)) for w in writers]
    less, more = any(a < b for a, b in pairs), any(a > b for a, b in pairs)
    if less and more:
        return VersionOrder.CONCURRENT
    return VersionOrder.BEFORE if less else VersionOrder.AFTER if more else VersionOrder.EQUAL


def merge(one: VersionVector, other: VersionVector) -> VersionVector:
    """The least version that includes both."""
    writers = one.counters.keys() | other.counters.keys()
    return VersionVector(
        {w: max(one.counters.get(w, 0), other.counters.get(w, 0)) for w in writers},
        max(one.at, other.at),
    )


def increment(vector: VersionVector, writer: str, at: int, *, least: int = 1) -> VersionVector:
    """The version after another write of ``writer``, whose counter becomes at least ``least``."""
    counter = max(vector.counters.get(writer, 0) + 1, least)
    return VersionVector({**vector.counters, writer: counter}, at)


class Resolution(Enum):
    """How concurrent writes of one field are resolved."""

    LAST_WRITER_WINS = "last-writer-wins"
    """The last one in the log stays, whatever the clocks say."""
    MULTI_VALUE = "multi-value"
    """All stay, until a later write by a process that has read them."""


LAST_WRITER_WINS = Resolution.LAST_WRITER_WINS
MULTI_VALUE = Resolution.MULTI_VALUE

Custom = Callable[[str, Any, Any], Any]
"""A function ``(field, theirs, mine)`` that returns the value of a field after concurrent writes.
It may be called repeatedly, and must have no side effects.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class FieldVersion:
    """What the state knows about the writes of one field. ``others`` are by writer the values of
    concurrent writes, but for the last one, which is the field's value.
    """

    vector: VersionVector = VersionVector()
    others: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def of(cls, entry: Any) -> FieldVersion:
        """From the state's entry, or None if it has none."""
        if entry is None:
            return cls()
        at, counters, others = entry
        return cls(vector=VersionVector(counters, at), others=others)

    def entry(self) -> tuple[Any, ...]:
        """The state's entry."""
        return self.vector.at, dict(self.vector.counters), dict(self.others)

    def values(self, last: Any) -> dict[str, Any]:
        """By writer, all values of the field, whose last one is ``last``."""
        writers = [each for each in self.vector.counters if each not in self.others]
        return {**self.others, **dict.fromkeys(writers[:1], last)}

    def after_last(self, seen: VersionVector | None) -> VersionVector:
        """What a reader has seen once it gets the last value, if it had ``seen`` before."""
        if not self.others:
            return self.vector
        before = {} if seen is None else seen.counters
        counters = {
            each: before.get(each, 0) if each in self.others else counter
            for each, counter in self.vector.counters.items()
        }
        return VersionVector(counters, self.vector.at)

    def unseen(self, values: Mapping[str, Any], seen: VersionVector, writer: str) -> dict[str, Any]:
        """Those of the field's values that ``writer`` has not read."""
        return {
            each: value
            for each, value in values.items()
            if each != writer and self.vector.counters[each] > seen.counters.get(each, 0)
        }


_DELETED = object()


@dataclass(frozen=True, slots=True, kw_only=True)
class FieldWrite:
    """A writer's new value of one field, or its deletion, and what the writer had read of it."""

    name: str
    value: Any
    seen: VersionVector
    writer: str
    resolution: Resolution | Custom | None
    """None: versions are switched off."""

    def apply(self, state: StateView, version: int) -> bool:
        """Write to a draft that makes this version; whether other writes were concurrent."""
        data, name, value, now = state.data, self.name, self.value, wall_ms()
        if self.resolution is None:
            state.metadata.get(VERSIONS, {}).pop(name, None)
            _put(data, name, value)
            return False
        known = FieldVersion.of(_versions(state).get(name))
        mine = increment(self.seen, self.writer, now, least=version)
        concurrent = compare(known.vector, mine) not in (VersionOrder.BEFORE, VersionOrder.EQUAL)
        if not known.vector.counters and value is not _DELETED:
            concurrent = bool(self.seen.counters)  # it was deleted since this writer has read it
        others: dict[str, Any] = {}
        writer = self.writer
        if concurrent and self.resolution is MULTI_VALUE:
            values = known.values(plain(data.get(name)))
            others = known.unseen(values, self.seen, self.writer)
        elif concurrent and callable(self.resolution) and value is not _DELETED and name in data:
            for theirs in self._rivals(known, plain(data[name])):
                value = _called(self.resolution, name, theirs, plain(value))
            writer += _RESOLVED
        _put(data, name, value)
        _record(state, name, known, others, writer, mine.counters[self.writer])
        return concurrent

    def _rivals(self, known: FieldVersion, last: Any) -> list[Any]:
        """The values that a custom function has to resolve, oldest first. There are several where
        other writers use MULTI_VALUE.
        """
        if not known.others:
            return [last]
        return list(map(plain, known.unseen(known.values(last), self.seen, self.writer).values()))


def _called[T](function: Callable[..., T], *args: Any) -> T:
    """The result of an application's function, which must not be an async one."""
    result = function(*args)
    if inspect.iscoroutine(result):
        result.close()
        raise UnsupportedValue(
            "a shared state cannot call an async function, and nothing was written; "
            "await first, then pass a plain function"
        )
    return result


def _record(
    state: StateView,
    name: str,
    known: FieldVersion,
    others: dict[str, Any],
    writer: str,
    counter: int,
) -> None:
    """Store the version of a field that ``writer`` has set or deleted, and the ``others`` of its
    ``known`` values that stay.
    """
    # Of the other writers only those remain whose values do.
    counters = {each: known.vector.counters[each] for each in others}
    if name in state.data:
        counters[writer] = counter
    elif others:  # what the deletion had not seen stays
        state.data[name] = others.pop(max(others, key=counters.__getitem__))
    else:
        _versions(state).pop(name, None)
        return
    made = FieldVersion(vector=VersionVector(counters, wall_ms()), others=others)
    _versions(state)[name] = made.entry()


def _versions(state: StateView) -> MapView:
    versions: MapView = state.metadata.setdefault(VERSIONS, {})
    return versions


def _put(data: MapView, name: str, value: Any) -> None:
    if value is _DELETED:
        data.pop(name, None)
    else:
        data[name] = value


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
        if error is not None and write in self._sent:
            return _in_doubt(error)
        if isinstance(error, Conflict | InDoubt):
            return Unavailable(f"{error}, for {self._timeout_s:g} s now")
        return error

    def _commit(self, batch: Sequence[_Write]) -> None:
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
            if refused.index:  # it saw the writes before it, which may never count like this
                self._publish(batch[: refused.index])
            else:
                batch[0].end(error=refused.error)
        except TerminalError as error:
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
        if (session := self._session) is None:
            session = self._session = self._open()
            if session._contest().rivals.wait_s():
                raise Unavailable("other processes wait to write this shared state; try again")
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


class SharedState:
    """A state that many processes write, made by ``connection.shared(...)``. Safe for threads.

    Writes are concurrent with those that this object has not read: :meth:`read` before you decide
    what to write, or use :meth:`update`.
    """

    def __init__(
        self,
        agent_id: str,
        log: SharedLog,
        recover: Callable[[], Recovered],
        writer: str,
        resolution: Resolution | Custom | str,
        versions: bool,
        max_bytes: int = MOST_STATE_BYTES,
    ) -> None:
        if isinstance(resolution, str):
            name = resolution.strip().upper().replace("-", "_")
            resolution = Resolution.__members__.get(name, resolution)
        versions = as_switch(versions, "versions")
        if not versions and resolution is not LAST_WRITER_WINS:
            raise ConfigError("versions=False requires LAST_WRITER_WINS: nothing detects conflicts")
        if not (callable(resolution) or isinstance(resolution, Resolution)):
            raise ConfigError(
                f"conflicts=LAST_WRITER_WINS, MULTI_VALUE or a function, not {describe(resolution)}"
            )
        self._agent_id = agent_id
        self._log = log
        self._recover = recover
        self._writer = writer
        self._max_bytes = max_bytes
        self._resolution = resolution if versions else None
        self._lock = SafeLock()
        self._seen: dict[str, VersionVector] = {}

    def read(self) -> dict[str, Any]:
        """The fields, as of the end of the log; a plain copy. Empty if nothing was written yet.

        Notes:
        - Of a field with several values, it returns the last. Only that one counts as read.
        """
        return {name: values[-1] for name, values in self._read(shows_all=False).items()}

    def read_all(self) -> dict[str, list[Any]]:
        """Return each field's concurrently written values, oldest first. A field has several values
        only with MULTI_VALUE.
        """
        return self._read(shows_all=True)

    def _read(self, *, shows_all: bool) -> dict[str, list[Any]]:
        try:
            state = self._recover().state
        except AgentNotFound:
            self._seen = {}
            return {}
        entries = state.metadata.get(VERSIONS, {})
        known = {name: FieldVersion.of(entries.get(name)) for name in state.data}
        with self._lock:
            self._seen = {
                name: version.vector if shows_all else version.after_last(self._seen.get(name))
                for name, version in known.items()
            }
        return {name: [*known[name].others.values(), value] for name, value in state.data.items()}

    def write(self, fields: Mapping[str, Any] = {}, /, **more: Any) -> tuple[str, ...]:
        """Set fields, all or none. Returns the names of those with concurrent writes, which were
        resolved.
        """
        return self._write({**fields, **more})

    def delete(self, *names: str) -> tuple[str, ...]:
        """Delete fields, as :meth:`write` sets them."""
        return self._write(dict.fromkeys(names, _DELETED))

    def _write(self, fields: Mapping[str, Any]) -> tuple[str, ...]:
        given = fields.get("transaction")
        if isinstance(getattr(given, "transaction", given), Transaction):
            raise UnsupportedValue(
                "write() takes no transaction; use update(function, transaction=tx)"
            )
        with self._lock:
            seen = {name: self._seen.get(name, VersionVector()) for name in fields}
        writes = [
            FieldWrite(
                name=name,
                value=value if value is _DELETED else self._copy(name, value),
                seen=seen[name],
                writer=self._writer,
                resolution=self._resolution,
            )
            for name, value in fields.items()
        ]

        def apply(state: StateView, version: int) -> tuple[int, tuple[str, ...]]:
            return version, tuple([each.name for each in writes if each.apply(state, version)])

        version, concurrent = self._log.write(apply)
        self._take({name: value is not _DELETED for name, value in fields.items()}, version)
        return concurrent

    def _copy(self, name: str, value: Any) -> Any:
        """Raises :class:`TooLarge` before it copies anything large."""
        Types.any().limited(self._max_bytes).store(value, ("data", str(name)))
        return plain(value)

    def update(
        self, function: Callable[[MapView], T], *, transaction: Transaction | None = None
    ) -> T:
        """Change the newest fields: ``function(data)`` changes the dict that it gets.

        It is called again if another write comes first, and must have no side effects. Returns what
        it returned. With a ``transaction``, it is called once, and the fields change when that one
        commits, which raises :class:`Conflict` if another write comes first.

        Notes:
        - The function cannot be async. If it returns a dict or object with new values for the
          fields, such as ``{**data, "count": 2}``, the call raises ``ChangeRejected`` and writes
          nothing. To return a result that could be mistaken for the fields, put it inside a tuple.
        - Of a field with several values, the function gets the last. The values that this object
          has not read stay.
        - What it returns or raises is based on the newest state, even if it changes nothing.
        """
        # No copy: a later read replaces the dict, and own writes add nothing about other writers.
        seen = self._seen

        def apply(state: StateView, version: int) -> tuple[int, dict[str, bool], T]:
            recorder = state._recorder
            if recorder.is_lent(recorder.document["data"]):  # a transaction's own dict
                recorder.write_back()
            before, given = len(recorder.ops), ObservedFields(state.data)
            result = _called(function, given)
            is_new = not is_from_state(result, state.data)
            if transaction is None:  # otherwise, later edits of the same block count too
                recorder.write_back()
            changed = {name: name in state.data for name in _changed_fields(state, before)}
            if is_new:
                check_result(self._agent_id, result, given, state.data, changed)
            if self._resolution is not None:
                for name in changed:
                    known = FieldVersion.of(_versions(state).get(name))
                    read = seen.get(name, VersionVector())  # the function got the last value only
                    others = known.unseen(known.others, read, self._writer)
                    _record(state, name, known, others, self._writer, version)
            return version, changed, _detached(result)

        if transaction is not None:
            state = transaction.change(self._agent_id, session=SESSION)
            state.status = SESSION
            return apply(state, transaction.version_of(self._agent_id))[2]
        version, changed, result = self._log.write(apply)
        self._take(changed, version)
        return result

    def _take(self, written: Mapping[str, bool], version: int) -> None:
        """This object has seen its own writes: fields, and whether they were set or deleted."""
        own = VersionVector({self._writer: version})
        with self._lock:
            for name, is_set in written.items():
                if is_set:
                    self._seen[name] = merge(self._seen.get(name, VersionVector()), own)
                else:
                    self._seen.pop(name, None)


def _changed_fields(state: StateView, before: int) -> list[str]:
    """The fields that the operations of a draft have changed since there were ``before``."""
    recorder = state._recorder
    paths: list[Any] = [
        *(op[1] for op in filter(None, recorder.ops[before:])),
        *recorder.edited_places(),
    ]
    paths = [path for path in paths if path[0] == "data"]
    names = dict.fromkeys(recorder.types.load_key(path[1]) for path in paths if len(path) > 1)
    if any(len(path) == 1 for path in paths):  # the dict as a whole was cleared
        names |= dict.fromkeys(_versions(state))
    return list(names)


def _detached[T](result: T) -> T:
    """A function's result without views of the draft, which are of no use after it."""
    try:
        copied: T = plain(result)
    except UnsupportedValue, TooLarge:  # an object of the caller's own
        return result
    return copied


class _Connection(Protocol):
    """What shared states need of a client."""

    config: Config

    @property
    def node_id(self) -> str: ...

    def open(self, agent_id: str, *, session: str, claim: None) -> object: ...


class _WrapsTransaction(Protocol):
    """A transaction for asyncio."""

    transaction: Transaction


class SharedStates:
    """The shared states of a connection: all objects for one write through the same log."""

    def __init__(self, client: _Connection, read: Callable[[str], Recovered]) -> None:
        self._client = client
        self._read = read
        self._logs: WeakValueDictionary[str, SharedLog] = WeakValueDictionary()
        self._recent: deque[SharedLog] = deque(maxlen=_RECENT)
        """Keeps the sessions of programs that call ``shared()`` for each write."""
        self._lock = SafeLock()

    def open(
        self, agent_id: str, conflicts: Resolution | Custom | str, versions: bool
    ) -> SharedState:
        """See ``Client.shared``."""
        client = self._client
        with self._lock:
            log = self._logs.get(agent_id)
            if log is None:
                timeout_s = client.config.send_timeout.total_seconds()
                log = SharedLog(partial(self._session, agent_id), timeout_s)
                self._logs[agent_id] = log
                self._recent.append(log)
        writer = f"{client.node_id}/{secrets.token_hex(4)}"
        recover = partial(self._read, agent_id)
        limit = client.config.max_state_bytes
        return SharedState(agent_id, log, recover, writer, conflicts, versions, limit)

    def _session(self, agent_id: str) -> UnclaimedSession:
        session = self._client.open(agent_id, session=SESSION, claim=None)
        assert isinstance(session, UnclaimedSession)
        return session


class AsyncSharedState:
    """:class:`SharedState` for asyncio."""

    def __init__(self, state: SharedState) -> None:
        self._state = state

    async def read(self) -> dict[str, Any]:
        """The fields; see :meth:`SharedState.read`."""
        return await in_thread(self._state.read)

    async def read_all(self) -> dict[str, list[Any]]:
        """All values of each field; see :meth:`SharedState.read_all`."""
        return await in_thread(self._state.read_all)

    async def write(self, fields: Mapping[str, Any] = {}, /, **more: Any) -> tuple[str, ...]:
        """Set fields; see :meth:`SharedState.write`."""
        return await in_thread(self._state.write, {**fields, **more})

    async def delete(self, *names: str) -> tuple[str, ...]:
        """Delete fields; see :meth:`SharedState.delete`."""
        return await in_thread(self._state.delete, *names)

    async def update(
        self, function: Callable[[MapView], T], *, transaction: _WrapsTransaction | None = None
    ) -> T:
        """Change the newest fields, on a thread; see :meth:`SharedState.update`."""
        beneath = None if transaction is None else transaction.transaction
        return await in_thread(self._state.update, function, transaction=beneath)
