"""Patches: what a change does to a document, as a short list of operations.

An operation is a tuple; a path is a list of map keys (str) and list indexes (int, not negative),
the first of which names a field:

========================================== =====================================================
``(SET, path, value)``                     put a value under a map's key, or in a list's place
``(REMOVE, path)``                         take a key out of a map, or a place out of a list
``(APPEND, path, value)``                  add a value at the end of the list at ``path``
``(SPLICE, path, index, count, values)``   replace ``count`` places of the list at ``path``
``(TEXT, path, text)``                     add to the end of the text at ``path``
========================================== =====================================================

Packed, a patch is a MessagePack array of such arrays, values as in `headwater.state.values.codec`.
Sets and tuples are values as a whole: no path leads into them. A field cannot be removed, and
keeps its type.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Any

import msgspec

from headwater.errors import (
    ChangeRejected,
    InvalidState,
    PathItem,
    UndecodableRecord,
    UnsupportedValue,
    format_path,
)
from headwater.state.model import FIELD_TYPES, Document
from headwater.state.values.codec import SCALARS, copy_value, decode_shallow, pack

SET, REMOVE, APPEND, SPLICE, TEXT = range(5)

TEXT_FROM = 64
"""For text of at least this many characters, an addition at its end is recorded as TEXT. A
draft also does so for shorter text that it extends for the second time in a row.
"""

Op = tuple[Any, ...]
Path = Sequence[PathItem]

_encode = msgspec.msgpack.Encoder().encode
MISSING = object()
_ARRAYS = (list, tuple)


class PatchError(ChangeRejected):
    """A patch that cannot be applied to the document; the document is as it was before."""


def encode_patch(ops: Sequence[Op]) -> bytes:
    """The packed form of operations, as a draft or a diff makes them.

    Raises `UnsupportedValue`, naming the path, for an unsupported value.
    """
    packed = map(packed_op, ops)
    return _encode([(code, msgspec.Raw(pack(list(path))), *rest) for code, path, *rest in packed])


def keys_in_place(old: dict[str, Any], new: dict[str, Any]) -> set[str]:
    """The keys that can stay where they are while ``old`` becomes ``new``, order included.

    SET adds a key at the end, so all others have to be removed and set again.
    """
    remaining = iter(old)
    return set(takewhile(lambda key: key in remaining, new))


def whole_patch(document: Document) -> bytes:
    """The packed patch that turns the empty document into ``document``."""
    return encode_patch([(SET, (name,), value) for name, value in document.items()])


def packed_op(op: Op) -> tuple[Any, ...]:
    """An operation whose value is packed. Raises as `encode_patch`."""
    code, path, *rest = op
    if rest:
        try:
            rest[-1] = msgspec.Raw(pack(rest[-1], path))
        except UnsupportedValue:
            if code == SPLICE:
                # Named by where it would stand, not by its place among the new values.
                for i, value in enumerate(rest[-1], start=rest[0]):
                    pack(value, (*path, i))
            raise
    return code, path, *rest


def decode_patch(data: bytes) -> list[Op]:
    """The operations packed in ``data``, not validated: `apply_patch` does that.

    Raises `UndecodableRecord` where ``data`` is not a MessagePack array.
    """
    ops = decode_shallow(data)
    if type(ops) is not list:
        raise UndecodableRecord("a patch that is not an array")
    return [tuple(op) if type(op) is list else op for op in ops]


def apply_patch(document: Document, ops: Sequence[Op], own: set[int] | None = None) -> None:
    """Apply all operations, in place and in order, or none.

    Total and deterministic: whatever `decode_patch` returned either applies or raises `PatchError`
    and leaves the document's values as they were. So does any other exception, which only the
    process itself can cause: `MemoryError`, `RecursionError`, one from a signal. Values are copied
    into the document, so the same operations can be applied to another one.

    With ``own``, the document shares its containers with readers, except those with these ids.
    A shared one is replaced by a shallow copy before it changes, whose id is added.
    """
    if type(ops) not in _ARRAYS:
        raise PatchError("a patch is a list of operations")
    if not document:
        raise InvalidState("a change to this state could not be undone; recover it again", "fields")
    undo: Undo = []
    try:
        for op in ops:
            if own is not None:
                _unshare(document, op, own)
            if not _put_scalar(document, op, undo):
                _apply(document, op, undo)
    except BaseException as error:
        _restore(document, undo)
        if isinstance(error, UnsupportedValue):
            raise PatchError(str(error)) from None
        raise


def _unshare(document: Document, op: Any, own: set[int]) -> None:
    """Copy the shared containers on the path of an operation. That changes no value, so it needs
    no undoing. A stale id is harmless: whatever reuses it is newer than all that is shared.
    """
    node: Any = document
    with suppress(LookupError, TypeError):  # applying it says what is wrong
        for key in op[1] if op[0] in (APPEND, SPLICE) else op[1][:-1]:
            child = node[key]
            if type(child) is not dict and type(child) is not list:
                return
            if id(child) not in own:
                child = node[key] = child.copy()
                own.add(id(child))
            node = child


def _restore(document: Document, undo: Undo) -> None:
    try:
        roll_back(undo)
    except BaseException:
        document.clear()  # better no state than half a change
        raise


def _put_scalar(document: Document, op: Any, undo: Undo) -> bool:
    """Apply an operation that puts a scalar into a field's map: the most frequent one, in less than
    half of the time. False, and nothing has changed, for any other operation.
    """
    if type(op) not in _ARRAYS or len(op) != 3:
        return False
    code, path, value = op
    if type(code) is not int or code != SET or type(path) not in _ARRAYS or len(path) != 2:
        return False
    kind = type(value)
    if not value.isascii() if kind is str else kind not in SCALARS:  # see `copy_value`
        return False
    name, key = path
    container = document.get(name) if type(name) is str else None
    if type(container) is not dict or type(key) is not str:
        return False
    undo.append((UNSET, container, key, container.get(key, MISSING)))
    container[key] = value
    return True


def _apply(document: Document, op: Op, undo: Undo) -> None:
    if type(op) not in _ARRAYS or len(op) < 2:
        raise PatchError(f"not an operation: {_brief(op)}")
    code, path = op[0], op[1]
    if type(code) is not int or not 0 <= code < len(_APPLIERS):
        raise PatchError(f"no such operation: {_brief(code)}")
    applier, size = _APPLIERS[code]
    if len(op) != size:
        raise PatchError(f"operation {code} has {len(op)} parts, not {size}")
    if type(path) not in _ARRAYS or not path:
        raise PatchError(f"not a path: {_brief(path)}")
    applier(document, path, op, undo)


def _set(document: Document, path: Path, op: Op, undo: Undo) -> None:
    value = op[2]
    container, key = _parent(document, path)
    if container is document:
        types = FIELD_TYPES[key]
        if types is not None and type(value) not in types:
            raise PatchError(f"{key} cannot hold a value of type {type(value).__name__}")
    value = copy_value(value, path)
    if type(container) is dict:
        undo.append((UNSET, container, key, container.get(key, MISSING)))
    else:
        undo.append((UNSET, container, key, container[key]))
    container[key] = value


def _remove(document: Document, path: Path, op: Op, undo: Undo) -> None:
    container, key = _parent(document, path)
    if container is document:
        raise PatchError(f"{key} is a field, which cannot be removed")
    if type(container) is dict:
        if key not in container:
            raise PatchError(f"{format_path(path)} does not exist, so it cannot be removed")
        undo.append((UNSET, container, key, container[key]))
    else:
        undo.append((UNSPLICE, container, key, 0, [container[key]], len(container)))
    del container[key]


def _append(document: Document, path: Path, op: Op, undo: Undo) -> None:
    target = _list_at(document, path)
    size = len(target)
    value = copy_value(op[2], (*path, size))
    undo.append((UNSPLICE, target, size, 1, [], size))
    target.append(value)


def _splice(document: Document, path: Path, op: Op, undo: Undo) -> None:
    target = _list_at(document, path)
    _, _, index, count, values = op
    if type(index) is not int or type(count) is not int or type(values) is not list:
        raise PatchError("a splice needs two integers and a list")
    end = index + count
    if index < 0 or count < 0 or end > len(target):
        raise PatchError(f"{format_path(path)} has {len(target)} items; the splice is out of range")
    values = copy_value(values, path)
    undo.append((UNSPLICE, target, index, len(values), target[index:end], len(target)))
    target[index:end] = values


def _text(document: Document, path: Path, op: Op, undo: Undo) -> None:
    text = op[2]
    container, key = _parent(document, path)
    old = container.get(key) if type(container) is dict else container[key]
    if type(old) is not str or type(text) is not str:
        raise PatchError(f"{format_path(path)} and the text to append must both be str")
    undo.append((UNSET, container, key, old))
    container[key] = old + text


_APPLIERS: list[tuple[Callable[[Document, Path, Op, Undo], None], int]] = [
    (_set, 3),
    (_remove, 2),
    (_append, 3),
    (_splice, 5),
    (_text, 3),
]


def _resolve(document: Document, path: Path) -> Any:
    node: Any = document
    for item in path:
        kind = type(node)
        if kind is dict and type(item) is str:
            node = node.get(item, MISSING)
            if node is not MISSING:
                continue
        elif kind is list and type(item) is int and 0 <= item < len(node):
            node = node[item]
            continue
        raise PatchError(f"nothing exists at {_brief_path(path)}")
    return node


def _parent(document: Document, path: Path) -> tuple[Any, Any]:
    """The container at the end of the path, and the key or index in it."""
    key = path[-1]
    container = _resolve(document, path[:-1]) if len(path) > 1 else document
    kind = type(container)
    if kind is dict and type(key) is str and (container is not document or key in FIELD_TYPES):
        return container, key
    if kind is list and type(key) is int and 0 <= key < len(container):
        return container, key
    raise PatchError(f"no such key or index: {_brief_path(path)}")


def _list_at(document: Document, path: Path) -> list[Any]:
    target = _resolve(document, path)
    if type(target) is not list:
        raise PatchError(f"{format_path(path)} is not a list")
    return target


def _brief_path(path: Path) -> str:
    return format_path([_brief(item) for item in path[:10]])


def _brief(value: Any) -> str:
    """A short description of an invalid value, the same on every machine."""
    if type(value) is str:
        return value[:40]
    if type(value) is int and value.bit_length() < 64:
        return str(value)
    return f"<{type(value).__name__}>"


# Undoing, shared with drafts. An entry is noted before the change that it undoes, and says what was
# there: undoing what has not happened, or has been undone already, does nothing. So an exception
# may come between any two steps.
#
# (UNSET, map or list, key, old)                    the value under a key, or `MISSING`
# (UNSPLICE, list, index, count, old, old size)     ``old`` in place of ``count`` new items
# (REFILL, map or set, old)                         all that it held
# (REINSERT, map, key, old, keys)                   a removed value; ``keys`` were the first ones
Undo = list[tuple[Any, ...]]
UNSET, UNSPLICE, REFILL, REINSERT = range(4)


def roll_back(undo: Undo) -> None:
    """Apply the undo entries, newest first, and remove them."""
    while undo:
        kind, container, *rest = undo[-1]
        if kind == UNSPLICE:
            index, count, old, size = rest
            if len(container) != size or count == len(old):
                container[index : index + count] = old
        elif kind == UNSET:
            key, old = rest
            if old is MISSING:
                container.pop(key, None)
            else:
                container[key] = old
        elif kind == REINSERT:
            key, old, first = rest
            container[key] = old
            undo[-1] = (REFILL, container, dict.fromkeys(first) | container)
            continue
        else:
            container.clear()
            container.update(rest[0])
        undo.pop()
