"""What identifies a call, and which classes its result may have."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from types import CodeType, FunctionType, GenericAlias, SimpleNamespace
from typing import Any, get_type_hints
from urllib.parse import quote

from headwater.agent.call_inputs import captured_by, digest_of
from headwater.errors import ConfigError
from headwater.state.ids import as_id
from headwater.state.objects import classes_in


def label_of(value: object, what: str = "key") -> str:
    """A user's text as part of a name, without the characters that separate its parts."""
    return quote(as_id(str(value) if type(value) is int else value, what), safe="")


def name_of(call: partial[Any]) -> str:
    """The name of a call's function."""
    return (
        str(getattr(call.func, "__name__", type(call.func).__name__)).strip("<>").replace("/", "-")
    )


def digest_of_call(
    call: partial[Any], body: CodeType, mask: Callable[[bytes], bytes] = bytes
) -> str:
    """Of its arguments. The class of a method counts too, since many are named ``create``."""
    function, owner = call.func, getattr(call.func, "__self__", None)
    parts = [*call.args, *(part for item in sorted(call.keywords.items()) for part in item)]
    if inspect.ismethod(function):
        parts.append((owner if isinstance(owner, type) else type(owner)).__name__)
    elif isinstance(function, FunctionType) and function.__name__ == "<lambda>":
        parts += _parts_of_lambda(function, body)
    return digest_of(*parts, mask=mask)


def _parts_of_lambda(function: FunctionType, body: CodeType) -> Iterator[Any]:
    """What it calls, and the variables that it takes from the agent's function."""
    code = function.__code__
    yield from (code.co_names, code.co_freevars, *(function.__defaults__ or ()))
    yield from (each for each in code.co_consts if isinstance(each, str))
    yield from (value for name, value in captured_by(function) if name in body.co_cellvars)


def check_options(call: partial[Any], options: list[str]) -> None:
    """Refuse an option of ``ctx.run`` that could be meant for the called function."""
    target = target_of(call.func)
    if options and (code := getattr(target, "__code__", None)) is not None:
        given = min(len(call.args) + inspect.ismethod(call.func), code.co_argcount)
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
