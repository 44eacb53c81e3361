"""Former spellings of the public interface. Each still works, and warns with its replacement.

Imports nothing of Headwater but errors, so that every module can use it.

Notes:
- ``from headwater import *`` provides the former result types, such as ``Checkpoint``, without a
  warning. Former module paths and ``SchemaTooNew`` give no warning either.
"""

from __future__ import annotations

import dis
import inspect
import logging
import sys
import warnings
from collections.abc import Callable, Iterable, Mapping
from functools import partial, wraps
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import FrameType, ModuleType
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from headwater.errors import ConfigError

log = logging.getLogger("headwater")

P = ParamSpec("P")
T = TypeVar("T")

_NOT_CALLERS = ("headwater.", "contextlib", "dataclasses", "importlib")

_OF_LIFE = (
    *("arguments", "cancelling", "children", "deleting", "delivering", "lives", "repair"),
    *("reporting", "restoring", "results", "schedules", "selecting", "settling", "status"),
)

MODULES = {
    **{f"client.{name}": (f"life.{name}",) for name in _OF_LIFE},
    "access": ("kafka.access",),
    "agent.threads": ("threads",),
    "aio": ("client.aio",),
    "checkpoint_policy": ("config.checkpoint_policy",),
    "cli.tagged": ("state.tagged",),
    "compression": ("wire.compression",),
    "connection": ("client.connection",),
    "durations": ("config.durations",),
    "effects": ("agent.effects", "agent.effect_blocks", "agent.ledger_writer", "state.ledger"),
    "kafka.transactions": ("kafka.outcomes",),
    "levels": ("config.levels",),
    "lifetime": ("client.lifetime",),
    "migrations": ("client.migrations",),
    "plugins": ("loader",),
    "printing": ("text",),
    "program": ("process.program",),
    "reads": ("client.reads",),
    "repair": ("life.repair",),
    "replica": ("recovery.follower",),
    "signals": ("client.signals",),
    "supervise": ("process.supervise",),
    "throttle": ("text",),
    "topics": ("kafka.topics",),
    "transactions": ("kafka.hanging",),
}
"""Former modules, and where their names are. These paths do not warn: pickles have them, too."""

NAMES = {
    "headwater": {
        "ACKNOWLEDGED": "EVENTUAL",
        "Attempt": "recovery.layers.Attempt",
        "Checkpoint": "log.checkpoints.Checkpoint",
        "CheckpointType": "log.notes.CheckpointType",
        "Connection": "client.connection.Connection",
        "Dependencies": "recovery.derive.Dependencies",
        "Difference": "state.compare.Difference",
        "Emergency": "agent.notes.Emergency",
        "FleetPrediction": "recovery.predict.FleetPrediction",
        "Moment": "recovery.travel.Moment",
        "Opened": "agent.session.Opened",
        "Prediction": "recovery.predict.Prediction",
        "Reconstructed": "life.repair.Reconstructed",
        "RecordedEvent": "recovery.rehearse.RecordedEvent",
        "Rehearsed": "recovery.rehearse.Rehearsed",
        "Repaired": "life.repair.Repaired",
        "Restored": "agent.session.Restored",
        "Route": "fleet.records.Route",
        "Settled": "agent.pending.Settled",
        "SnapshotInfo": "recovery.listing.SnapshotInfo",
        "UnclaimedSession": "agent.unclaimed.UnclaimedSession",
    },
    "tiers": {"Entry": "TierEntry", "Store": "ByteStore"},
    "consumers.strategies": {
        "Answers": "AgentReplies",
        "Context": "RecoveryContext",
        "Handler": "RecoveryService",
        "NodeFailure": "NodeFailureStrategy",
        "Result": "StrategyResult",
        "Settings": "ServiceSettings",
    },
}
"""For each package, the names that it exported, and their paths within it today."""

_UNDERSCORED = (
    *("abandon", "begin", "begin_operation", "block", "check_version"),
    *("comes_first", "expect_version", "extend", "flush_async", "invalidate", "join", "level_of"),
    *("needs_settling", "pack_draft", "publish", "put", "replace_async", "restore_to"),
    *("send_checkpoint", "settle", "settle_async"),
)
_CLIENT_MEMBERS = {name: f"_{name}" for name in ("after_fork", "at_exit", "rewrite")}
_SESSION_MEMBERS = {
    **{name: f"_{name}" for name in _UNDERSCORED},
    "conclude": "_end_transaction",
    "disown": "_invalidate",
    "give_up": "_release_claims",
    "in_doubt": "_is_in_doubt",
    "renew": "_prepare_retry",
    "troubled": "_needs_settling",
}
_INTERNAL = "it is internal to Headwater: see docs/upgrading.md#former-names-and-changed-behaviour"

COMPACTOR_FLAGS = {
    "--checkpoint-trigger": "HEADWATER_CHECKPOINTS_TRIGGER",
    "--checkpoint-interval": "HEADWATER_CHECKPOINTS_INTERVAL",
    "--checkpoint-steps": "HEADWATER_CHECKPOINTS_EVERY_STEPS",
}
RETENTION_FLAGS = {
    "--checkpoints-keep": "HEADWATER_CHECKPOINTS_KEEP",
    "--checkpoints-max": "HEADWATER_CHECKPOINTS_MAX_KEPT",
    "--compress-after": "HEADWATER_CHECKPOINTS_COMPRESS_AFTER",
}
_SETTINGS = {
    **COMPACTOR_FLAGS,
    **RETENTION_FLAGS,
    "--snapshots-keep": "HEADWATER_SNAPSHOTS_KEEP",
    "--history": "HEADWATER_SNAPSHOTS_KEEP",
    "HEADWATER_CHECKPOINT_TRIGGER": "HEADWATER_CHECKPOINTS_TRIGGER",
    "HEADWATER_CHECKPOINT_INTERVAL": "HEADWATER_CHECKPOINTS_INTERVAL",
    "HEADWATER_CHECKPOINT_STEPS": "HEADWATER_CHECKPOINTS_EVERY_STEPS",
}
FORMER_VARIABLES = tuple(name for name in _SETTINGS if not name.startswith("-"))

_OF_RECOVERED = frozenset(
    {
        *("agent", "head", "inapplicable", "next_offset", "partition", "records", "seconds"),
        *("size_bytes", "snapshots", "state_hash", "tail_records", "tried", "upgraded_from"),
        "warnings",
    }
)


def deprecated(former: str, advice: str) -> None:
    """Warn at the line of the user's program that led here."""
    frame, level = sys._getframe(), 1
    while frame.f_back and f"{frame.f_globals.get('__name__')}.".startswith(_NOT_CALLERS):
        frame, level = frame.f_back, level + 1
    warnings.warn(f"{former} is deprecated; {advice}", DeprecationWarning, stacklevel=level)


class FormerModules:
    """For ``sys.meta_path``: imports the former paths in :data:`MODULES`."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """The spec of a former module; None for any other."""
        package, _, rest = name.partition(".")
        loader: Any = self
        return ModuleSpec(name, loader) if package == "headwater" and rest in MODULES else None

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python make an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Put the moved module itself in its place, or collect the names of one that was split."""
        paths = MODULES[module.__name__.partition(".")[2]]
        homes = [import_module(f"headwater.{path}") for path in paths]
        if len(homes) == 1:
            sys.modules[module.__name__] = homes[0]
        for home in homes:
            vars(module).update(item for item in vars(home).items() if item[0][0] != "_")


def former_name(package: str, name: str) -> Any:
    """For a package's ``__getattr__``: the value of one of its :data:`NAMES`."""
    path = NAMES[package.removeprefix("headwater.")].get(name)
    if path is None:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    if not _imports_all(sys._getframe(2)):
        deprecated(f"{package}.{name}", f"use {package}.{path}")
    module, _, attribute = f"{package}.{path}".rpartition(".")
    return getattr(import_module(module), attribute)


def _imports_all(frame: FrameType) -> bool:
    """Whether a frame runs ``import *``, or importlib's check that precedes any ``from`` import."""
    code = frame.f_code
    instruction = dis.opname[code.co_code[frame.f_lasti]]
    return code.co_name == "_handle_fromlist" or instruction in ("IMPORT_STAR", "CALL_INTRINSIC_1")


def former_settings(given: Mapping[str, Any]) -> dict[str, str]:
    """Today's variables for the former ones in an environment, or for the former flags in the
    options that click or argparse has parsed.
    """
    found = {}
    for former, variable in _SETTINGS.items():
        if value := given.get(former.lstrip("-").replace("-", "_")):
            if variable.endswith("TRIGGER"):
                found["HEADWATER_CHECKPOINTS_ENABLED"] = "on"
                variable = "HEADWATER_CHECKPOINTS_ENABLED" if value == "off" else variable
            found[variable] = value
            deprecated(former, f"set {variable}")
            # Python hides the warning from the operator of a service.
            log.warning("%s is deprecated; set %s", former, variable)
    return found


def former_json(row: dict[str, Any]) -> dict[str, Any]:
    """An object of ``--json``, with the former names of its size and time beside today's."""
    names = {"bytes": "size_bytes", "time": "created_at"}
    return row | {former: row[name] for former, name in names.items() if name in row}


def former_recovery_json(recovery: Mapping[str, Any] | None) -> dict[str, Any]:
    """The fields of a failure's ``recovery`` that ``--json`` printed at the top level."""
    names = {"attempts": "attempt", "agents": "items"}
    empty: dict[str, Any] = dict.fromkeys(("strategy", "message", "error", "handled_by"), "")
    empty |= {"attempts": 0, "started_at": None, "finished_at": None, "metrics": {}, "agents": []}
    return {key: recovery[names.get(key, key)] for key in empty} if recovery else empty


def level_for(wait: bool, level: Any) -> Any:
    """The level of a change for which ``wait=`` was given."""
    deprecated(f"wait={bool(wait)}", "omit it" if wait else "use level=headwater.WEAK")
    return (level or "EVENTUAL") if wait else "WEAK"


def former_upgrade(upgrade: bool, options: Mapping[str, object]) -> bool:
    """The argument for ``recover()``, which ``get(upgrade=)`` stands for."""
    if options:
        raise ConfigError(f"get(upgrade=) cannot be combined with {', '.join(options)}")
    deprecated("get(upgrade=)", "use recover(upgrade=)")
    return upgrade


def former_attribute(former: str, current: str) -> Any:
    """In a class body: the property ``former``, which reads the attribute ``current``."""

    def read(self: object) -> Any:
        deprecated(f"{type(self).__name__}.{former}", f"use {current}")
        return getattr(self, current)

    return property(read, doc=f"Deprecated: use ``{current}``.")


def former_keywords(**current: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Let a function accept former names of its parameters: ``former="current"``."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @wraps(function)
        def call(*args: Any, **options: Any) -> T:
            renamed = {}
            for name in current.keys() & options.keys():
                deprecated(f"{function.__name__}({name}=)", f"use {current[name]}=")
                renamed[current[name]] = options.pop(name)
            return function(*args, **options, **renamed)

        _declare(call, current)
        return call

    return decorate


def former_patch[**P, T](put: Callable[P, T]) -> Callable[P, T]:
    """Let ``put(document)`` be called as ``put(patch, document)``: it makes the patch itself."""

    @wraps(put)
    def call(*args: Any, **options: Any) -> T:
        if len(args) > 1 and isinstance(args[1], bytes):
            args, options["patch"] = (args[0], *args[2:]), args[1]
        if options.pop("patch", None) is not None:
            deprecated("put(patch, document)", "use put(document)")
        return put(*args, **options)

    _declare(call, ["patch"])
    return call


def _declare(wrapper: Any, keywords: Iterable[str]) -> None:
    """Add keywords to a wrapper's signature, which mocks with ``autospec`` enforce."""
    signature, kind = inspect.signature(wrapper), inspect.Parameter.KEYWORD_ONLY
    added = [inspect.Parameter(name, kind, default=None) for name in keywords]
    wrapper.__signature__ = signature.replace(parameters=[*signature.parameters.values(), *added])


def former_members[T](cls: type[T]) -> type[T]:
    """Give internal members of a client or session their former public names. Type checkers do not
    see these, and Headwater's own calls do not pass through them.
    """
    names = _SESSION_MEMBERS if issubclass(cls, FormerSession) else _CLIENT_MEMBERS
    for former, current in names.items():
        if member := getattr(cls, current, None):
            setattr(cls, former, _with_warning(f"{cls.__name__}.{former}", member))
    return cls


def _with_warning(former: str, member: Any) -> Any:
    if isinstance(member, property):
        return property(_with_warning(former, member.fget))

    def call(*args: Any, **options: Any) -> Any:
        deprecated(former, _INTERNAL)
        return member(*args, **options)

    async def call_async(*args: Any, **options: Any) -> Any:
        return await call(*args, **options)

    return wraps(member)(call_async if inspect.iscoroutinefunction(member) else call)


def former_open_many[**P, T](open_many: Callable[P, T]) -> Callable[P, T]:
    """Let ``open_many`` accept the keywords that are for nodes."""
    keywords = ("replicas", "heartbeats", "ours", "owner")

    @wraps(open_many)
    def call(*args: Any, **options: Any) -> Any:
        if given := sorted(options.keys() & keywords):
            deprecated(f"open_many({given[0]}=)", _INTERNAL)
            return args[0]._open_many(*args[1:], **options)
        return open_many(*args, **options)

    _declare(call, keywords)
    return former_keywords(hearing="heartbeats")(call)


class FormerSession:
    """The former members of sessions."""

    __slots__ = ()

    if not TYPE_CHECKING:

        def refer(self, trip):
            """Deprecated: the patch of a RESTORE to a past state."""
            deprecated("Session.refer", "use restore()")
            return import_module("headwater.state.patch").whole_patch(trip.recovered.agent.document)


class FormerLedger:
    """The former members of ``agent.effect``, which edit a draft that the caller has opened."""

    if not TYPE_CHECKING:

        def confirmation(self, key, result):
            """Deprecated: what ``confirm`` does to a draft."""
            deprecated("effect.confirmation", "use confirm()")
            self._decidable(key, self._entries())
            return partial(self._edit, partial(self._confirm, key, result))

        def withdrawal(self, key):
            """Deprecated: what ``withdraw`` does to a draft."""
            deprecated("effect.withdrawal", "use withdraw()")
            self._decidable(key, self._entries())
            return partial(self._edit, partial(self._withdraw, key))

        def write(self, state, effect):
            """Deprecated: put an effect into a draft."""
            deprecated("effect.write", "use confirm()")
            self._edit(lambda entries, _: self._record(effect, entries), state)

        def _edit(self, edit, state):
            self._writer.draft(state, edit)


class FormerRestored:
    """The former members of a restore's result."""

    __slots__ = ()

    @property
    def by_reference(self) -> bool:
        """Deprecated, and false: a restore always copies the state."""
        deprecated("Restored.by_reference", "a restore always copies the state")
        return False


class FormerRead:
    """``hw.get(id)`` returned a ``Recovered``. Its members are read from ``_recovered``."""

    __slots__ = ()

    if not TYPE_CHECKING:

        def __getattr__(self, name):
            if name not in _OF_RECOVERED or self._recovered is None:
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            deprecated(f"get().{name}", f"use recover().{name}")
            return getattr(self._recovered, name)
