"""Digests of what a call is given, to distinguish a repetition from another call of its name.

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

NamedInput = tuple[str, Any]
"""An argument or a captured variable. A positional argument is named by its index."""

_LARGEST_BYTES = 16 << 20
_DEEPEST = 4
"""How many levels of nested functions, and of containers that cannot be stored, are searched."""
_IMMUTABLE = str, bytes, int, float, bool, NoneType
# The errors that show that a value cannot be stored. Some come from the application's classes, or
# from a dict that another thread changes.
_NOT_DATA = (HeadwaterError, AttributeError, LookupError, RuntimeError, TypeError, ValueError)


class CallInputs:
    """The data that a call gets: its arguments, and the variables that its function captures.

    Objects that no state can hold, such as clients, are left out, except for the plain data that
    :func:`_parts` finds in them.

    A call that is given its agent is assumed to read the state, and so is an ``idempotent`` call
    without any input. ``state`` is None for a call with a key. Later steps may use that key too, so
    neither the state nor a lambda's globals count then.
    """

    def __init__(
        self, call: partial[Any], state: Callable[[], StateView] | None, idempotent: bool
    ) -> None:
        self._call = call
        self._state = state
        self._idempotent = idempotent
        self._inputs_before = self._current_inputs()
        self._digests_before = _digests(self._inputs_before)

    def _current_inputs(self) -> list[NamedInput]:
        inputs = _all_inputs(self._call, _DEEPEST)
        if self._state is not None:
            return list(inputs)
        function = self._call.func
        module_globals = getattr(function, "__globals__", {})
        used_names = getattr(getattr(function, "__code__", None), "co_names", ())
        left_out = {f"captured {name}" for name in used_names if name in module_globals}
        return [(name, value) for name, value in inputs if name not in left_out]

    def changed(self) -> tuple[str, ...]:
        """The names of the inputs that changed during the call. They are its outputs, such as a
        list that it logs to.
        """
        inputs = self._current_inputs()
        are_immutable = all(type(value) in _IMMUTABLE for _, value in inputs)
        if are_immutable and _identities(inputs) == _identities(self._inputs_before):
            return ()  # this saves hashing them a second time
        before, after = self._digests_before, _digests(inputs)
        names = before.keys() | after.keys()
        return tuple(sorted(name for name in names if after.get(name) != before.get(name)))

    def changeable(self) -> tuple[str, ...]:
        """The names of the inputs that the call could change, if it was made elsewhere: mutable
        values, and the captured variables that a function could assign with ``nonlocal``.
        """
        is_lambda = getattr(self._call.func, "__name__", "") == "<lambda>"
        names = []
        for name, value in self._inputs_before:
            owner, _, variable = name.rpartition(".")
            is_assignable = variable.startswith("captured ") and (bool(owner) or not is_lambda)
            if is_assignable or not _is_hashable(value):
                names.append(name)
        return tuple(sorted(names))

    def digest(self, without: Collection[str]) -> bytes:
        """One digest of the inputs as they were before the call, ``without`` the named ones.

        If the call reads the state, that is digested as it is now, even after the call.
        """
        digests = {
            name: digest for name, digest in self._digests_before.items() if name not in without
        }
        has_agent = any(_is_agent(value) for _, value in _direct_inputs(self._call))
        reads_state = has_agent or (self._idempotent and not digests)
        if self._state and reads_state:
            digests["the state"] = _state_digest(self._state())
        return sha256(canonical(digests)).digest()[:16]


def _digests(inputs: list[NamedInput]) -> dict[str, bytes]:
    """By name, the digest of each input that holds data."""
    return {name: digest for name, value in inputs if (digest := _digest(value))}


def _is_hashable(value: Any) -> bool:
    """Unlike ``isinstance(value, Hashable)``, this looks into tuples and frozen objects."""
    try:
        hash(value)
    except _NOT_DATA:
        return False
    return True


def _identities(inputs: list[NamedInput]) -> list[tuple[str, int]]:
    return [(name, id(value)) for name, value in inputs]


def digest_of(*values: Any) -> str:
    """A short digest of the data in some values, as in the name of a function's call."""
    return sha256(b"\0".join(map(_digest, values))).hexdigest()[:8]


def without_inputs(name: str) -> str:
    """The name of a function's call without its digest or key, which a trace must not have."""
    return re.sub(r"[#~][^/]*", "", name, count=1)


def _all_inputs(call: partial[Any], depth: int) -> Iterator[NamedInput]:
    """The inputs of a call. A ``partial``, or a local function of the call's own module, is
    replaced by its inputs.

    A framework's functions are not searched: they capture ids and times, which differ when the same
    call is repeated.
    """
    module = getattr(call.func, "__module__", None)
    for name, value in _direct_inputs(call):
        if depth > 0 and (isinstance(value, partial) or _is_local(value, module)):
            for inner_name, inner_value in _all_inputs(partial(value), depth - 1):
                yield f"{name}.{inner_name}", inner_value
        else:
            yield name, value


def _is_local(value: Any, module: str | None) -> bool:
    """Whether a value is a lambda or a nested function of ``module``."""
    return type(value) is FunctionType and value.__module__ == module and "<" in value.__qualname__


def _direct_inputs(call: partial[Any]) -> Iterator[NamedInput]:
    """A call's arguments, and the variables that its function captures."""
    for index, value in enumerate(call.args):
        yield str(index), value
    yield from call.keywords.items()
    if type(call.func) is not FunctionType:
        return
    function = undecorated(call.func)  # a decorator's variables are not the program's
    if type(function) is FunctionType:
        for name, value in captured_by(function):
            yield f"captured {name}", value


def captured_by(function: FunctionType) -> Iterator[NamedInput]:
    """The variables that a function captures, with their names.

    These are its closure, the globals that a lambda uses, and the default arguments of a lambda or
    a nested function.
    """
    code = function.__code__
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # not assigned yet
            yield name, cell.cell_contents
    if code.co_name == "<lambda>":
        for name in code.co_names:
            if name in function.__globals__:
                yield name, function.__globals__[name]
    if "<" in code.co_qualname:  # "<lambda>" or "<locals>"
        for index, value in enumerate(function.__defaults__ or ()):
            yield str(index), value
        yield from (function.__kwdefaults__ or {}).items()


def _is_agent(value: Any) -> bool:
    """Whether a value gives access to an agent's state: a view of it, or the agent itself."""
    cls = type(value)
    return cls is StateView or (hasattr(cls, "effect") and hasattr(cls, "state"))


def _state_digest(state: StateView) -> bytes:
    parts = state.task, state.data, state.messages, state.execution_history
    return b"".join(map(_digest, parts))


def _digest(value: Any, depth: int = 0) -> bytes:
    """The digest of the data in a value; empty if it holds none."""
    if isinstance(value, str):
        return sha256(value.encode(errors="surrogatepass")).digest()
    if isinstance(value, bytes | bytearray):
        return sha256(bytes(value)).digest()
    if value is None or (type(value) in (int, bool) and abs(value) < 1 << 63):
        return sha256(canonical(value)).digest()
    if _is_agent(value):
        return b""  # `CallInputs.digest` decides whether its state counts
    types = Types.any().limited(_LARGEST_BYTES)
    with suppress(*_NOT_DATA):
        return sha256(canonical(types.store(value)[0])).digest()
    # The value cannot be stored as a whole. A part that occurs many times is hashed only once.
    parts = _parts(value) if depth < _DEEPEST else ()
    distinct = {id(part): part for part in parts}
    by_identity = {identity: _digest(part, depth + 1) for identity, part in distinct.items()}
    digests = [by_identity[id(part)] for part in parts]
    return sha256(canonical(digests)).digest() if any(digests) else b""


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
    numpy = sys.modules.get("numpy")  # no value is an array unless the program has imported it
    if numpy is not None and isinstance(value, numpy.ndarray):
        is_data = value.nbytes <= _LARGEST_BYTES and not value.dtype.hasobject
        return [value.shape, value.tobytes()] if is_data else ()
    return list(value) if isinstance(value, list | tuple | deque) else ()
