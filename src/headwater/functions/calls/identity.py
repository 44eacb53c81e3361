"""What identifies a call (rule 3): its function, and two digests of its arguments."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from types import CellType, CodeType, FrameType, FunctionType
from typing import Any
from urllib.parse import quote

from headwater.functions.call_sites import users_frames
from headwater.producer.effects.call_inputs import captured_by, digest_of
from headwater.state.ids import as_id
from headwater.state.runtime.journal import MODEL, UNDO, CallNote
from headwater.state.values.defaults import is_default, is_stamp
from headwater.state.values.objects import family_of

_PLAIN = frozenset({str, int, float, bool, bytes, type(None)})


def label_of(value: object, what: str = "key") -> str:
    """A user's text as part of a name, without the characters that separate its parts."""
    return quote(as_id(str(value) if type(value) is int else value, what), safe="")


def name_of(call: partial[Any]) -> str:
    """The name of a call's function."""
    return (
        str(getattr(call.func, "__name__", type(call.func).__name__)).strip("<>").replace("/", "-")
    )


def function_in(name: str) -> str:
    """The function in the name of a call or an undo call."""
    return re.split("[#~]", name, maxsplit=1)[0].removeprefix(UNDO)


def digest_for_name(call: partial[Any], body: CodeType, note: CallNote) -> str:
    """The digest in a call's name, which is stored data. For a lambda, it depends on the version of
    Python and on other lines of the agent's function, so only a record without a note needs it.
    """
    if note.arguments and note.in_main and not _is_lambda(call):
        return note.arguments  # the same digest, which may have taken long
    parts = _arguments_of(call)
    if _is_lambda(call):
        function: Any = call.func
        code = function.__code__
        parts += code.co_names, code.co_freevars, *(function.__defaults__ or ())
        parts += (each for each in code.co_consts if isinstance(each, str))
        parts += (value for name, value in captured_by(function) if name in body.co_cellvars)
    return digest_of(*parts)


def _is_lambda(call: partial[Any]) -> bool:
    return isinstance(call.func, FunctionType) and call.func.__name__ == "<lambda>"


def _arguments_of(call: partial[Any]) -> list[Any]:
    """The class of a method counts too, since many are named ``create``."""
    parts = [*call.args, *(part for item in sorted(call.keywords.items()) for part in item)]
    if inspect.ismethod(call.func):
        parts.append(_class_name(call.func.__self__))
    return parts


def _class_name(owner: object) -> str:
    return (owner if isinstance(owner, type) else type(owner)).__name__


def inputs_of(call: partial[Any], frame: FrameType, *, in_main: bool) -> list[Any]:
    """The values that identify a call that the code of ``frame`` asks for."""
    function: Any = call.func
    inputs = _arguments_of(call)
    if _is_lambda(call):
        inputs += sorted(set(_texts_in(function.__code__))), *_captured(function, frame)
    elif isinstance(function, FunctionType) and not in_main:  # tasks may change their order
        inputs += _captured(function, frame)
    return inputs


def variables_of(call: partial[Any], frame: FrameType) -> list[Any]:
    """The values that a local function captures. In the main task, they do not identify it."""
    function: Any = call.func
    return _captured(function, frame) if _is_closure(call) else []


def cells_of(call: partial[Any], frame: FrameType) -> list[CellType]:
    """The caller's variables that a local function could assign with ``nonlocal``."""
    if not _is_closure(call):
        return []
    function: Any = call.func
    cells = zip(function.__code__.co_freevars, function.__closure__, strict=True)
    own = _cell_names(frame)
    return [cell for name, cell in cells if name in own]


def _is_closure(call: partial[Any]) -> bool:
    function = call.func
    return (
        isinstance(function, FunctionType) and not _is_lambda(call) and bool(function.__closure__)
    )


def _cell_names(frame: FrameType) -> set[str]:
    return {name for each in users_frames(frame) for name in each.f_code.co_cellvars}


def identify(
    call: partial[Any],
    inputs: list[Any],
    kind: str,
    key: str | None,
    fingerprint: str,
    *,
    in_main: bool,
) -> CallNote:
    """The note of a call with these `inputs_of`."""
    function: Any = call.func
    names = _owner_of(function)
    if _is_lambda(call):
        names = sorted({*function.__code__.co_freevars, *_names_in(function.__code__)})
    arguments, essence = ("", "") if kind == MODEL else digests_of(inputs)
    module = str(getattr(function, "__module__", ""))
    code = _digest_of_names(*names)
    return CallNote(kind, key, module, code, arguments, essence, in_main, fingerprint=fingerprint)


@lru_cache(1024)
def _digest_of_names(*names: str) -> str:
    return digest_of(*names)


def _owner_of(function: Any) -> list[str]:
    """The class and ``name`` of a method's object, or of a callable object."""
    if inspect.isroutine(function) and not inspect.ismethod(function):
        return []
    owner: Any = function.__self__ if inspect.ismethod(function) else function
    with suppress(Exception):  # a user's `__getattr__` may raise anything
        if isinstance(owner.name, str):
            return [_class_name(owner), owner.name]
    return [_class_name(owner)]


def is_like(one: object, other: object) -> bool:
    """Whether the objects of two methods have the same data, as two clients of one service do."""
    return one is other or digests_of(_public(one))[1] == digests_of(_public(other))[1]


def _public(owner: object) -> list[Any]:
    attributes = getattr(owner, "__dict__", {"": owner})
    return [item for item in attributes.items() if not item[0].startswith("_")]


def _names_in(code: CodeType) -> Iterator[str]:
    """Python versions differ in which code they nest, and in the order of names and constants."""
    yield from code.co_names
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield from _names_in(each)


def _texts_in(item: object) -> Iterator[str]:
    if isinstance(item, str):
        yield item
    elif isinstance(item, CodeType):
        yield from _texts_in(item.co_consts)
    elif isinstance(item, tuple | frozenset):
        for each in item:
            yield from _texts_in(each)


def _captured(function: FunctionType, frame: FrameType) -> list[Any]:
    """Its defaults, and the variables that it takes from the functions that led to the call."""
    own = _cell_names(frame).intersection(function.__code__.co_freevars)
    values = [value for name, value in captured_by(function) if name in own]
    return values + list(function.__defaults__ or ()) if "<" in function.__qualname__ else []


def digests_of(data: list[Any]) -> tuple[str, str]:
    """The exact digest of some values, and that of their `essence_of`."""
    exact = digest_of(*data)
    with suppress(Exception):  # a value may contain itself, and `==` is the application's code
        if (essence := essence_of(data)) != data:
            return exact, digest_of(*essence)
    return exact, exact


def essence_of(value: Any, is_left_out: Callable[[type, str, Any], bool] = is_stamp) -> Any:
    """A value without its classes' modules, private attributes, fields with their default, and
    the fields that ``is_left_out`` selects.
    """
    cls: Any = type(value)
    if cls in _PLAIN:
        return value
    if (family := family_of(cls)) is not None:
        fields = {}
        for name, item in family.fields(value).items():
            is_unset = name.startswith("_") or is_default(cls, name, item)
            if not (is_unset or is_left_out(cls, name, item)):
                fields[name] = essence_of(item, is_left_out)
        return cls.__name__, fields
    if isinstance(value, dict):
        return {key: essence_of(item, is_left_out) for key, item in value.items()}
    if cls in (list, tuple):
        return cls([essence_of(each, is_left_out) for each in value])
    return value
