"""Hosted agents: the class that users write, and what a node needs to know of it."""

from __future__ import annotations

import inspect
import logging
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Final
from weakref import ref

from headwater.client import Client
from headwater.client.migrations import Migrations, is_fresh, upgrade_session
from headwater.concurrency.locks import SafeLock
from headwater.config.convert import DurationLike, as_count, as_duration, as_switch
from headwater.diagnostics.text import clean_text
from headwater.errors import ConfigError, describe
from headwater.fleet.latency import bucket_of
from headwater.loader import add_project_folder, load_module
from headwater.node.sources.source import Source, sources_of
from headwater.producer.limits.limit import as_most
from headwater.producer.sessions.session import Session
from headwater.producer.steps.cycle import DONE as DONE
from headwater.producer.steps.cycle import DoneType as DoneType
from headwater.producer.steps.cycle import StepCycle
from headwater.producer.steps.session_control import SessionControl
from headwater.state.model import Document
from headwater.state.runtime.entries import UNDOES, runtime_of
from headwater.state.runtime.ledger import RecordedEffect
from headwater.state.runtime.lifecycle import (
    CLEANS,
    STRICT,
    as_selector,
    cancel_reason,
    former_names,
    kind_name,
    outcome_of,
)

log = logging.getLogger("headwater.node")

LONGEST_PAUSE_S: Final = 365_000 * 86_400.0
"""A longer ``pause`` is shortened to this."""


class HostedAgent:
    """An agent whose steps a node calls.

    A step changes the agent's state with ``agent.change()``, any number of times. It returns None
    (the next step follows after ``pause``), a :class:`~datetime.timedelta` (it follows after that
    time), :class:`~headwater.Wait`, :class:`~headwater.Done` or :class:`~headwater.Failed`. An
    ``async def step`` gets an :class:`~headwater.AsyncSession`; a plain one gets a
    :class:`~headwater.Session` and runs on a thread.

    If a step raises or exceeds ``deadline``, its unacknowledged changes are discarded. The agent
    resumes from its last acknowledged change, with a new object of its class, after a back-off. The
    constructor gets no arguments and counts as part of the first step. The agent is paused after
    three steps in a row that raise a :class:`~headwater.TerminalError`, and after ``max_attempts``
    that fail in any way; by default there is no such limit. A :class:`~headwater.RetryAfter` is no
    failure. At most ``max_running`` agents of the kind run at once in the fleet; waiting ones do
    not count. ``max_running_per_label = {"customer": 5}`` sets a limit for each value of a label.

    An agent with effects whose outcome is unknown gets them by :meth:`decide_effects` before its
    first step. If some stay undecided, the node stops the agent, and reports that to a person. An
    effect with a key that is not idempotent is kept until ``state.step`` changes, and at least for
    ``effects_keep``. With ``keeps_effects = False``, that time alone counts.

    ``kind`` is the name under which nodes know the class; by default, the class's own name.
    ``transitions`` lists, for each status of the state, the statuses that may follow it; empty
    allows any. ``types`` are the classes in its state, and ``migrations`` upgrade it, as for
    ``connect``. ``former_kinds`` are the names under which agents of a renamed class were started.
    The records of its ``sources`` become messages to agents of this kind.

    Notes:
    - The back-off begins at 0.5 s and doubles up to 60 s. A completed step resets it. Where an
      agent would be paused for its failures, a child fails instead.
    - ``headwater nodes --agents`` counts the failures in a row, and ``headwater audit`` lists each
      one.
    - The node cancels an async step that times out, but it can only abandon a thread. That thread
      can still make external calls. Its changes, effects and writes through ``self.hw`` raise,
      except within an effect that has begun.
    - If five steps in a row return None and record nothing, and the class has no ``pause``, the
      node logs a warning and delays the next step. The delay doubles from 0.1 s up to 30 s. A
      change or another return value resets it. If the step reads its inbox, a new message ends the
      delay.
    - Each async agent gets up to 32 threads for ``asyncio.to_thread``,
      ``run_in_executor(None, ...)`` and the synchronous nodes of a graph, so its hung threads delay
      no other agent. Headwater's own asynchronous calls do no blocking I/O on the loop.
    - ``transitions`` are audited, but not enforced. A forbidden change of ``state.status`` is
      accepted, and a detector reports it. The report stays in ``headwater failures`` until you run
      ``headwater acknowledge``.
    - For more, pass one of these names to ``help()``: "headwater.lifecycle.family.children",
      "headwater.producer.steps.waits" (waiting within a step), or
      "headwater.node.limits.kind_queue" (``max_running``).
    """

    kind: ClassVar[str] = ""
    deadline: ClassVar[DurationLike] = timedelta(seconds=60)
    pause: ClassVar[DurationLike] = timedelta(0)
    transitions: ClassVar[Mapping[str, Sequence[str]]] = {}
    max_attempts: ClassVar[int | None] = None
    max_running: ClassVar[int | None] = None
    max_running_per_label: ClassVar[Mapping[str, int] | None] = None
    types: ClassVar[Sequence[Any]] = ()
    migrations: ClassVar[Migrations | None] = None
    former_kinds: ClassVar[Sequence[str]] = ()
    sources: ClassVar[Sequence[Source]] = ()
    keeps_effects: ClassVar[bool] = True
    continues_after_clean_up: ClassVar[bool] = False
    hw: Client
    """The node's connection, set after the constructor. For tasks: ``AsyncClient(self.hw)``."""

    def step(self, agent: Any) -> Any:
        """Do one step of the agent's work."""
        raise NotImplementedError(f"{type(self).__name__} has no step")

    def on_cancel(self, agent: Any) -> Any:
        """Clean up after a cancellation. The node calls this instead of :meth:`step`, and calls it
        again after an error, a crash or a returned :class:`~headwater.Wait`. Asynchronous agents
        may make this an ``async def``.

        Notes:
        - The agent's outcome is the cancellation, whatever this method returns.
        - Parents and children clean up in any order. A parent can wait for its children's reports.
        - A clean-up cannot spawn children. Use ``self.hw.start`` instead.
        - When a clean-up runs out of attempts, a child ends and reports the error. An agent without
          a parent is paused, and ``result`` raises ``AgentCancelled``.
        - It runs only if the agent was claimed by a node whose code has ``on_cancel``. So an agent
          that never ran ends at once. After you deploy a class that adds the method, call
          ``hw.wake(kind=)`` so that nodes claim the sleeping agents.
        - Unknown effects are decided before it runs, and again before the agent ends.
        """

    def on_failure(self, agent: Any) -> Any:
        """Clean up before the agent ends as failed: after :class:`~headwater.Failed`, or as a child
        without attempts left, but not for a pause. It is called as :meth:`on_cancel` is.

        If it makes effects and the agent runs again, the node stops the agent for a decision. Set
        ``continues_after_clean_up = True`` if this method resets the state, and the next run books
        under new keys. A restore to a version before the clean-up stops the agent even then.

        Notes:
        - The clean-up ends when this method returns None, ``Done`` or ``Failed``. Until then, the
          agent is running or waiting, and its parent and ``result`` do not get the failure.
        - If it returns ``Failed``, or a child's clean-up runs out of attempts, the error ends with
          "its clean-up failed: REASON".
        - It gets attempts of its own, and cancels no children. It does not run for a child that is
          quarantined or deleted. A restore to a version before the failure ends it.
        - A cancellation lets it finish, unless you pass ``clean_up=False``. If it has made effects
          and the agent is cancelled before another step, ``on_cancel`` does not run.
        - An agent with this method keeps its effects that have a key and are not idempotent,
          however old, so ``agent.effect.find`` sees them. Store any other work that you must undo
          in the state, including the work of children.
        - The stop after a retry, reopening, restore or fork is the unknown effect
          ``headwater.clean-up``, which ``decide_effects`` never gets. A parent keeps waiting
          meanwhile. Correct the state, bearing in mind that finished children do not run again.
          Then ``withdraw`` that effect to make every recorded effect again, or ``confirm`` it to
          keep them all, and start the agent.
        - An agent whose clean-up did not finish stops despite ``continues_after_clean_up``.
        """

    def decide_effects(self, agent: Any, effects: Sequence[RecordedEffect]) -> Any:
        """Settle ``effects`` whose outcome is unknown, by calling ``agent.effect.confirm()`` or
        ``withdraw()``. Asynchronous agents may make this an ``async def``.

        The node calls this after it claims the agent, after a failed step, and before a clean-up.
        """


class TakesStops:
    """Marks a kind whose steps take the requests of ``stop_turn``, which therefore end a wait."""


class ReplayedAgent(HostedAgent, TakesStops):
    """The base of functions. Their steps decide unknown effects, store the marks of their
    clean-ups, and report each recorded call to their ``slot``.
    """

    slot: ref[Any] | None = None
    is_dry_run = False
    """Whether its step raises `DryRunEnded` at the first operation without a record."""
    refuses_clock = False
    """Whether the clock and chance pause it. To see them, its steps run under a profiler."""


class LoopAgent(HostedAgent):
    """The base of loops. Their steps call the body within a `LoopCall`."""

    new_call: Callable[[Session], Any]
    """Set by the node. It returns the `LoopCall` for the step in progress."""


class DryRunEnded(Exception):
    """A dry run has come to its first operation without a record, and has not diverged."""


class StepStatistics:
    """Counts steps, errors and timeouts of a kind, with a histogram of durations. Thread-safe."""

    def __init__(self) -> None:
        self._lock = SafeLock()
        self._latency: dict[int, int] = {}
        self.steps = 0
        self.seconds = 0.0
        self.errors = 0
        self.timeouts = 0
        self.agents_failed = 0
        self.changes = 0  # updated by the heartbeat's thread

    def completed(self, seconds: float) -> None:
        """Count a successful step."""
        bucket = bucket_of(seconds * 1000)
        with self._lock:
            self.steps += 1
            self.seconds += seconds
            self._latency[bucket] = self._latency.get(bucket, 0) + 1

    def failed(self) -> None:
        """Count a step that raised."""
        with self._lock:
            self.errors += 1

    def timed_out(self) -> None:
        """Count a step that exceeded its deadline."""
        with self._lock:
            self.timeouts += 1

    def finished(self, document: Document) -> None:
        """Count an agent after its last step, if it has failed, and not by a cancellation."""
        outcome = outcome_of(document)
        if outcome is not None and outcome.error is not None and cancel_reason(document) is None:
            with self._lock:
                self.agents_failed += 1

    def latency(self) -> list[tuple[int, int]]:
        """The histogram of durations: buckets and their counts, shortest first."""
        with self._lock:
            return sorted(self._latency.items())


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentKind:
    """A class of hosted agents with its settings and statistics."""

    name: str
    cls: type[HostedAgent]
    is_async: bool
    deadline_s: float
    pause_s: float
    max_attempts: int | None = None
    marks: tuple[str, ...] = ()
    """The runtime entries that say which clean-ups it has."""
    is_replayed: bool = False
    is_loop: bool = False
    continues: bool = False
    keeps_effects: bool = True
    transitions: dict[str, list[str]] = field(default_factory=dict)
    former_names: tuple[str, ...] = ()
    max_running: int = 0
    max_running_per_label: dict[str, int] = field(default_factory=dict)
    migrations: Migrations | None = None
    sources: tuple[Source, ...] = ()
    statistics: StepStatistics = field(default_factory=StepStatistics)

    @property
    def is_plain_loop(self) -> bool:
        """Whether each running agent needs a thread of its own."""
        return self.is_loop and not self.is_async

    @property
    def state_version(self) -> int | None:
        """The version of its states; None without migrations."""
        return None if self.migrations is None else self.migrations.current

    def cycle(self, session: Session, failure: str) -> StepCycle:
        """The steps of a new session, whose changes get this kind's state version.

        Without migrations it ignores a version that only programs have given the state.
        """
        control = SessionControl(session)
        control.keep_effects(in_step=self.keeps_effects)
        if self.is_replayed:
            control.expect_replay()
        upgrade = None
        if self.migrations is not None or STRICT in runtime_of(control.document):
            migrations = self.migrations or Migrations()
            control.use_code_version(migrations.current)
            upgrade = partial(_upgrade, migrations)
        return StepCycle(
            session,
            self.pause_s,
            failure,
            upgrade,
            marks=self.marks,
            continues=self.continues,
            takes_stops=issubclass(self.cls, TakesStops),
            ends_with_none=self.is_loop,
        )


def _upgrade(migrations: Migrations, session: Session) -> None:
    control = SessionControl(session)
    if migrations.current > 1 and STRICT not in runtime_of(control.document):
        is_new = is_fresh(control.document, session.version)
        control.mark_strict(migrations.current if is_new else None)
    upgrade_session(session, migrations)


def kind_of(cls: type[HostedAgent]) -> AgentKind:
    """Read the settings of a class. Raises :class:`ConfigError` if they are invalid."""
    name = kind_name(cls)
    if cls.step is HostedAgent.step:
        raise ConfigError(f"{cls.__name__} has no step method")
    if inspect.isabstract(cls):
        raise ConfigError(f"{cls.__name__} is abstract; name a subclass that can be created")
    deadline = as_duration(cls.deadline, f"{cls.__name__}.deadline")
    pause = as_duration(cls.pause, f"{cls.__name__}.pause")
    if deadline <= timedelta(0) or pause < timedelta(0):
        raise ConfigError(f"{cls.__name__}: deadline must be positive and pause not negative")
    return AgentKind(
        name=name,
        cls=cls,
        is_async=inspect.iscoroutinefunction(cls.step),
        deadline_s=deadline.total_seconds(),
        pause_s=min(pause.total_seconds(), LONGEST_PAUSE_S),
        max_attempts=_max_attempts(cls),
        marks=() if issubclass(cls, ReplayedAgent) else _marks(cls),
        is_replayed=issubclass(cls, ReplayedAgent),
        is_loop=issubclass(cls, LoopAgent),
        continues=as_switch(cls.continues_after_clean_up, f"{name}.continues_after_clean_up"),
        keeps_effects=as_switch(cls.keeps_effects, f"{name}.keeps_effects"),
        former_names=former_names(cls),
        max_running=as_most(cls.max_running, f"{cls.__name__}.max_running"),
        max_running_per_label=_per_label(cls),
        migrations=_migrations(cls),
        sources=sources_of(cls),
        transitions={
            clean_text(status): [clean_text(each) for each in after]
            for status, after in cls.transitions.items()
        },
    )


def _marks(cls: type[HostedAgent]) -> tuple[str, ...]:
    marks = []
    for name, mark in (("on_cancel", CLEANS), ("on_failure", UNDOES)):
        hook = getattr(cls, name)
        if hook is getattr(HostedAgent, name) or (mark == UNDOES and not _has_on_failure(cls)):
            continue
        if inspect.iscoroutinefunction(hook) and not inspect.iscoroutinefunction(cls.step):
            raise ConfigError(f"{cls.__name__}.{name} must be a plain method, as its step is")
        marks.append(mark)
    return tuple(marks)


def _has_on_failure(cls: type[HostedAgent]) -> bool:
    """False for a member of that name that a class has for a purpose of its own."""
    if not inspect.isfunction(hook := inspect.getattr_static(cls, "on_failure")):
        return callable(cls.on_failure)
    try:
        inspect.signature(hook).bind(cls, None)
    except TypeError:
        log.warning("%s.on_failure is not called by nodes: it must take the agent", cls.__name__)
        return False
    return True


def _max_attempts(cls: type[HostedAgent]) -> int | None:
    if cls.max_attempts is None:
        return None
    name = f"{cls.__name__}.max_attempts"
    if (attempts := as_count(cls.max_attempts, name)) < 1:
        raise ConfigError(f"{name} must be at least 1, or None for no limit")
    return attempts


def _per_label(cls: type[HostedAgent]) -> dict[str, int]:
    name = f"{cls.__name__}.max_running_per_label"
    found: object = {} if cls.max_running_per_label is None else cls.max_running_per_label
    if not isinstance(found, Mapping):
        raise ConfigError(f"{name} must be like {{'customer': 5}}, not {describe(found)}")
    limits = {}
    for key, value in found.items():
        try:
            (label,) = as_selector({key: ...})
        except ConfigError as error:
            raise ConfigError(f"{name}: {error}") from None
        if most := as_most(value, f"{name}[{label!r}]"):
            limits[label] = most
    return limits


def _migrations(cls: type[HostedAgent]) -> Migrations | None:
    found: object = cls.migrations
    if not isinstance(found, Migrations | None):
        raise ConfigError(f"{cls.__name__}.migrations must be Migrations, not {describe(found)}")
    if found is not None:
        found.check()
    return found


def by_every_name(kinds: Mapping[str, AgentKind]) -> dict[str, AgentKind]:
    """The kinds by their present and former names. Raises :class:`ConfigError`."""
    named = dict(kinds)
    for kind in kinds.values():
        for name in kind.former_names:
            if (other := named.setdefault(name, kind)) is not kind:
                raise ConfigError(
                    f"kind {name!r} belongs to both {other.cls.__name__} and {kind.cls.__name__}; "
                    "remove it from `former_kinds`"
                )
    return named


def load_kinds(specs: Iterable[str]) -> dict[str, AgentKind]:
    """Import the classes named ``module:Class``, or all of a ``module``; returns them by kind.

    A module may be a path, or be in the current directory. Its base classes, which are abstract or
    have no step, are left out. Raises :class:`ConfigError`.
    """
    if str(Path.cwd()) not in sys.path:
        add_project_folder(Path.cwd())
    # All modules are imported first: a base class may have its subclasses in a later one.
    found = [(cls, ":" in spec) for spec in specs for cls in _classes(spec)]
    hosted = [cls for cls, is_named in found if is_named or _has_step(cls)]
    for cls, _ in found if hosted else ():
        if cls not in hosted and not cls.__subclasses__():
            log.warning("%s has no step method, so this node does not run it", cls.__name__)
    return kinds_of(hosted or [cls for cls, _ in found])


def _has_step(cls: type[HostedAgent]) -> bool:
    """False for a class that is only a base for others."""
    return cls.step is not HostedAgent.step and not inspect.isabstract(cls)


def kinds_of(classes: Iterable[type[HostedAgent]]) -> dict[str, AgentKind]:
    """The classes of one node, by kind. Raises :class:`ConfigError`."""
    kinds: dict[str, AgentKind] = {}
    for cls in classes:
        kind = kind_of(cls)
        if kinds.setdefault(kind.name, kind).cls is not cls:
            raise ConfigError(f"two classes are of kind {kind.name!r}; set `kind` in one")
    by_every_name(kinds)
    return kinds


def _classes(spec: str) -> list[type[HostedAgent]]:
    name, _, attribute = spec.partition(":")
    module = load_module(name)
    if attribute:
        found = getattr(module, attribute, None)
        if not (isinstance(found, type) and issubclass(found, HostedAgent)):
            raise ConfigError(f"{spec}: {name} has no subclass of HostedAgent named {attribute}")
        return [found]
    found_all = [
        each
        for each in vars(module).values()
        if isinstance(each, type)
        and issubclass(each, HostedAgent)
        and each.__module__ == module.__name__
    ]
    if not found_all:
        raise ConfigError(
            f"{name} defines no subclass of HostedAgent, and no @headwater.function or "
            "@headwater.loop"
        )
    return found_all
