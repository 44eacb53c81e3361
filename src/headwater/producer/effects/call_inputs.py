"""Digests of what a call is given, to tell a repeated call from another one of the same name.

Notes:
- Only the digest is stored. It covers arguments and captured variables, also through ``partial``
  and local functions of the same module. For a call that reads the state, it covers ``task``,
  ``data``, ``messages`` and ``execution_history``.
- Besides a state's values, it covers paths, deques, ``SimpleNamespace`` objects and numpy arrays of
  up to 16 MiB. It ignores values that change during the call.
- It cannot cover what a function reads from ``self`` or a file, so pass such data as an argument.
"""

from __future__ import annotations

import re
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import partial
from hashlib import sha256
from inspect import unwrap as undecorated
from pathlib import PurePath
from types import FunctionType, NoneType, SimpleNamespace
from typing import Any

from headwater.errors import ChangeRejected, HeadwaterError
from headwater.state.drafts.draft import StateView
from headwater.state.drafts.views import unwrap
from headwater.state.values.codec import canonical
from headwater.state.values.conversion import Types

_LARGEST_BYTES = 16 << 20
_DEEPEST = 4
_IMMUTABLE = str, bytes, int, float, bool, NoneType
# Also from the application's classes, and from a dict that another thread changes.
_NOT_DATA = (HeadwaterError, AttributeError, LookupError, RuntimeError, TypeError, ValueError)


class CallInputs:
    """The data that a call gets: its arguments, and the variables that its function captures.

    Objects that no state can hold, such as clients, are left out, except the plain data that
    :func:`_parts` finds. A call that is given its agent is taken to read the state, and so is an
    ``idempotent`` one without any input. Without a ``state``, the call has a key, which later steps
    may use too. Neither the state nor a lambda's globals count then.
    """

    def __init__(
        self, call: partial[Any], state: Callable[[], StateView] | None, idempotent: bool
    ) -> None:
        self._call, self._state, self._idempotent = call, state, idempotent
        self._given = self._inputs()
        self._before = _digests(self._given)

    def _inputs(self) -> list[tuple[str, Any]]:
        inputs = _all_inputs(self._call, _DEEPEST)
        if self._state is not None:
            return list(inputs)
        known = getattr(self._call.func, "__globals__", {})
        names = getattr(getattr(self._call.func, "__code__", None), "co_names", ())
        left_out = {f"captured {name}" for name in names if name in known}
        return [each for each in inputs if each[0] not in left_out]

    def changed(self) -> tuple[str, ...]:
        """After the call: the values that it has changed. They are its outputs, such as a log."""
        inputs = self._inputs()
        if all(type(v) in _IMMUTABLE for _, v in inputs) and _ids(inputs) == _ids(self._given):
            return ()
        after = _digests(inputs)
        names = self._before.keys() | after.keys()
        return tuple(sorted(name for name in names if after.get(name) != self._before.get(name)))

    def digest(self, without: Collection[str]) -> bytes:
        """One digest of the inputs as they were before the call."""
        inputs = {name: found for name, found in self._before.items() if name not in without}
        has_agent = any(_is_agent(value) for _, value in _inputs(self._call))
        if self._state and (has_agent or (self._idempotent and not inputs)):
            inputs["the state"] = _state_digest(self._state())
        return sha256(canonical(inputs)).digest()[:16]


def _digests(inputs: list[tuple[str, Any]]) -> dict[str, bytes]:
    return {name: found for name, value in inputs if (found := _digest(value))}


def _ids(inputs: list[tuple[str, Any]]) -> list[tuple[str, int]]:
    return [(name, id(value)) for name, value in inputs]


def digest_of(*values: Any) -> str:
    """A short digest of the data in some values, for the name of a function's call."""
    return sha256(b"\0".join(map(_digest, values))).hexdigest()[:8]


def without_inputs(name: str) -> str:
    """The name of a function's call without its digest or key, which a trace must not have."""
    return re.sub(r"[#~][^/]*", "", name, count=1)


def _all_inputs(call: partial[Any], depth: int) -> Iterator[tuple[str, Any]]:
    """The inputs of a call, and those of its own module's local functions among them. Functions
    of a framework capture ids and times, which differ when the same call is repeated.
    """
    module = getattr(call.func, "__module__", None)
    for name, value in _inputs(call):
        if depth and (isinstance(value, partial) or _is_local(value, module)):
            nested = _all_inputs(partial(value), depth - 1)
            yield from ((f"{name}.{inner}", each) for inner, each in nested)
        else:
            yield name, value


def _is_local(value: Any, module: str | None) -> bool:
    """Whether this is a function that ``module`` makes anew as it runs."""
    return type(value) is FunctionType and value.__module__ == module and "<" in value.__qualname__


def _inputs(call: partial[Any]) -> Iterator[tuple[str, Any]]:
    yield from ((str(index), value) for index, value in enumerate(call.args))
    yield from call.keywords.items()
    function = call.func
    # A decorator's variables are not the program's.
    if type(function) is FunctionType and type(function := undecorated(function)) is FunctionType:
        yield from ((f"captured {name}", value) for name, value in captured_by(function))


def captured_by(function: FunctionType) -> Iterator[tuple[str, Any]]:
    """The variables that a function takes from around it, with their names."""
    code = function.__code__
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # not assigned yet
            yield name, cell.cell_contents
    if code.co_name == "<lambda>":
        known = function.__globals__
        yield from ((name, known[name]) for name in code.co_names if name in known)
    if "<" in code.co_qualname:  # a lambda or a local function
        yield from ((str(index), value) for index, value in enumerate(function.__defaults__ or ()))
        yield from (function.__kwdefaults__ or {}).items()


def _is_agent(value: Any) -> bool:
    kind = type(value)
    return kind is StateView or (hasattr(kind, "effect") and hasattr(kind, "state"))


def _state_digest(state: StateView) -> bytes:
    parts = state.task, state.data, state.messages, state.execution_history
    return b"".join(map(_digest, parts))


def _digest(value: Any, depth: int = 0) -> bytes:
    """Empty for a value that holds no data."""
    if isinstance(value, str):
        return sha256(value.encode(errors="surrogatepass")).digest()
    if isinstance(value, bytes | bytearray):
        return sha256(bytes(value)).digest()
    if value is None or (type(value) in (int, bool) and abs(value) < 1 << 63):
        return sha256(canonical(value)).digest()
    if _is_agent(value):
        return b""
    types = Types.any().limited(_LARGEST_BYTES)
    with suppress(*_NOT_DATA):
        return sha256(canonical(types.store(value)[0])).digest()
    given = _parts(value) if depth < _DEEPEST else ()
    distinct = {id(part): part for part in given}
    digests = {identity: _digest(part, depth + 1) for identity, part in distinct.items()}
    parts = [digests[id(part)] for part in given]
    return sha256(canonical(parts)).digest() if any(parts) else b""


def _parts(value: Any) -> Sequence[Any]:
    """The data in a value that cannot be stored as a whole."""
    with suppress(ChangeRejected):  # a view of a draft that has ended
        value = unwrap(value)
    if isinstance(value, SimpleNamespace):
        value = vars(value)
    if isinstance(value, dict):
        return [part for item in value.copy().items() for part in item]
    if isinstance(value, PurePath):
        return [str(value)]
    if (numpy := sys.modules.get("numpy")) is not None and isinstance(value, numpy.ndarray):
        is_data = value.nbytes <= _LARGEST_BYTES and not value.dtype.hasobject
        return [value.shape, value.tobytes()] if is_data else ()
    return list(value) if isinstance(value, list | tuple | deque) else ()
