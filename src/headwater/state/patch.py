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

Format 5 has four more:

========================================== =====================================================
``(EDIT, path, ops)``                      patch the tuple at ``path``, such as an object, as if
                                           it were a list; the paths of ``ops`` begin there
``(MEMBERS, path, removed, added)``        change a set or frozenset; both operands are sets
``(ARRANGE, path, runs)``                  reorder a list or map; see `positions_in`
``(REWRITE, path, index, count, text)``    replace ``count`` characters of a text, or bytes
========================================== =====================================================

Packed, a patch is a MessagePack array of such arrays, values as in `headwater.state.values.codec`.
No path leads into a set or a tuple, and no container inside a tuple is changed in place. A field
cannot be removed, and keeps its type.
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
    UnsupportedFormat,
    UnsupportedValue,
    format_path,
)
from headwater.state.model import FIELD_TYPES, Document
from headwater.state.undo import (
    MISSING,
    REFILL,
    UNMEMBERS,
    UNSET,
    UNSPLICE,
    UNTEXT,
    Undo,
    roll_back,
)
from headwater.state.values.codec import SCALARS, copy_value, decode_shallow, pack
from headwater.state.values.members import member_of

SET, REMOVE, APPEND, SPLICE, TEXT, EDIT, MEMBERS, ARRANGE, REWRITE = range(9)

BASIC_FORMAT = 4
"""The newest data format whose operations end with TEXT."""
EDIT_FORMAT = 5
"""The data format that has the operations from EDIT on."""

TEXT_FROM = 64
"""For text of at least this many characters, an addition at its end is recorded as TEXT. A
draft also does so for shorter text that it extends for the second time in a row.
"""

Op = tuple[Any, ...]
Path = Sequence[PathItem]

_encode = msgspec.msgpack.Encoder().encode
_ARRAYS = (list, tuple)
"""The types of an operation or a path: drafts make tuples, and MessagePack decodes to lists."""
_ON_CONTAINERS = (APPEND, SPLICE, MEMBERS, ARRANGE)
"""The operations that change the container at their path. The others change its parent."""


class _Coded(msgspec.Struct, array_like=True):
    """An operation of which only the code is decoded."""

    code: int


_decode_codes = msgspec.msgpack.Decoder(list[_Coded]).decode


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


def patch_format(patch: bytes | memoryview) -> int:
    """The oldest data format, from `BASIC_FORMAT` on, that has all operations of a packed patch."""
    try:
        ops = _decode_codes(patch)
    except msgspec.DecodeError, RecursionError:  # it applies in no format
        return BASIC_FORMAT
    for op in ops:
        if op.code >= EDIT:
            return EDIT_FORMAT
    return BASIC_FORMAT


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
    """The operation with its values packed. Raises like `encode_patch`."""
    code, path, *operands = op
    if code == EDIT:
        return code, path, msgspec.Raw(encode_patch(operands[0]))
    if code == MEMBERS:
        return code, path, *(msgspec.Raw(pack(members, path)) for members in operands)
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
    `PatchError`. Other exceptions come only from the process itself: `UnsupportedFormat` for an
    operation that this release does not know, `MemoryError`, `RecursionError`, or a signal's. After
    any exception, the document has its old values. Values are copied into the document, so the
    same operations can be applied to another one.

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


def _unshare(node: Any, op: Any, own: set[int]) -> None:
    """Copy the shared containers on the path of an operation, which begins at ``node``.

    This changes no value, so it needs no undo entry. A stale id in ``own`` is harmless: a container
    that reuses the id is newer than every shared one.
    """
    with suppress(LookupError, TypeError):  # an invalid operation is reported when it is applied
        code, path = op[0], op[1]
        container_path = path if code in _ON_CONTAINERS else path[:-1]
        for key in container_path:
            child = node[key]
            if type(child) not in (dict, list, set):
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
    if type(code) is not int or code < 0:
        raise PatchError(f"no such operation: {_brief(code)}")
    if code >= len(_APPLIERS):
        # A newer release may apply it, so counting it as inapplicable could give a wrong state.
        raise UnsupportedFormat(
            f"a change has the operation {_brief(code)}, which this release does not know: "
            "upgrade headwater"
        )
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
    container, key, value = _located(document, path)
    if type(value) is not str or type(text) is not str:
        raise PatchError(f"{format_path(path)} and the text to append must both be str")
    undo.append((UNTEXT, container, key, len(value)))
    # Python extends a text without a copy if a local variable is its only reference. No call comes
    # between these lines, so no other thread meets the None.
    try:
        container[key] = None
        value += text
        container[key] = value
    except BaseException:
        container[key] = value
        raise


def _edit(document: Document, path: Path, op: Op, undo: Undo) -> None:
    container, key, old = _located(document, path)
    if type(old) is not tuple or type(op[2]) not in _ARRAYS:
        raise PatchError(f"{format_path(path)} must be a tuple, and its edit a list of operations")
    undo.append((UNSET, container, key, old))
    items = container[key] = list(old)
    own: set[int] = set()
    for inner in op[2]:
        if type(inner) not in _ARRAYS or len(inner) < 2 or type(inner[1]) not in _ARRAYS:
            raise PatchError(f"not an operation: {_brief(inner)}")
        code, inner_path, *operands = inner
        if not inner_path and type(code) is int and code in (SET, REMOVE):
            raise PatchError(f"an edit of {format_path(path)} cannot replace or remove it")
        _unshare(items, inner, own)
        _apply(document, (code, (*path, *inner_path), *operands), undo)
    container[key] = tuple(items)


def _members(document: Document, path: Path, op: Op, undo: Undo) -> None:
    container, key, target = _located(document, path)
    _, _, named, added = op
    if type(target) not in (set, frozenset) or type(named) is not set or type(added) is not set:
        raise PatchError(f"{format_path(path)} and the members to remove and add must be sets")
    named, added = copy_value(named, path), copy_value(added, path)
    if not named <= target or not named >= added & target:
        raise PatchError(f"{format_path(path)} lacks a member to remove, or has one to add")
    if type(target) is frozenset:
        undo.append((UNSET, container, key, target))
        container[key] = target - named | added
    else:
        undo.append((UNMEMBERS, target, {member_of(target, each) for each in named}, added))
        target -= named
        target |= added


def _arrange(document: Document, path: Path, op: Op, undo: Undo) -> None:
    target = _resolve(document, path)
    if type(target) is not list and type(target) is not dict:
        raise PatchError(f"{format_path(path)} is neither a list nor a map")
    size = len(target)
    positions = positions_in(op[2], size)
    if type(target) is list:
        old_items = target.copy()
        undo.append((UNSPLICE, target, 0, size, old_items, size))
        target[:] = [old_items[position] for position in positions]
    elif type(target) is dict:
        entries = list(target.items())
        arranged = dict([entries[position] for position in positions])
        undo.append((REFILL, target, target.copy()))
        target.clear()
        target.update(arranged)


def positions_in(runs: Any, size: int) -> list[int]:
    """For each new position in a container, the old one. Raises `PatchError` unless ``runs`` names
    each of ``size`` positions once.

    ``runs`` has the first and the last old position of each stretch, which may lead backwards. So
    ``[3, 5, 2, 0]`` stands for 3, 4, 5, 2, 1, 0.
    """
    positions: list[int] = []
    if type(runs) is list and len(runs) % 2 == 0:
        for first, last in zip(runs[::2], runs[1::2], strict=True):
            are_positions = all(type(each) is int and 0 <= each < size for each in (first, last))
            if not are_positions or len(positions) >= size:
                break
            positions += range(first, last + 1) if first <= last else range(first, last - 1, -1)
        else:
            if len(positions) == size == len(set(positions)):
                return positions
    raise PatchError(f"not an order of {size} items")


def _rewrite(document: Document, path: Path, op: Op, undo: Undo) -> None:
    container, key, old = _located(document, path)
    _, _, index, count, text = op
    if type(old) not in (str, bytes) or type(text) is not type(old):
        raise PatchError(f"{format_path(path)} and its new part must both be str, or both bytes")
    are_integers = type(index) is int and type(count) is int
    if not are_integers or not 0 <= index <= index + count <= len(old):
        raise PatchError(f"{format_path(path)} has the length {len(old)}; the part is out of range")
    undo.append((UNSET, container, key, old))
    container[key] = old[:index] + copy_value(text, path) + old[index + count :]


_APPLIERS: list[tuple[Callable[[Document, Path, Op, Undo], None], int]] = [
    (_set, 3),
    (_remove, 2),
    (_append, 3),
    (_splice, 5),
    (_text, 3),
    (_edit, 3),
    (_members, 4),
    (_arrange, 3),
    (_rewrite, 5),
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


def _located(document: Document, path: Path) -> tuple[Any, Any, Any]:
    """`_parent`, and the value at the path. That is None for a key that the map lacks."""
    container, key = _parent(document, path)
    return container, key, container.get(key) if type(container) is dict else container[key]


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
