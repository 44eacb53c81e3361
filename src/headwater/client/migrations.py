"""Versions of an application's states, and the functions that lead from each to the next."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable, Mapping
from copy import deepcopy
from typing import Any, TypeVar

from headwater.config.levels import EVENTUAL
from headwater.errors import (
    ConfigError,
    Conflict,
    HeadwaterError,
    StateTooNew,
    UpgradeFailed,
)
from headwater.lifecycle.arguments import optional_kind
from headwater.producer.sessions.session import Session
from headwater.producer.sessions.unclaimed import UnclaimedSession
from headwater.recovery.recover import Failed, Recovered
from headwater.state.drafts.draft import StateView, plain
from headwater.state.migration_version import STATE_VERSION, version_of
from headwater.state.model import FIELDS, AgentState, Document, document_of
from headwater.state.patch import keys_in_place
from headwater.state.runtime.entries import NEXT, runtime_of
from headwater.state.runtime.journal import (
    BEFORE_UPGRADE,
    DATA_BEFORE,
    JOURNAL,
    LATER,
    NOTES,
    RECORDS,
    REPORTS,
    SHOWN,
    data_at_start,
    published_as,
    published_keys,
)
from headwater.state.runtime.lifecycle import FRESH, KindLike, start_of
from headwater.state.values.conversion import Types

log = logging.getLogger("headwater.migrations")

Upgrade = Callable[[AgentState], AgentState | None]
"""Changes a state of one version into one of the next, in place or by returning another one."""

_U = TypeVar("_U", bound=Upgrade)
_TRIES = 5


class Migrations:
    """The upgrade functions of an application, each from one version to the next.

    ::

        migrations = Migrations()


        @migrations.upgrade(from_version=1)
        def name_the_plan(state):
            state.data["plan"] = state.data.pop("todo", [])


        with headwater.connect(migrations=migrations) as hw:
            ...

    Without upgrade functions, the code's version is 1. Each function gets its own copy of the
    state. It must depend on nothing else, because it may run repeatedly, even for a read.

    Notes:
    - A state's version is ``state.metadata["headwater.state_version"]``, or 1 if that is missing. A
      new agent gets the code's version with its first change.
    - ``hw.agent`` publishes all upgrades as one change before its block starts. Without a claim, it
      then raises ``AgentOwned`` if the agent has an owner. ``get``, ``recover``, ``recover_many``
      and ``watch`` upgrade only in memory, and ``delete`` needs no upgrade.
    - If an upgrade raises, you get ``UpgradeFailed``, nothing is published, and the agent is
      released. A version with no upgrade function, or with two, is a ``ConfigError``.
    - A connection without ``migrations`` ignores versions, as does a node's ``ctx.hw`` or
      ``self.hw``. Pass an empty ``Migrations()`` to refuse states above version 1.
    - A kind without ``migrations`` has version 1. It ignores a version that no node has set.
    - A started agent gets its version from the kind's migrations, or else from the connection's. If
      you pass only the kind's name, and neither is known to the process, the node of the first step
      assumes that the task has its own version.
    - Within a function's turn, an upgrade also runs on the data with which the turn began. If the
      turn then diverges, the upgrade is reverted. That requires the version before it to be
      retained, and the upgraded values to be unchanged.
    """

    def __init__(self) -> None:
        self._steps: dict[int, Upgrade] = {}

    def upgrade(self, *, from_version: int) -> Callable[[_U], _U]:
        """Register a function that leads from ``from_version`` to the version after it."""
        if from_version < 1:
            raise ConfigError(f"versions of states begin at 1, not {from_version}")
        if from_version in self._steps:
            raise ConfigError(f"there are two upgrades from version {from_version} of states")

        def register(function: _U) -> _U:
            self._steps[from_version] = function
            return function

        return register

    @property
    def current(self) -> int:
        """The version of the code's own states: that after the last upgrade."""
        return max(self._steps, default=0) + 1

    def check(self) -> None:
        """:class:`ConfigError` where versions are missing between the first and the last."""
        missing = [version for version in range(1, self.current) if version not in self._steps]
        if missing:
            raise ConfigError(
                f"no upgrade of states from version {', '.join(map(str, missing))}, and the "
                f"newest version is {self.current}"
            )

    def needed(self, agent_id: str, session_id: str, metadata: Document) -> int | None:
        """The version from which a state has to be upgraded; None where it is at the code's, or
        did not change yet. Raises :class:`StateTooNew`.
        """
        version = version_of(agent_id, session_id, metadata)
        if version is None or version == self.current:
            return None
        if version > self.current:
            raise StateTooNew(
                f"agent {agent_id!r}: its state has version {version}, and this code knows "
                f"versions up to {self.current}; nothing was changed. Run the code that wrote it, "
                "or newer"
            )
        return version

    def apply(self, state: AgentState, version: int) -> AgentState:
        """``state``, the caller's own copy at ``version``, brought to the code's version.

        Raises :class:`UpgradeFailed` for what a function raises, or makes that is no state.
        """
        if not published_keys(_notes_of(state)):
            return self._apply_steps(state, version)
        upgraded = self._apply_steps(deepcopy(state), version)
        _note_data_at_start(upgraded, self._data_at_start(state, version))
        _forget_converted(upgraded, state)
        return upgraded

    def _data_at_start(self, state: AgentState, version: int) -> dict[Any, Any]:
        """A function replays its turn from the data before ``ctx.publish``, so that is upgraded
        too. If an upgrade requires a key that the turn has added, that is removed afterwards.
        """

        def upgrade(data: dict[Any, Any]) -> dict[Any, Any]:
            start = deepcopy(state)
            start.data = deepcopy(data)
            return self._apply_steps(start, version).data

        try:
            return upgrade(before := data_at_start(state.data, _notes_of(state)))
        except UpgradeFailed as error:
            data = upgrade(given := state.data | before)
            new = {key: value for key, value in data.items() if key not in given}
            for key in (each for each in given if each not in before):
                names = [key] if key in data else [n for n in new if _same(new[n], given[key])]
                if new and not names:  # it was converted, and a replay would add to it again
                    advice = f"it must also work without {key!r}, which the turn has published"
                    step, problem = error.from_version, ValueError(advice)
                    function = _name(self._steps[step])
                    raise UpgradeFailed(state.agent_id, step, function, problem) from error
                data = {name: value for name, value in data.items() if name not in names}
            return data

    def _apply_steps(self, state: AgentState, version: int) -> AgentState:
        agent_id = state.agent_id
        for step in range(version, self.current):
            function = self._steps[step]
            try:
                result = function(state)
                if result is not None:
                    state = _state(result)
                state.metadata[STATE_VERSION] = step + 1
                if state.agent_id != agent_id:
                    raise ValueError(
                        f"its result has the agent_id {state.agent_id!r}, not {agent_id!r}; change "
                        "the state that it is given, or pass that agent_id to the new one"
                    )
                state.to_document()
            except Exception as error:
                raise UpgradeFailed(agent_id, step, _name(function), error) from error
        return state

    def upgraded(self, recovered: Recovered) -> Recovered:
        """``recovered`` with its state at the code's version, in memory only."""
        agent, agent_id = recovered.agent, recovered.agent_id
        document = agent.document
        version = self.needed(agent_id, document["session_id"], document["metadata"])
        if version is None or is_fresh(document, recovered.version):
            return recovered
        state = self.apply(AgentState.from_document(agent_id, document, recovered.types), version)
        return dataclasses.replace(
            recovered,
            agent=dataclasses.replace(agent, document=document_of(state, recovered.types)),
            upgraded_from=version,
        )

    def upgraded_or_failed(self, found: Recovered | Failed) -> Recovered | Failed:
        """The same for one of many."""
        return _or_failed(self.upgraded, found)


class StateUpgrades:
    """Chooses the migrations for each state that a connection loads: those of its kind, if the
    process hosts that, or else the connection's ``own``. ``routed_kind`` looks a kind up by an id.
    """

    def __init__(self, own: Migrations | None, routed_kind: Callable[[str], str]) -> None:
        self._own, self._routed_kind = own, routed_kind
        self.by_kind: Mapping[str, Migrations] = {}

    @property
    def exist(self) -> bool:
        """Whether any state may need an upgrade."""
        return self._own is not None or bool(self.by_kind)

    def _of(self, agent_id: str, document: Document, kind: str = "") -> Migrations | None:
        if not self.by_kind:
            return self._own
        if (start := start_of(document)) is not None:
            kind = start.kind
        elif not kind and NEXT in runtime_of(document):  # a node has taken it over from a program
            kind = self._routed_kind(agent_id)
        return self.by_kind.get(kind, self._own)

    def upgraded(self, recovered: Recovered) -> Recovered:
        """See :meth:`Migrations.upgraded`."""
        migrations = self._of(recovered.agent_id, recovered.agent.document)
        return recovered if migrations is None else migrations.upgraded(recovered)

    def upgraded_or_failed(self, found: Recovered | Failed) -> Recovered | Failed:
        """The same for one of many."""
        return _or_failed(self.upgraded, found)

    def publish(self, session: Session | UnclaimedSession, kind: KindLike = "") -> None:
        """See :func:`upgrade_session`. A class has its own migrations, as on the node that may
        continue the agent. A name applies only to an agent that was never started.
        """
        migrations = getattr(kind, "migrations", None)
        migrations = migrations or self._of(
            session.agent_id, session._document, optional_kind(kind)
        )
        if migrations is not None:
            session._use_code_version(migrations.current)
            upgrade_session(session, migrations)


def _or_failed(
    upgraded: Callable[[Recovered], Recovered], found: Recovered | Failed
) -> Recovered | Failed:
    try:
        return found if isinstance(found, Failed) else upgraded(found)
    except HeadwaterError as error:
        return Failed(agent_id=found.agent_id, error=error)


def is_fresh(document: Document, version: int) -> bool:
    """Whether a state is as a start left it that knew no state version. It needs no upgrade."""
    return runtime_of(document).get(FRESH) == version


def _notes_of(state: AgentState) -> Any:
    return state.tool_contexts.get(JOURNAL, {}).get(NOTES, {})


def _note_data_at_start(state: AgentState, data: dict[Any, Any]) -> None:
    notes = _notes_of(state)
    for key in published_keys(notes):
        del notes[DATA_BEFORE + key]
    for key in {**state.data, **data}:
        before, now = ([each[key]] if key in each else [] for each in (data, state.data))
        if isinstance(key, str) and not _same(before, now):
            notes[DATA_BEFORE + key] = before


def _forget_converted(state: AgentState, old: AgentState) -> None:
    """A rerun may publish other values for the keys that the upgrade has converted."""
    notes = _notes_of(state)
    for key, before in published_keys(_notes_of(old)).items():
        now = [notes.get(DATA_BEFORE + key), state.data.get(key)]
        if not _same(now, [before, old.data.get(key)]):
            for name in [each for each in notes if each.startswith(SHOWN + published_as(key))]:
                del notes[name]


def _state(result: object) -> AgentState:
    if not isinstance(result, AgentState):
        raise TypeError(f"it returned {type(result).__name__}, not AgentState or None")
    return result


def _name(function: Upgrade) -> str:
    return getattr(function, "__qualname__", repr(function))


def upgrade_session(session: Session | UnclaimedSession, migrations: Migrations) -> None:
    """Publish the upgraded state as one change, if it is needed: all steps or none.

    Raises :class:`StateTooNew`, :class:`UpgradeFailed` and what a change raises; the session is
    then the caller's to end. Without a claim, :class:`Conflict` only after several tries.
    """
    for attempt in range(1, _TRIES + 1):
        known, view = session.version, session.state
        version = migrations.needed(session.agent_id, view.session_id, plain(view.metadata))
        if version is None:
            return
        before, after = session.copy(), session.copy()
        if is_fresh(session._document, known):
            after.metadata[STATE_VERSION] = migrations.current
        else:
            after = migrations.apply(after, version)
            journal = after.tool_contexts.get(JOURNAL, {})
            if RECORDS in journal or LATER in journal:
                journal.setdefault(NOTES, {})[BEFORE_UPGRADE] = known
                journal.pop(REPORTS, None)  # so the next step reruns the turn
        session._expect_version(migrations.current)
        try:
            if isinstance(session, Session):
                session.replace(after)
            else:
                with session._internal_change(level=EVENTUAL, expected_version=known) as draft:
                    _assign(draft, before, after)
        except Conflict:
            if attempt == _TRIES:
                raise
            continue
        session.recovered = dataclasses.replace(session.recovered, upgraded_from=version)
        log.info(
            "agent %s: state upgraded from version %d to %d",
            session.agent_id, version, migrations.current,
        )  # fmt: skip
        return


def _assign(draft: StateView, before: AgentState, after: AgentState) -> None:
    """Make the draft, which is ``before``, equal to ``after``: maps key by key, others whole."""
    for name in FIELDS:
        old, new = getattr(before, name), getattr(after, name)
        if name in ("session_id", "request_id"):
            continue  # the session's own
        if isinstance(old, dict) and isinstance(new, dict):
            _assign_map(getattr(draft, name), old, new)
        elif not _same(old, new):
            setattr(draft, name, new)


def _same(old: Any, new: Any) -> bool:
    store = Types.any().store
    return store(old)[1] == store(new)[1]


def _assign_map(draft: Any, old: dict[str, Any], new: dict[str, Any]) -> None:
    kept = keys_in_place(old, new)
    for key in old.keys() - kept:
        del draft[key]
    for key, value in new.items():
        if key not in kept or not _same(old[key], value):
            draft[key] = value
