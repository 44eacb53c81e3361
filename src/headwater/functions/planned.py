"""A call that a function has asked for, by ``ctx.run`` or ``saga.undo``."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from headwater.agent.effect_blocks import check_arguments
from headwater.functions.journal import UNDO
from headwater.functions.signatures import name_of
from headwater.functions.sites import CallSite
from headwater.state.types import Types
from headwater.threads import current_caller

MOST_REPETITIONS = 5
"""How often a clean-up repeats an interrupted idempotent call, before it undoes the others."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedCall:
    """A call with its name in the turn, and the options of ``ctx.run``."""

    name: str
    site: CallSite
    bound: partial[Any]
    idempotent: bool
    raises: tuple[type[Exception], ...]
    check: Callable[..., Any] | None
    returns: Any
    types: Types
    undoes_inherited: bool = False
    """In a fork: whether it undoes a call of the original, and could take effect twice."""
    task: Any = field(default_factory=current_caller)
    """Whose code has the call. With ``gather``, another task runs it."""
    errors: list[Exception] = field(default_factory=list)
    """What its own code has raised in this run, as ``ctx.hw.call`` may."""

    @property
    def is_undo(self) -> bool:
        """Whether a saga has registered it."""
        return self.name.startswith(UNDO)

    @property
    def may_be_dropped(self) -> bool:
        """Whether no clean-up needs it, so that a stop may interrupt it if it is a model's."""
        site = self.site
        return self.idempotent and not (self.check or site.precedes_undo or site.cleans_up)

    def check_arguments(self) -> None:
        """Raise a TypeError while it is certain that nothing was done."""
        try:
            check_arguments(self.bound)
        except TypeError as error:
            raise TypeError(f"{self.site.where}: {name_of(self.bound)}(): {error}") from None
