"""A call that a function has asked for, by ``ctx.run``, ``ctx.read``, ``ctx.model`` or an undo."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from types import CellType
from typing import Any, TypedDict

from headwater.config.convert import as_switch
from headwater.errors import ConfigError, describe
from headwater.functions.call_sites import CallSite
from headwater.functions.calls.actions import CallKind
from headwater.functions.calls.identity import name_of
from headwater.functions.signatures import check_options
from headwater.node.hosted import HostedAgent
from headwater.producer.effects.blocks import check_arguments
from headwater.state.ids import IdLike
from headwater.state.runtime.journal import EFFECT, UNDO, CallNote
from headwater.state.values.conversion import Types

MOST_REPETITIONS = 5
"""How often a clean-up repeats an idempotent effect, before it gives up or undoes the others."""
MOST_IN_SAGA = 1440
"""A day of attempts. A supplier may forget an idempotency key then, and charge a second time."""
READ_MAX_ATTEMPTS = 20
"""The default of ``max_attempts`` for a step that fails in a read without ``attempts``."""


class _SharedOptions(TypedDict, total=False):
    key: IdLike | int | None
    raises: type[Exception] | tuple[type[Exception], ...]
    result_type: Any


class ReadCallOptions(_SharedOptions, total=False):
    """See :meth:`FunctionContext.read`."""

    attempts: int | None


class CallOptions(_SharedOptions, total=False):
    """See :meth:`FunctionContext.run`."""

    idempotent: bool
    check: Callable[..., object] | None


@dataclass(frozen=True, slots=True, kw_only=True)
class StatedCall:
    """A call as the program has written it. ``method`` is `EFFECT`, `READ` or `MODEL`."""

    method: str
    bound: partial[Any]
    key: object
    idempotent: bool
    """Also for a read."""
    raises: tuple[type[Exception], ...]
    check: Callable[..., Any] | None
    result_type: Any
    attempts: int | None
    """The number of failures after which a read gives up."""
    max_attempts: int | None
    """See `READ_MAX_ATTEMPTS`."""


_CALL_OPTIONS, _READ_OPTIONS = ([*each.__annotations__] for each in (CallOptions, ReadCallOptions))


def state_call(
    method: str, function: Any, args: Any, keywords: dict[str, Any], *, is_async: bool
) -> StatedCall:
    """Separate a call from its options. Raises :class:`ConfigError` for wrong ones."""
    known = _CALL_OPTIONS if method == EFFECT else _READ_OPTIONS
    options = {name: keywords.pop(name) for name in known if name in keywords}
    raises, check = options.get("raises") or (), options.get("check")
    for each in (function, check or function):
        _check_callable(each, is_async)
    bound = partial(function, *args, **keywords)
    check_options(bound, list(options))
    classes = tuple(raises) if isinstance(raises, tuple | list | set) else (raises,)
    if not all(isinstance(each, type) and issubclass(each, Exception) for each in classes):
        raise ConfigError(f"raises must be exception classes, not {describe(raises)}")
    attempts = options.get("attempts")
    if attempts is not None and (type(attempts) is not int or attempts < 1):
        raise ConfigError(f"attempts must be None or a number from 1 on, not {describe(attempts)}")
    return StatedCall(
        method=method,
        bound=bound,
        key=options.get("key"),
        idempotent=as_switch(options.get("idempotent", method != EFFECT), "idempotent"),
        raises=classes,
        check=check,
        result_type=options.get("result_type"),
        attempts=attempts,
        max_attempts=None if method == EFFECT or "attempts" in options else READ_MAX_ATTEMPTS,
    )


def _check_callable(function: Any, is_async: bool) -> None:
    if not callable(function):
        raise ConfigError(
            f"expected a function, not {describe(function)}; write ctx.run(book, offer), and "
            "not ctx.run(book(offer))"
        )
    if isinstance(function, type) and issubclass(function, HostedAgent):
        raise ConfigError(f"{function.__name__} is a kind of agent; start it with ctx.spawn()")
    if not is_async and inspect.iscoroutinefunction(function):
        raise ConfigError(f"{name_of(partial(function))} is async, so its agent must be too")


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class PlannedCall:
    """A call with its name in the turn."""

    name: str
    site: CallSite
    note: CallNote
    """What identifies it in this run. Its stored note may differ, if it has a key."""
    bound: partial[Any]
    inputs: list[Any]
    """See `inputs_of`."""
    variables: list[Any]
    """See `variables_of`."""
    cells: list[CellType]
    """See `cells_of`."""
    is_model: bool
    """Also in a parallel task, where its note is that of a read."""
    idempotent: bool
    raises: tuple[type[Exception], ...]
    check: Callable[..., Any] | None
    returns: Any
    types: Types
    in_saga: bool
    attempts: int | None
    max_attempts: int | None
    is_last_attempt: bool = False
    is_inherited: bool = False
    """In a fork: whether it may undo a call of the original."""
    errors: list[Exception] = field(default_factory=list)
    """What its own code has raised in this run, as ``ctx.hw.call`` may."""

    @property
    def kind(self) -> CallKind:
        """For `next_action`."""
        if self.note.kind != EFFECT:
            return CallKind.READ
        if self.check is not None:
            return CallKind.CHECKED
        return CallKind.IDEMPOTENT if self.idempotent else CallKind.UNCHECKED

    @property
    def is_undo(self) -> bool:
        """Whether a saga has registered it."""
        return self.name.startswith(UNDO)

    @property
    def may_be_dropped(self) -> bool:
        """Whether a clean-up can do without it, if it is a read or has recorded effects inside."""
        return self.kind in (CallKind.READ, CallKind.IDEMPOTENT) and not self.site.cleans_up

    def check_arguments(self) -> None:
        """Raise a TypeError while it is certain that nothing was done."""
        try:
            check_arguments(self.bound)
        except TypeError as error:
            raise TypeError(f"{self.site.where}: {name_of(self.bound)}(): {error}") from None
