"""`SharedState`, which reads and writes fields, and its twin for asyncio."""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Protocol, TypeVar
from weakref import WeakValueDictionary

from headwater.concurrency.locks import SafeLock
from headwater.concurrency.threads import in_thread
from headwater.config import Config
from headwater.config.convert import as_switch
from headwater.config.settings import MOST_STATE_BYTES
from headwater.errors import (
    AgentNotFound,
    ConfigError,
    TooLarge,
    UnsupportedValue,
    describe,
)
from headwater.producer.sessions.returned_fields import ObservedFields, check_result, is_from_state
from headwater.producer.sessions.unclaimed import UnclaimedSession
from headwater.producer.transactions.transaction import Transaction
from headwater.recovery import Recovered
from headwater.shared.conflicts import (
    DELETED,
    LAST_WRITER_WINS,
    VERSIONS,
    Custom,
    FieldVersion,
    FieldWrite,
    Resolution,
    call_plain,
    forget_version,
    record_version,
    versions_of,
)
from headwater.shared.shared_log import SESSION, SharedLog
from headwater.shared.version_vectors import VersionVector, merge
from headwater.state.drafts.draft import StateView, plain
from headwater.state.drafts.views import MapView
from headwater.state.input_limits import check_length
from headwater.state.values.conversion import Types

_RECENT = 16
"""A connection keeps this many of its newest logs open, even if no `SharedState` uses them."""

T = TypeVar("T")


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
        """By field, the writes that this object has read or made. Its next write of that field is
        concurrent with all others."""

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
        """All values of each field, oldest first. ``shows_all`` says whether the program gets them
        all, or only the last; only what it gets counts as seen.
        """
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
        return self._write(dict.fromkeys(names, DELETED))

    def _write(self, fields: Mapping[str, Any]) -> tuple[str, ...]:
        # `write(..., transaction=tx)` arrives as a field. An async transaction wraps a plain one.
        given = fields.get("transaction")
        if isinstance(getattr(given, "transaction", given), Transaction):
            raise UnsupportedValue(
                "write() takes no transaction; use update(function, transaction=tx)"
            )
        for name in fields:
            check_length(str(name), "the name of a field")
        with self._lock:
            seen = {name: self._seen.get(name, VersionVector()) for name in fields}
        writes = [
            FieldWrite(
                name=name,
                value=value if value is DELETED else self._copy(name, value),
                seen=seen[name],
                writer=self._writer,
                resolution=self._resolution,
            )
            for name, value in fields.items()
        ]

        def apply(state: StateView, version: int) -> tuple[int, tuple[str, ...]]:
            return version, tuple([each.name for each in writes if each.apply(state, version)])

        version, concurrent = self._log.write(apply)
        self._take({name: value is not DELETED for name, value in fields.items()}, version)
        return concurrent

    def _copy(self, name: str, value: Any) -> Any:
        """A plain copy of a field's value. `store` is called only for its errors, which name the
        field. It raises :class:`TooLarge` before it copies anything large.
        """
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
            """Returns the version and the changed fields, for `_take`, and the result."""
            recorder = state._recorder
            # Earlier in a transaction, the program may have assigned its own dict. Writing that
            # back makes `state.data` a view again, which `ObservedFields` needs.
            if recorder.is_lent(recorder.document["data"]):
                recorder.write_back()
            before, given = len(recorder.ops), ObservedFields(state.data)
            result = call_plain(function, given)
            # A value that the function has built may be meant as the new fields, which would be
            # lost. `check_result` refuses that.
            is_new = not is_from_state(result, state.data)
            if transaction is None:  # otherwise, later edits of the same block count too
                recorder.write_back()
            changed = {name: name in state.data for name in _changed_fields(state, before)}
            if is_new:
                check_result(self._agent_id, result, given, state.data, changed)
            for name in changed:
                if self._resolution is None:
                    forget_version(state, name)
                else:
                    known = FieldVersion.of(versions_of(state).get(name))
                    read = seen.get(name, VersionVector())  # the function got the last value only
                    others = known.unseen(known.others, read, self._writer)
                    record_version(state, name, known, others, self._writer, version)
            return version, changed, _detached(result)

        if transaction is not None:
            state = transaction.change(self._agent_id, session=SESSION)
            state.status = SESSION
            return apply(state, transaction.version_of(self._agent_id))[2]
        version, changed, result = self._log.write(apply)
        self._take(changed, version)
        return result

    def _take(self, written: Mapping[str, bool], version: int) -> None:
        """Count this object's own write as seen, so that its next one is not concurrent with it.

        ``written`` is True for each field that was set, and False for each that was deleted.
        """
        own = VersionVector({self._writer: version})
        with self._lock:
            for name, is_set in written.items():
                if is_set:
                    self._seen[name] = merge(self._seen.get(name, VersionVector()), own)
                else:
                    self._seen.pop(name, None)


def _changed_fields(state: StateView, before: int) -> list[str]:
    """The fields that a draft has changed after its first ``before`` operations, and those with
    edits in place that it has not recorded yet.
    """
    recorder = state._recorder
    paths: list[Any] = [
        # The second part of an operation is its path. None is a step that is not in the patch.
        *(op[1] for op in filter(None, recorder.ops[before:])),
        *recorder.edited_places(),
    ]
    paths = [path for path in paths if path[0] == "data"]
    names = dict.fromkeys(recorder.types.load_key(path[1]) for path in paths if len(path) > 1)
    if any(len(path) == 1 for path in paths):  # the dict as a whole was cleared
        names |= dict.fromkeys(versions_of(state))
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
