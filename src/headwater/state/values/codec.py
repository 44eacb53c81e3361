"""Values that a document can hold, and their lossless MessagePack form.

An application's other values are converted to these by `headwater.state.values.conversion`.

Supported are None, bool, int of any size, float (NaN and its bits, infinities, -0.0), str, bytes,
datetime (naive, with a fixed offset, or with a ZoneInfo), date, UUID, Decimal, tuple, set,
frozenset, list, and dict with str keys, in any nesting down to `MAX_DEPTH`. Types are exact: a
subclass (an IntEnum, a namedtuple, an OrderedDict) would come back as its base, so it is refused.

What MessagePack has no form for is an extension:

==== ========= ==============================================================================
code type      payload
==== ========= ==============================================================================
1    int       beyond 64 bits: two's complement, big-endian, as few bytes as possible
2    tuple     a MessagePack array
3    set       a MessagePack array, elements sorted by their packed bytes
4    frozenset like 3
5    datetime  ``[text, fold, zone]``: ISO text with microseconds and without offset; zone is nil,
               the offset in microseconds, ``[offset, name]``, or ``[key, offset]`` of an IANA zone
6    date      ISO text
7    UUID      16 bytes
8    Decimal   text as in the General Decimal Arithmetic specification (``-0``, ``1E+5``, ``sNaN``)
==== ========= ==============================================================================

Packing keeps the order of maps. The canonical form differs from the packed one in this alone, that
maps are sorted by key (code points, which is also the order of the UTF-8 bytes): equal states have
equal canonical bytes, and ``1``, ``1.0`` and ``True``, or ``0.0`` and ``-0.0``, stay distinct.

Which bytes are a value depends on the bytes alone. A shortage of memory or stack raises
`MemoryError` or `RecursionError`; it is never taken for a fault in the data.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.msgpack import Ext

from headwater.errors import PathItem, UndecodableRecord, UnsupportedValue, format_path
from headwater.state.values import scalars
from headwater.state.values.scalars import Refused

MAX_DEPTH = 100
"""The deepest nesting of containers, including the document; deeper values are refused.

Far from Python's recursion limit, so that what one process can pack, any other can unpack.
"""


TOO_DEEP = f"nested deeper than {MAX_DEPTH} levels, or cyclic"
SCALARS = frozenset({type(None), bool, int, float, str, bytes})
_STR_ONLY = frozenset({str})
_SUPPORTED = "None, bool, int, float, str, bytes, datetime, date, UUID, Decimal, tuple, set, \
frozenset, list, dict with str keys"

_Encode = Callable[[Any], bytes]
_encode: _Encode = msgspec.msgpack.Encoder().encode
_encode_sorted: _Encode = msgspec.msgpack.Encoder(order="sorted").encode
# What msgspec raises for a simple value that needs the slow path: a large int, a lone surrogate.
_TOO_SIMPLE = (OverflowError, UnicodeEncodeError)


def pack(value: Any, path: Sequence[PathItem] = ()) -> bytes:
    """The value as MessagePack, maps in their own order.

    ``path`` is where the value stands in its document, for errors and for the depth limit.
    Raises `UnsupportedValue`, naming the path, for an unsupported value.
    """
    return _pack(value, path, _encode)


def canonical(value: Any, path: Sequence[PathItem] = ()) -> bytes:
    """The value as MessagePack, maps sorted by key: equal for equal values, and only for them.

    ``path`` and errors as for `pack`.
    """
    return _pack(value, path, _encode_sorted)


def unpack(data: bytes) -> Any:
    """The value that `pack` or `canonical` made ``data`` from.

    Raises `UndecodableRecord` for any other bytes; whatever it returns can be packed again.
    """
    value = decode(data)
    try:
        _check(value, 0)
    except Refused as error:
        raise UndecodableRecord(f"a value of an unsupported type or shape: {error}") from None
    return value


def copy_value(value: Any, path: Sequence[PathItem] = ()) -> Any:
    """A deep copy that shares nothing mutable with ``value``.

    Raises `UnsupportedValue`, naming the path, for an unsupported value.
    """
    kind = type(value)
    if kind is str:
        if value.isascii():  # without a lone surrogate, for which others are packed
            return value
    elif kind in SCALARS:
        return value
    return copy_and_pack(value, path)[0]


def copy_stored(value: Any) -> Any:
    """:func:`copy_value` for a part of a document, which needs no check. It shares the texts."""
    if type(value) is dict:
        copied: Any = value.copy()
        items: Any = value.items()
    elif type(value) is list:
        copied, items = value.copy(), enumerate(value)
    else:
        return copy_value(value)
    for key, item in items:
        if type(item) not in SCALARS:
            copied[key] = copy_stored(item)
    return copied


def copy_and_pack(value: Any, path: Sequence[PathItem] = ()) -> tuple[Any, bytes]:
    """A deep copy and the packed form, checked and made together.

    Raises `UnsupportedValue`, naming the path, for an unsupported value.
    """
    kind = type(value)
    try:
        if kind in SCALARS:
            return value, _encode(value)
        if _is_flat(value, kind) and len(path) < MAX_DEPTH:
            copied = value.copy()
            return copied, _encode(copied)
    except _TOO_SIMPLE:
        pass
    packed = pack(value, path)
    try:
        return decode(packed), packed
    except UndecodableRecord:
        # Python keeps datetimes apart in a set if one of them is in an hour that a clock change
        # skips or repeats; by their offsets they may be the same moment.
        reason = "a set holds the same moment twice, in different time zones"
        raise UnsupportedValue(f"{format_path(path)} cannot be stored: {reason}", path) from None


def same(one: Any, other: Any) -> bool:
    """Equal in every value and every type; NaN is the same as a NaN of the same bits.

    Raises `UnsupportedValue` for an unsupported value.
    """
    kind = type(one)
    if kind is not type(other):
        return False
    if one is other:
        return True
    if kind is float or kind not in SCALARS:
        return canonical(one) == canonical(other)
    return bool(one == other)


def heaviest(value: Any) -> tuple[PathItem, ...]:
    """The path of the part that makes up most of a supported value: the one to name as too large.

    Goes down as long as one part holds more than half of what holds it.
    """
    path: tuple[PathItem, ...] = ()
    size = len(pack(value))
    while type(value) in (dict, list) and value:
        parts = value.items() if type(value) is dict else enumerate(value)
        part_size, key = max(((len(pack(part)), key) for key, part in parts), key=lambda p: p[0])
        if part_size * 2 <= size:
            break
        path, value, size = (*path, key), value[key], part_size
    return path


def decode(data: bytes | memoryview) -> Any:
    """Like `unpack`, without the check for maps with keys other than text and for depth.

    For bytes whose values are checked later, or that this process has packed. Raises
    `UndecodableRecord`.
    """
    try:
        return _decode(data)
    except MemoryError, RecursionError:
        # Bytes that claim a huge size or depth cause these too, on some machines.
        if _is_well_formed(data):
            raise
        reason = "cut short, or nested too deeply"
        raise UndecodableRecord(f"not the packed form of a value: {reason}") from None
    except Exception as error:
        # Rubbish can make any of the parsers behind the hook raise nearly anything.
        raise UndecodableRecord(f"not the packed form of a value: {error}") from error


def decode_shallow(data: bytes) -> Any:
    """`decode` for a patch. Its depth is counted first, because a repeated key can hide a deep
    value from later checks.
    """
    try:
        return decode(shallow(data))
    except msgspec.DecodeError as error:
        raise UndecodableRecord(f"not the packed form of a value: {error}") from None


def _pack(value: Any, path: Sequence[PathItem], encode: _Encode) -> bytes:
    level = len(path)
    try:
        if _is_simple(value, level):
            return encode(value)
        return encode(_prepare(value, level, encode, False))
    except _TOO_SIMPLE:
        pass
    except Refused as error:
        raise _unsupported(error, path) from None
    try:
        return encode(_prepare(value, level, encode, True))
    except Refused as error:
        raise _unsupported(error, path) from None


def _unsupported(error: Refused, path: Sequence[PathItem]) -> UnsupportedValue:
    where = (*path, *reversed(error.path))
    return UnsupportedValue(f"{format_path(where)} cannot be stored: {error.reason}", where)


def _is_flat(value: Any, kind: type) -> bool:
    """Whether it is a map with keys of text, or a list, that holds nothing but scalars."""
    if kind is dict:
        items = value.values()
        return _STR_ONLY.issuperset(map(type, value)) and SCALARS.issuperset(map(type, items))
    return kind is list and SCALARS.issuperset(map(type, value))


def _is_simple(value: Any, level: int) -> bool:
    """Whether msgspec's own encoding is right for it: nothing but scalars, lists and dicts."""
    kind = type(value)
    if kind is dict:
        if not _STR_ONLY.issuperset(map(type, value)):
            return False
        items = value.values()
    elif kind is list:
        items = value
    else:
        return kind in SCALARS
    if level >= MAX_DEPTH:
        return False
    if SCALARS.issuperset(map(type, items)):
        return True
    level += 1
    for item in items:
        kind = type(item)
        if kind is dict or kind is list:
            if (item or level >= MAX_DEPTH) and not _is_simple(item, level):
                return False
        elif kind not in SCALARS:
            return False
    return True


def _check(value: Any, level: int) -> None:
    """Raise `Refused` if a decoded value is nested too deeply, or has a key that is not a str."""
    kind = type(value)
    if kind in SCALARS or kind in scalars.PACKERS:
        return
    if level >= MAX_DEPTH:
        raise Refused(TOO_DEEP)
    items = value
    if kind is dict:
        if not _STR_ONLY.issuperset(map(type, value)):
            raise Refused("a map with a key that is not a str")
        items = value.values()
    if not SCALARS.issuperset(map(type, items)):
        for item in items:
            _check(item, level + 1)


def _prepare(value: Any, level: int, encode: _Encode, strict: bool) -> Any:
    """The value with extensions in place of what msgspec would encode otherwise, or not at all.

    Not ``strict``, it leaves flat containers to msgspec, which raises `_TOO_SIMPLE` where an
    integer or a text in them needs a closer look.
    """
    kind = type(value)
    if kind in SCALARS:
        if strict and kind is int and not -(2**63) <= value < 2**64:
            return scalars.pack_big_int(value)
        return scalars.check_text(value) if strict and kind is str else value
    packer = scalars.PACKERS.get(kind)
    if packer is not None:
        return packer(value)
    container = _CONTAINERS.get(kind)
    if container is None:
        name = f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins.")
        raise Refused(f"type {name} is not one of {_SUPPORTED}")
    if level >= MAX_DEPTH:
        raise Refused(TOO_DEEP)
    return container(value, level + 1, encode, strict)


def _prepare_dict(value: dict[Any, Any], level: int, encode: _Encode, strict: bool) -> Any:
    if not strict and _is_flat(value, dict):
        return value
    prepared = {}
    for key, item in value.items():
        if type(key) is not str:
            raise Refused(f"a map with a key of type {type(key).__name__}, not str")
        if strict:
            scalars.check_text(key)
        try:
            prepared[key] = _prepare(item, level, encode, strict)
        except Refused as error:
            error.path.append(key)
            raise
    return prepared


def _prepare_list(value: Sequence[Any], level: int, encode: _Encode, strict: bool) -> Any:
    if not strict and SCALARS.issuperset(map(type, value)):
        return value
    prepared = []
    for index, item in enumerate(value):
        try:
            prepared.append(_prepare(item, level, encode, strict))
        except Refused as error:
            error.path.append(index)
            raise
    return prepared


def _prepare_tuple(value: tuple[Any, ...], level: int, encode: _Encode, strict: bool) -> Any:
    return Ext(scalars.TUPLE, encode(_prepare_list(value, level, encode, strict)))


def _prepare_set(value: Any, level: int, encode: _Encode, strict: bool) -> Any:
    code = scalars.SET if type(value) is set else scalars.FROZENSET
    elements = sorted(encode(_prepare(item, level, encode, strict)) for item in value)
    return Ext(code, _encode([msgspec.Raw(element) for element in elements]))


_CONTAINERS: dict[type, Callable[[Any, int, _Encode, bool], Any]] = {
    dict: _prepare_dict,
    list: _prepare_list,
    tuple: _prepare_tuple,
    set: _prepare_set,
    frozenset: _prepare_set,
}


def _unpack_tuple(data: memoryview, decode: Callable[[memoryview], Any]) -> tuple[Any, ...]:
    items = decode(data)
    if type(items) is not list:
        raise ValueError("an extension without its array")
    return tuple(items)


def _unpack_set(data: memoryview, kind: type[Any]) -> Any:
    items = _unpack_tuple(data, _decode_element)
    value = kind(items)
    if len(value) != len(items):
        raise ValueError("a set with the same element twice")
    return value


def _unpack_extension(code: int, data: memoryview) -> Any:
    if code == scalars.TUPLE:
        return _unpack_tuple(data, _decode)
    if code == scalars.SET:
        return _unpack_set(data, set)
    if code == scalars.FROZENSET:
        return _unpack_set(data, frozenset)
    unpacker = scalars.UNPACKERS.get(code)
    if unpacker is None:
        raise ValueError(f"unknown extension {code}")
    return unpacker(bytes(data))


def _unpack_in_set(code: int, data: memoryview) -> Any:
    if code == scalars.TUPLE:
        return _unpack_tuple(data, _decode_element)
    if code == scalars.DATETIME:
        return scalars.unpack_element_datetime(bytes(data))
    return _unpack_extension(code, data)


_decode = msgspec.msgpack.Decoder(ext_hook=_unpack_extension).decode
_split = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_decode_element = msgspec.msgpack.Decoder(ext_hook=_unpack_in_set).decode


def shallow(data: bytes) -> bytes:
    """The bytes, for a decoder whose verdict must not depend on the interpreter's stack. Raises
    ``msgspec.DecodeError`` if they are nested deeper than any value or patch may be.
    """
    if len(data) >= _DEEPEST and _may_be_deep(data) and not _is_well_formed(data):
        raise msgspec.DecodeError("cut short, or nested too deeply")
    return data


def _may_be_deep(data: bytes) -> bool:
    """Saves visiting each item: every level takes a byte, so only long items can be deep."""
    if len(data) < _SCANNED_BYTES:
        return len(bytes(data).translate(None, _NEVER_OPENS)) >= _DEEPEST
    long, short = [memoryview(data)], _DEEPEST - _USUAL_LEVELS - 1
    with suppress(msgspec.DecodeError, RecursionError):
        for _ in range(_USUAL_LEVELS):
            long = [memoryview(n) for each in long for n in _items_of(each) if len(n) > short]
            if not long:
                return False
    return True


def _items_of(data: memoryview) -> list[msgspec.Raw]:
    at, count = _next_item(data, 0)
    return _split(b"\xdd" + min(count, len(data)).to_bytes(4) + data[at:]) if count else []


def split_array(data: bytes | memoryview) -> list[bytes]:
    """The items of a packed array, however deep they are. Raises ``msgspec.DecodeError``."""
    with suppress(RecursionError):
        return [bytes(raw) for raw in _split(data)]
    (at, count), items, missing = _next_item(data, 0), list[bytes](), 0
    while len(items) < count and at < len(data):
        start, missing = at, 1
        while missing and at < len(data):
            at, held = _next_item(data, at, ())
            missing += held - 1
        items.append(bytes(data[start:at]))
    if missing or len(items) < count or at != len(data):
        raise msgspec.DecodeError("not one whole array")
    return items


def _is_well_formed(data: bytes | memoryview) -> bool:
    """Whether ``data`` holds as many bytes as it claims, and is nested about as values may be.

    Needs neither stack nor memory, whatever the bytes claim.
    """
    at, size = 0, len(data)
    missing = [1]  # items that each open container still lacks
    while missing:
        if missing[-1] == 0:
            missing.pop()
            continue
        if at >= size or len(missing) > _DEEPEST:
            return False
        missing[-1] -= 1
        at, items = _next_item(data, at)
        if items:
            missing.append(items)
    return at == size


# A tuple has two levels, the extension and its array. A patch puts two more around a value.
# The rest is a margin.
_DEEPEST = 2 * MAX_DEPTH + 56
_SCANNED_BYTES, _USUAL_LEVELS = 2048, 32
_OPENS = {*range(0x81, 0xA0), *range(0xC7, 0xCA), *range(0xD4, 0xD9), *range(0xDC, 0xE0)}
_NEVER_OPENS = bytes(set(range(256)) - _OPENS)
_NESTING = frozenset({scalars.TUPLE, scalars.SET, scalars.FROZENSET, scalars.DATETIME})
# By an item's first byte: the bytes of its length, or of its content where that has a fixed size.
_LENGTH_BYTES = {
    0xC4: 1, 0xC5: 2, 0xC6: 4, 0xC7: 1, 0xC8: 2, 0xC9: 4,
    0xD9: 1, 0xDA: 2, 0xDB: 4, 0xDC: 2, 0xDD: 4, 0xDE: 2, 0xDF: 4,
}  # fmt: skip
_CONTENT_BYTES = {
    0xCA: 4, 0xCB: 8, 0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8, 0xD0: 1, 0xD1: 2, 0xD2: 4, 0xD3: 8,
    0xD4: 1, 0xD5: 2, 0xD6: 4, 0xD7: 8, 0xD8: 16,
}  # fmt: skip


def _next_item(
    data: bytes | memoryview, at: int, nesting: Container[int] = _NESTING
) -> tuple[int, int]:
    """Where the item after the one at ``at`` begins, or its first; and how many it holds."""
    first, at = data[at], at + 1
    if first < 0x80 or first >= 0xE0:
        return at, 0
    if first < 0xA0:
        return at, (first & 15) * (2 if first < 0x90 else 1)
    if first < 0xC0:
        return at + (first & 31), 0
    length = _LENGTH_BYTES.get(first, 0)
    count = int.from_bytes(data[at : at + length], "big") or _CONTENT_BYTES.get(first, 0)
    at += length
    if first >= 0xDC:
        return at, count * (2 if first >= 0xDE else 1)
    if 0xC7 <= first <= 0xC9 or 0xD4 <= first <= 0xD8:
        if count and data[at : at + 1] and data[at] in nesting:
            return at + 1, 1
        at += 1
    return at + count, 0
