"""What a function's signature says: its parameters, and the classes that its result may have."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from types import FunctionType, GenericAlias, SimpleNamespace
from typing import Any, get_type_hints

from headwater.errors import ConfigError
from headwater.functions.calls.identity import name_of
from headwater.producer.effects.call_inputs import captured_by
from headwater.state.values.objects import classes_in


def check_options(call: partial[Any], options: list[str]) -> None:
    """Refuse an option of ``ctx.run`` that could be meant for the called function."""
    if options and (code := getattr(target_of(call.func), "__code__", None)) is not None:
        bound = 1 if inspect.ismethod(call.func) else 0  # its `self`
        given = min(len(call.args) + bound, code.co_argcount)
        free = code.co_varnames[given : code.co_argcount + code.co_kwonlyargcount]
        for name in (each for each in options if each in free and each not in call.keywords):
            raise ConfigError(
                f"{name}= is an option of ctx.run, and {name_of(call)} has such a parameter too; "
                f"pass that by position, or with functools.partial({name_of(call)}, {name}=...)"
            )


def result_annotation(call: partial[Any], result_type: Any) -> GenericAlias:
    """The classes that the function returns or is given, as in ``response_format=Plan``."""
    target, given = target_of(call.func), (call.func, *call.args, *call.keywords.values())
    classes = tuple(each for each in given if isinstance(each, type))
    # A local function is a new object in each run, and its code is the same.
    hint = _hint(target, "return") if _is_local(target) else _return_hint(target)
    return GenericAlias(tuple, (hint, result_type, *classes))


def annotated_classes(body: Callable[..., Any]) -> list[type]:
    """The classes in the annotations of an agent's function."""
    target = target_of(body)
    names = [*inspect.signature(body).parameters, "return"][1:]
    return [cls for name in names for cls in classes_in(_hint(target, name))]


@lru_cache(1024)
def task_annotation(body: Callable[..., Any]) -> Any:
    """The annotation of an agent's task; None unless it names a class."""
    hints = (_hint(target_of(body), name) for name in [*inspect.signature(body).parameters][1:2])
    return next(filter(classes_in, hints), None)


def target_of(function: Any) -> Any:
    """The function behind a method, a decorator or a callable object."""
    if not (inspect.isroutine(function) or hasattr(function, "__wrapped__")):
        function = type(function).__call__
    return inspect.unwrap(getattr(function, "__func__", function))


def _is_local(function: Any) -> bool:
    return type(function) is not FunctionType or "<" in function.__qualname__


@lru_cache(1024)
def _return_hint(function: Any) -> Any:
    return _hint(function, "return")


def _hint(function: Any, name: str) -> Any:
    """One at a time, since another may name what is imported for type checkers alone."""
    with suppress(AttributeError, KeyError, NameError, SyntaxError, TypeError):
        one = SimpleNamespace(__annotations__={name: function.__annotations__[name]})
        return get_type_hints(one, function.__globals__, dict(captured_by(function)))[name]
    return None
