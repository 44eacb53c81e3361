"""The interface of a strategy, and the choice of one for a failure."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol, runtime_checkable

from headwater.diagnostics.text import error_text
from headwater.errors import ConfigError
from headwater.fleet.failures.reports import STRATEGY, is_report
from headwater.fleet.records import FailureEvent, FailureType, RecoveryItem
from headwater.loader import installed_plugins, load_module

from .context import RecoveryContext

log = logging.getLogger("headwater.strategies")

ENTRY_POINTS = "headwater.strategies"
_BUILT_IN_PRIORITY = 100
"""The priority of every built-in strategy in :func:`choose`. The attribute ``priority`` of such a
strategy only orders waiting recoveries.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class StrategyResult:
    """The result of a strategy's attempt.

    ``items`` has the result for each agent, if the failure affects several. The names of
    ``metrics`` include their units. The service measures and sets ``seconds``. ``again`` says
    whether another attempt may help, and ``after_s`` how long to wait before that attempt.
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
        """The strategy's name in outcomes."""
        ...

    @property
    def priority(self) -> int:
        """A lower value wins in :func:`choose`, and among waiting recoveries of equal severity."""
        ...

    def can_handle(self, failure_type: FailureType) -> bool:
        """Whether the strategy handles failures of this type. A user's report goes to the strategy
        that it names instead.
        """
        ...

    def recover(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        """Recover from a failure, or return why that failed."""
        ...


def choose(strategies: Iterable[Strategy], failure_type: FailureType) -> Strategy | None:
    """The strategy for a type of failure. The lowest priority value wins, and then the first name.
    Built-in strategies count as 100 here, so any strategy with a lower value replaces them.
    """
    candidates = [strategy for strategy in strategies if strategy.can_handle(failure_type)]
    return min(candidates, key=_precedence, default=None)


def strategy_for(strategies: Iterable[Strategy], failure: FailureEvent) -> Strategy | None:
    """The strategy for a failure. For a report, that is only the user's strategy that it names."""
    if not is_report(failure):
        return choose(strategies, failure.type)
    name = failure.context.get(STRATEGY)
    return next((each for each in strategies if each.name == name and not _is_built_in(each)), None)


def why_unhandled(failure: FailureEvent) -> str:
    """The message for a failure that has no strategy."""
    if not is_report(failure):
        return f"no strategy handles {failure.type}"
    if name := failure.context.get(STRATEGY):
        return (
            f"this instance of `headwater heal` has no strategy of yours called {name!r}; give "
            "every instance its file or package"
        )
    return "the report names no strategy"


def _precedence(strategy: Strategy) -> tuple[int, str]:
    priority = _BUILT_IN_PRIORITY if _is_built_in(strategy) else strategy.priority
    return priority, strategy.name


def _is_built_in(strategy: Strategy) -> bool:
    return _package_of(type(strategy).__module__) == _package_of(__name__)


def _package_of(module: str) -> str:
    package, _, _ = module.rpartition(".")
    return package


def user_strategies(modules: Iterable[str] = ()) -> list[Strategy]:
    """The strategies that installed packages provide under the entry point group
    ``headwater.strategies``, and those in ``modules``, which are names or files. Each entry is a
    class or function, which is called without arguments.

    Raises :class:`ConfigError` if one cannot be loaded.
    """
    strategies: list[Strategy] = []
    in_modules = (found for module in dict.fromkeys(modules) for found in _defined_in(module))
    for name, plugin in (*installed_plugins(ENTRY_POINTS), *in_modules):
        if not isinstance(plugin, Strategy):
            raise ConfigError(
                f"{name}: makes a {type(plugin).__name__}, which has not all of name, priority, "
                "can_handle and recover"
            )
        strategies.append(plugin)
    return strategies


def _defined_in(module_name: str) -> Iterator[tuple[str, object]]:
    """An object of each public class with ``recover`` and a ``name`` that a module defines, with a
    description for errors. Raises :class:`ConfigError` if there is none.
    """
    module = load_module(module_name)
    classes = dict.fromkeys(
        each
        for name, each in inspect.getmembers(module, inspect.isclass)
        if each.__module__ == module.__name__ and not name.startswith("_")
    )
    found = [each for each in classes if hasattr(each, "recover") and hasattr(each, "name")]
    if not found:
        raise ConfigError(
            f"{module_name} defines no strategy, which is a public class with name, priority, "
            "can_handle and recover"
        )
    for cls in found:
        name = f"{cls.__name__} of {module_name}"
        try:
            made = cls()
        except Exception as error:  # a user's code may raise anything
            raise ConfigError(f"{name}: {error_text(error)}") from error
        yield name, made


def check_names(strategies: Sequence[Strategy]) -> None:
    """Raise :class:`ConfigError` if two strategies have the same name."""
    names = [strategy.name for strategy in strategies]
    for name in names:
        if names.count(name) > 1:
            raise ConfigError(f"two strategies are called {name!r}; give one another name")
