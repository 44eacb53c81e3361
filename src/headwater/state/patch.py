"""Patches: what a change does to a document, as a short list of operations.

An operation is a tuple; a path is a list of map keys (str) and list indexes (int, not negative),
the first of which names a field:

========================================== =====================================================
``(SET, path, value)``                     set a map's key, or replace a list's item
``(REMOVE, path)``                         remove a map's key, or a list's item
``(APPEND, path, value)``                  add a value at the end of the list at ``path``
``(SPLICE, path, index, count, values)``   replace ``count`` items of the list at ``path``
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
"""Stands for the value of a key that a map does not have."""
_ARRAYS = (list, tuple)
"""The types of an operation or a path: drafts make tuples, and MessagePack decodes to lists."""


class PatchError(ChangeRejected):
    """A patch that cannot be applied to the document; the document is as it was before."""


def encode_patch(ops: Sequence[Op]) -> bytes:
    """The packed form of operations, as a draft or a diff makes them.

    Raises `UnsupportedValue`, naming the path, for an unsupported value.
    """
    encodable = []
    for op in ops:
        code, path, *operands = packed_op(op)
        encodable.append((code, msgspec.Raw(pack(list(path))), *operands))
    return _encode(encodable)


def keys_in_place(old: dict[str, Any], new: dict[str, Any]) -> set[str]:
    """The keys that a patch can leave in place when it turns ``old`` into ``new``, order included.

    SET adds a key at the end, so all other keys have to be removed and set again.
    """
    # `in` consumes the iterator, so this takes keys for as long as they follow the old order.
    remaining = iter(old)
    return set(takewhile(lambda key: key in remaining, new))


def whole_patch(document: Document) -> bytes:
    """The packed patch that turns the empty document into ``document``."""
    return encode_patch([(SET, (name,), value) for name, value in document.items()])


def packed_op(op: Op) -> tuple[Any, ...]:
    """The operation with its value, which is its last part, packed. Raises like `encode_patch`."""
    code, path, *operands = op
    if operands:
        try:
            operands[-1] = msgspec.Raw(pack(operands[-1], path))
        except UnsupportedValue:
            if code == SPLICE:
                # Find the value again, so that the error names its index in the state's list.
                start, _, values = operands
                for index, value in enumerate(values, start):
                    pack(value, (*path, index))
            raise
    return code, path, *operands


def decode_patch(data: bytes) -> list[Op]:
    """The operations packed in ``data``, not validated: `apply_patch` does that.

    Raises `UndecodableRecord` where ``data`` is not a MessagePack array.
    """
    ops = decode_shallow(data)
    if type(ops) is not list:
        raise UndecodableRecord("a patch that is not an array")
    return [tuple(op) if type(op) is list else op for op in ops]


def apply_patch(document: Document, ops: Sequence[Op], own: set[int] | None = None) -> None:
    """Apply all operations in place and in order, or none of them.

    The result is deterministic: anything that `decode_patch` returns either applies or raises
    `PatchError`. Other exceptions come only from the process itself: `MemoryError`,
    `RecursionError`, or a signal's. After any exception, the document has its old values. Values
    are copied into the document, so the same operations can be applied to another one.

    With ``own``, the document shares its containers with readers, except the containers with these
    ids. A shared container is replaced by a shallow copy before it changes, and the copy's id is
    added to ``own``.
    """
    if type(ops) not in _ARRAYS:
        raise PatchError("a patch is a list of operations")
    if not document:  # `_restore` has cleared it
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
    """Copy the shared containers on the path of an operation.

    This changes no value, so it needs no undo entry. A stale id in ``own`` is harmless: a container
    that reuses the id is newer than every shared one.
    """
    node: Any = document
    with suppress(LookupError, TypeError):  # an invalid operation is reported when it is applied
        code, path = op[0], op[1]
        # APPEND and SPLICE change the container at their path, and the others change its parent.
        container_path = path if code in (APPEND, SPLICE) else path[:-1]
        for key in container_path:
            child = node[key]
            if type(child) is not dict and type(child) is not list:
                return
            if id(child) not in own:
                child = node[key] = child.copy()
                own.add(id(child))
            node = child


def _restore(document: Document, undo: Undo) -> None:
    """Roll back. If that fails too, empty the document, so that it cannot be used any further."""
    try:
        roll_back(undo)
    except BaseException:
        document.clear()  # better no state than half a change
        raise


def _put_scalar(document: Document, op: Any, undo: Undo) -> bool:
    """The fast path for the most frequent operation, which sets a scalar in a field's map.

    With all checks inlined, it takes less than half the time of `_apply`. For any other operation,
    it changes nothing and returns False.
    """
    if type(op) not in _ARRAYS or len(op) != 3:
        return False
    code, path, value = op
    if type(code) is not int or code != SET:
        return False
    if type(path) not in _ARRAYS or len(path) != 2:
        return False
    value_type = type(value)
    if value_type is str:
        if not value.isascii():  # it may have a lone surrogate, which `copy_value` refuses
            return False
    elif value_type not in SCALARS:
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
    applier, length = _APPLIERS[code]
    if len(op) != length:
        raise PatchError(f"operation {code} has {len(op)} parts, not {length}")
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
        # Undoing this puts the key back at the end. A state's hash ignores the order of keys.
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
"""Indexed by an operation's code: the function that applies it, and the length of its tuple."""


def _resolve(document: Document, path: Path) -> Any:
    """The value at a path. Raises `PatchError` if there is none."""
    node: Any = document
    for step in path:
        node_type = type(node)
        if node_type is dict and type(step) is str:
            node = node.get(step, MISSING)
            if node is not MISSING:
                continue
        elif node_type is list and type(step) is int and 0 <= step < len(node):
            node = node[step]
            continue
        raise PatchError(f"nothing exists at {_brief_path(path)}")
    return node


def _parent(document: Document, path: Path) -> tuple[Any, Any]:
    """The container that holds the path's last step, and that key or index."""
    key = path[-1]
    container = _resolve(document, path[:-1]) if len(path) > 1 else document
    container_type = type(container)
    if container_type is dict and type(key) is str:
        # Any map takes new keys, except the document itself.
        if container is not document or key in FIELD_TYPES:
            return container, key
    elif container_type is list and type(key) is int and 0 <= key < len(container):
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


# The undo log, which drafts use too. An entry is added before the edit that it undoes, and holds
# the old content. Undoing an edit that has not happened, or was undone already, does nothing. So an
# exception may come between any two steps.
#
# (UNSET, map or list, key, old)                 put ``old`` under the key; remove it for `MISSING`
# (UNSPLICE, list, index, count, old, old size)  replace ``count`` new items by the ``old`` items
# (REFILL, map or set, old)                      replace the whole content by ``old``
# (REINSERT, map, key, old, keys)                put a removed key back; move ``keys`` to the front
Undo = list[tuple[Any, ...]]
UNSET, UNSPLICE, REFILL, REINSERT = range(4)


def roll_back(undo: Undo) -> None:
    """Apply the undo entries, newest first. Each is removed only after it has been applied."""
    while undo:
        code, container, *operands = undo[-1]
        if code == UNSPLICE:
            index, count, old_items, old_size = operands
            # A splice that changes the length is in effect only while the length differs. Undoing
            # one that keeps the length can safely be repeated.
            if len(container) != old_size or count == len(old_items):
                container[index : index + count] = old_items
        elif code == UNSET:
            key, old = operands
            if old is MISSING:
                container.pop(key, None)
            else:
                container[key] = old
        elif code == REINSERT:
            key, old, first_keys = operands
            container[key] = old
            # Reordering empties the map. The entry becomes a REFILL first, so that an exception
            # cannot lose the content.
            undo[-1] = (REFILL, container, dict.fromkeys(first_keys) | container)
            continue
        else:  # REFILL
            container.clear()
            container.update(operands[0])
        undo.pop()
