"""What the decorators of functions and loops share: a hosted class with a ``body`` and options."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any, ClassVar

from headwater.errors import ConfigError, describe
from headwater.functions.signatures import annotated_classes
from headwater.node.hosted import HostedAgent
from headwater.producer.steps.cycle import Wait
from headwater.state.runtime.lifecycle import Done, Failed


class DecoratedAgent(HostedAgent):
    """A kind whose code is one function of the user."""

    OPTIONS = frozenset(HostedAgent.__annotations__) - {"hw", "continues_after_clean_up"}

    body: ClassVar[Callable[..., Any]]
    argument_count: ClassVar[int]
    """1 if the body takes no task."""
    deadline = timedelta(minutes=10)


class _AnnotatedTypes:
    """A kind's ``types``. They are read late, since an annotation may name a later class."""

    def __init__(self, named: Sequence[Any]) -> None:
        if not isinstance(named, list | tuple | set):
            raise ConfigError("types must be a list of classes, as in types=[Plan]")
        self._named, self._all = named, list[Any]()
        self._is_read = False

    def __get__(self, _: object, cls: type[DecoratedAgent]) -> list[Any]:
        if not self._is_read:
            found = [c for c in annotated_classes(cls.body) if c not in (Done, Failed, Wait)]
            self._all, self._is_read = [*self._named, *found], True
        return self._all


def check_options(what: str, options: Mapping[str, Any], known: frozenset[str]) -> None:
    """Raise :class:`ConfigError` for an option that the decorator ``what`` lacks."""
    if unknown := sorted(options.keys() - known):
        raise ConfigError(f"a {what} has no option {unknown[0]}=; it has {sorted(known)}")


def members_of(body: Any, options: Mapping[str, Any], *parameters: str) -> dict[str, Any]:
    """The attributes of the class for ``body``, which may leave out the last of ``parameters``."""
    is_generator = inspect.isgeneratorfunction(body) or inspect.isasyncgenfunction(body)
    if is_generator or not hasattr(inspect.unwrap(body), "__code__"):
        raise ConfigError(f"expected a function without `yield`, not {describe(body)}")
    members = {name: getattr(body, name) for name in ("__module__", "__qualname__", "__doc__")}
    members |= {**options, "body": staticmethod(body)}
    members["argument_count"] = _count_arguments(body, parameters)
    members["types"] = _AnnotatedTypes(options.get("types", ()))
    return members


def is_async(body: Callable[..., Any]) -> bool:
    """Whether a function, or the one behind its decorators, is an ``async def``."""
    return any(map(inspect.iscoroutinefunction, (body, inspect.unwrap(body))))


def _count_arguments(body: Callable[..., Any], parameters: Sequence[str]) -> int:
    """How many of ``parameters`` it gets: the task if it accepts one, and more only if it must."""
    for count in (2, 1, len(parameters)):
        try:
            inspect.signature(body).bind(*parameters[:count])
        except TypeError:
            continue
        return count
    forms = (f"({', '.join(parameters[:count])})" for count in range(len(parameters), 0, -1))
    raise ConfigError(
        f"{body.__name__} must take {' or '.join(forms)}; put more values in the task"
    )
