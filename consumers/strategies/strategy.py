"""The interface of a strategy, and the choice of one for a failure."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol, runtime_checkable

from headwater.errors import ConfigError
from headwater.fleet.records import FailureEvent, FailureType, RecoveryItem
from headwater.loader import installed_plugins

from .context import RecoveryContext

log = logging.getLogger("headwater.strategies")

ENTRY_POINTS = "headwater.strategies"
_REPLACED_BELOW = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class StrategyResult:
    """The result of a strategy's attempt.

    ``items`` has the result for each agent, if the failure affects several. The names of
    ``metrics`` include their units; ``seconds`` is set by the caller. ``again`` says whether
    another attempt may help, and ``after_s`` how long to wait before it.
    """

    success: bool
    message: str
    error: str = ""
    items: tuple[RecoveryItem, ...] = ()
    metrics: Mapping[str, float] = field(default_factory=dict)
    seconds: float = 0.0
    again: bool = True
    after_s: float | None = None
    healing: bool = False
    """Whether to try again even if the failure has cleared."""


@runtime_checkable
class Strategy(Protocol):
    """Recovers from failures. One object handles several failures in parallel threads.

    Every step goes through ``context``, which records it before it starts, so that another instance
    can continue. If ``recover`` raises, the attempt has failed.
    """

    @property
    def name(self) -> str:
        """Its name in outcomes."""
        ...

    @property
    def priority(self) -> int:
        """Smaller first: in :func:`choose`, and among waiting recoveries of equal severity."""
        ...

    def can_handle(self, failure_type: FailureType) -> bool:
        """Whether it handles failures of this type."""
        ...

    def recover(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        """Recover from a failure, or return why that failed."""
        ...


def choose(strategies: Iterable[Strategy], failure_type: FailureType) -> Strategy | None:
    """The strategy for a type of failure: the lowest priority, then the first name. Any other
    strategy with a priority below 100 replaces the built-in one.
    """
    able = [each for each in strategies if each.can_handle(failure_type)]
    return min(able, key=_precedence, default=None)


def _precedence(strategy: Strategy) -> tuple[int, str]:
    built_in = type(strategy).__module__.rpartition(".")[0] == __name__.rpartition(".")[0]
    return _REPLACED_BELOW if built_in else strategy.priority, strategy.name


def user_strategies() -> list[Strategy]:
    """Strategies that installed packages provide under the entry point group
    ``headwater.strategies``: classes or functions, called without arguments.

    Raises :class:`ConfigError` if one cannot be loaded.
    """
    found: list[Strategy] = []
    for name, made in installed_plugins(ENTRY_POINTS):
        if not isinstance(made, Strategy):
            raise ConfigError(
                f"{name}: makes a {type(made).__name__}, which has not all of name, priority, "
                "can_handle and recover"
            )
        found.append(made)
    return found


def check_names(strategies: Sequence[Strategy]) -> None:
    """Raise :class:`ConfigError` if two strategies have the same name."""
    names = [each.name for each in strategies]
    for name in names:
        if names.count(name) > 1:
            raise ConfigError(f"two strategies are called {name!r}; give one another name")
