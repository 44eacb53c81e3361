"""Values that a document can hold, and their lossless MessagePack form.

An application's other values are converted to these by `headwater.state.values.conversion`.

Supported are None, bool, int of any size, float (NaN and its bits, infinities, -0.0), str, bytes,
datetime (naive, with a fixed offset, or with a ZoneInfo), date, UUID, Decimal, tuple, set,
frozenset, list, and dict with str keys, in any nesting down to `MAX_DEPTH`. Types are exact: a
subclass (an IntEnum, a namedtuple, an OrderedDict) would come back as its base, so it is refused.

Each type that MessagePack lacks is written as an extension:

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

Packing keeps the order of maps. The canonical form is the same, except that maps are sorted by key
(by code points, which is also the order of the UTF-8 bytes). So equal states have equal canonical
bytes, while ``1``, ``1.0`` and ``True``, or ``0.0`` and ``-0.0``, stay distinct.

Whether bytes are a valid value depends only on the bytes. A shortage of memory or stack raises
`MemoryError` or `RecursionError`, and is never reported as corrupt data.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from operator import itemgetter
from typing import Any

import msgspec
from msgspec.msgpack import Ext

from headwater.errors import PathItem, UndecodableRecord, UnsupportedValue, format_path
from headwater.state.values import scalars
from headwater.state.values.scalars import Refused

MAX_DEPTH = 100
"""The deepest nesting of containers, including the document; deeper values are refused.

It is far below Python's recursion limit, so any process can unpack what another one has packed.
"""

TOO_DEEP = f"nested deeper than {MAX_DEPTH} levels, or cyclic"
SCALARS = frozenset({type(None), bool, int, float, str, bytes})
_STR_ONLY = frozenset({str})
_SIMPLE = SCALARS | {dict, list}
_FEW_ITEMS = 12
"""Up to this many items, a plain loop checks a container faster than iterators do."""
_BATCH_ITEMS = 512
_SUPPORTED = "None, bool, int, float, str, bytes, datetime, date, UUID, Decimal, tuple, set, \
frozenset, list, dict with str keys"

_Encode = Callable[[Any], bytes]
_encode: _Encode = msgspec.msgpack.Encoder().encode
_encode_sorted: _Encode = msgspec.msgpack.Encoder(order="sorted").encode
_NEEDS_SLOW_PATH = (OverflowError, UnicodeEncodeError)
"""msgspec's errors for an integer beyond 64 bits, and for text with a lone surrogate."""


def pack(value: Any, path: Sequence[PathItem] = ()) -> bytes:
    """The value as MessagePack, maps in their own order.

    ``path`` is where the value stands in its document, for errors and for the depth limit.
    Raises `UnsupportedValue`, naming the path, for an unsupported value.
    """
    return _pack(value, path, _encode)


def canonical(value: Any, path: Sequence[PathItem] = ()) -> bytes:
    """The value as MessagePack, maps sorted by key. Equal bytes mean equal values, and vice versa.

    ``path`` and the errors are as for `pack`.
    """
    return _pack(value, path, _encode_sorted)


def unpack(data: bytes) -> Any:
    """The inverse of `pack` and `canonical`.

    Raises `UndecodableRecord` for any other bytes. A returned value can always be packed again.
    """
    value = decode(data)
    try:
        _check_decoded(value, 0)
    except Refused as error:
        raise UndecodableRecord(f"a value of an unsupported type or shape: {error}") from None
    return value


def copy_value(value: Any, path: Sequence[PathItem] = ()) -> Any:
    """A deep copy that shares nothing mutable with ``value``.

    Raises `UnsupportedValue`, naming the path, for an unsupported value.
    """
    value_type = type(value)
    if value_type is str:
        if value.isascii():  # other text may have a lone surrogate, which only packing detects
            return value
    elif value_type in SCALARS:
        return value
    copied, _ = copy_and_pack(value, path)
    return copied


def copy_stored(value: Any) -> Any:
    """:func:`copy_value` for a part of a document, which needs no check. Strings are shared."""
    if type(value) is dict:
        copied: Any = value.copy()
        items: Any = value.items()
    elif type(value) is list:
        copied = value.copy()
        items = enumerate(value)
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
    value_type = type(value)
    try:
        if value_type in SCALARS:
            return value, _encode(value)
        if _is_flat(value, value_type) and len(path) < MAX_DEPTH:
            copied = value.copy()
            return copied, _encode(copied)
    except _NEEDS_SLOW_PATH:
        pass
    packed = pack(value, path)
    try:
        return decode(packed), packed
    except UndecodableRecord:
        # In Python, datetimes of different zones are unequal if one is in an hour that a clock
        # change skips or repeats. Decoded with fixed offsets, they may be the same set element.
        reason = "a set holds the same moment twice, in different time zones"
        raise UnsupportedValue(f"{format_path(path)} cannot be stored: {reason}", path) from None


def same(one: Any, other: Any) -> bool:
    """Whether two values are equal, including all their types. NaNs are equal if their bits are.

    Raises `UnsupportedValue` for an unsupported value.
    """
    value_type = type(one)
    if value_type is not type(other):
        return False
    if one is other:
        return True
    if value_type is float or value_type not in SCALARS:
        return canonical(one) == canonical(other)
    return bool(one == other)


def heaviest(value: Any) -> tuple[PathItem, ...]:
    """The path of the part that an error should name if a supported value is too large.

    The path descends for as long as one item has more than half of its container's bytes.
    """
    path: tuple[PathItem, ...] = ()
    size = len(pack(value))
    while type(value) in (dict, list) and value:
        parts = value.items() if type(value) is dict else enumerate(value)
        sizes = ((key, len(pack(part))) for key, part in parts)
        key, part_size = max(sizes, key=itemgetter(1))
        if part_size * 2 <= size:
            break
        path = (*path, key)
        value = value[key]
        size = part_size
    return path


def decode(data: bytes | memoryview) -> Any:
    """Like `unpack`, but it checks neither the depth nor that the keys of maps are text.

    Use it if the values are checked later, or if this process has packed them. Raises
    `UndecodableRecord`.
    """
    try:
        return _decode(data)
    except MemoryError, RecursionError:
        # On some machines, corrupt bytes that declare a huge size or depth cause these too.
        if _is_well_formed(data):
            raise
        reason = "cut short, or nested too deeply"
        raise UndecodableRecord(f"not the packed form of a value: {reason}") from None
    except Exception as error:
        # Corrupt bytes can make the extensions' parsers raise almost any exception.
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
    """Try the fast ways first. Only if msgspec fails is every integer and text inspected."""
    level = len(path)
    try:
        if _is_simple(value, level):
            return encode(value)
        return encode(_prepare(value, level, encode, strict=False))
    except _NEEDS_SLOW_PATH:
        pass
    except Refused as error:
        raise _unsupported(error, path) from None
    try:
        return encode(_prepare(value, level, encode, strict=True))
    except Refused as error:
        raise _unsupported(error, path) from None


def _unsupported(error: Refused, path: Sequence[PathItem]) -> UnsupportedValue:
    where = (*path, *reversed(error.path))
    return UnsupportedValue(f"{format_path(where)} cannot be stored: {error.reason}", where)


def _is_flat(value: Any, value_type: type) -> bool:
    """Whether the value is a list, or a dict with text keys, that holds only scalars."""
    if value_type is not dict:
        return value_type is list and SCALARS.issuperset(map(type, value))
    if len(value) > _FEW_ITEMS:
        items = value.values()
        return _STR_ONLY.issuperset(map(type, value)) and SCALARS.issuperset(map(type, items))
    for key, item in value.items():
        if type(key) is not str or type(item) not in SCALARS:
            return False
    return True


def _is_simple(value: Any, level: int) -> bool:
    """Whether the value has only scalars, lists and dicts, so that msgspec can encode it as is."""
    value_type = type(value)
    if value_type is not dict and value_type is not list:
        return value_type in SCALARS
    if level >= MAX_DEPTH:
        return False
    if len(value) > _FEW_ITEMS:
        if value_type is dict and not _STR_ONLY.issuperset(map(type, value)):
            return False
        items = value.values() if value_type is dict else value
        return SCALARS.issuperset(map(type, items)) or _are_simple(iter(items), level + 1)
    if value_type is dict:
        for key, item in value.items():
            if type(key) is not str or not (type(item) in SCALARS or _is_simple(item, level + 1)):
                return False
        return True
    for item in value:
        if type(item) not in SCALARS and not _is_simple(item, level + 1):
            return False
    return True


def _are_simple(values: Iterator[Any], level: int) -> bool:
    """`_is_simple` for many values at one level, without a call for each.

    It descends after each batch, so a cyclic value soon reaches `MAX_DEPTH`, however wide it is.
    """
    while batch := list(islice(values, _BATCH_ITEMS)):
        types = set(map(type, batch))
        if types <= SCALARS:
            continue
        if level >= MAX_DEPTH or not types <= _SIMPLE:
            return False
        dicts = [each for each in batch if type(each) is dict] if dict in types else []
        lists = [each for each in batch if type(each) is list] if list in types else []
        if not _STR_ONLY.issuperset(map(type, chain.from_iterable(dicts))):
            return False
        items = chain.from_iterable(chain(map(dict.values, dicts), lists))
        if not _are_simple(items, level + 1):
            return False
    return True


def _check_decoded(value: Any, level: int) -> None:
    """Raise `Refused` if a decoded value is nested too deeply, or has a key that is not a str."""
    value_type = type(value)
    if value_type in SCALARS or value_type in scalars.PACKERS:
        return
    if level >= MAX_DEPTH:
        raise Refused(TOO_DEEP)
    items = value
    if value_type is dict:
        if not _STR_ONLY.issuperset(map(type, value)):
            raise Refused("a map with a key that is not a str")
        items = value.values()
    if not SCALARS.issuperset(map(type, items)):
        for item in items:
            _check_decoded(item, level + 1)


def _prepare(value: Any, level: int, encode: _Encode, strict: bool) -> Any:
    """The value, with an extension for each part that msgspec would encode differently or refuse.

    Without ``strict``, scalars are not inspected. msgspec then raises `_NEEDS_SLOW_PATH` for a
    large integer or a lone surrogate.
    """
    value_type = type(value)
    if value_type in SCALARS:
        if not strict:
            return value
        if value_type is int and not -(2**63) <= value < 2**64:
            return scalars.pack_big_int(value)
        return scalars.check_text(value) if value_type is str else value
    packer = scalars.PACKERS.get(value_type)
    if packer is not None:
        return packer(value)
    prepare = _PREPARERS.get(value_type)
    if prepare is None:
        name = f"{value_type.__module__}.{value_type.__qualname__}".removeprefix("builtins.")
        raise Refused(f"type {name} is not one of {_SUPPORTED}")
    if level >= MAX_DEPTH:
        raise Refused(TOO_DEEP)
    return prepare(value, level + 1, encode, strict)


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


_PREPARERS: dict[type, Callable[[Any, int, _Encode, bool], Any]] = {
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


def _unpack_set(data: memoryview, set_type: type[Any]) -> Any:
    items = _unpack_tuple(data, _decode_element)
    value = set_type(items)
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
    """`_unpack_extension` inside a set, which must not depend on the installed time zones."""
    if code == scalars.TUPLE:
        return _unpack_tuple(data, _decode_element)
    if code == scalars.DATETIME:
        return scalars.unpack_element_datetime(bytes(data))
    return _unpack_extension(code, data)


_decode = msgspec.msgpack.Decoder(ext_hook=_unpack_extension).decode
_split = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_decode_element = msgspec.msgpack.Decoder(ext_hook=_unpack_in_set).decode


# The rest of this module walks packed bytes without decoding them. msgspec recurses, so its limit
# depends on the interpreter's stack, but all readers must agree on whether a record is too deep.

_MAX_PACKED_DEPTH = 2 * MAX_DEPTH + 56
"""A tuple takes two levels, the extension and its array. A patch puts two more around a value. The
rest is a margin.
"""
_MAX_SCANNED_BYTES = 2048
"""Below this length, `_may_be_deep` counts opening bytes instead of splitting the items."""
_USUAL_LEVELS = 32
"""`_may_be_deep` splits at most this many levels, and leaves the rest to the exact check."""

_OPENING_BYTES = {
    *range(0x81, 0xA0),  # fixmap, fixarray
    *range(0xC7, 0xCA),  # ext 8, 16, 32
    *range(0xD4, 0xD9),  # fixext
    *range(0xDC, 0xE0),  # array 16, 32; map 16, 32
}
"""The first bytes of the MessagePack items that can contain other items."""
_OTHER_BYTES = bytes(set(range(256)) - _OPENING_BYTES)
_ARRAY_32 = b"\xdd"
_NESTING_EXTENSIONS = frozenset({scalars.TUPLE, scalars.SET, scalars.FROZENSET, scalars.DATETIME})
"""The extensions whose payload is itself MessagePack."""
_LENGTH_BYTES = {
    0xC4: 1, 0xC5: 2, 0xC6: 4,  # bin
    0xC7: 1, 0xC8: 2, 0xC9: 4,  # ext
    0xD9: 1, 0xDA: 2, 0xDB: 4,  # str
    0xDC: 2, 0xDD: 4,  # array
    0xDE: 2, 0xDF: 4,  # map
}  # fmt: skip
"""By an item's first byte, the size of its length field."""
_CONTENT_BYTES = {
    0xCA: 4, 0xCB: 8,  # float
    0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8,  # uint
    0xD0: 1, 0xD1: 2, 0xD2: 4, 0xD3: 8,  # int
    0xD4: 1, 0xD5: 2, 0xD6: 4, 0xD7: 8, 0xD8: 16,  # fixext
}  # fmt: skip
"""By an item's first byte, the size of its content, if that is fixed."""


def shallow(data: bytes) -> bytes:
    """Return the bytes, or raise ``msgspec.DecodeError`` if they are nested deeper than any value
    or patch may be. Call it before a decoder whose result must not depend on the stack's size.
    """
    # From the cheapest test to the exact one. Every level takes at least one byte.
    if len(data) >= _MAX_PACKED_DEPTH and _may_be_deep(data) and not _is_well_formed(data):
        raise msgspec.DecodeError("cut short, or nested too deeply")
    return data


def _may_be_deep(data: bytes) -> bool:
    """Rules out most data quickly, so that `_is_well_formed` need not visit each item."""
    if len(data) < _MAX_SCANNED_BYTES:
        return _openings(data) >= _MAX_PACKED_DEPTH
    # Every level takes a byte, so only long items can be deep. Follow those, level by level.
    short_bytes = _MAX_PACKED_DEPTH - _USUAL_LEVELS - 1
    long_items = [memoryview(data)]
    with suppress(msgspec.DecodeError, RecursionError):
        for _ in range(_USUAL_LEVELS):
            long_items = [
                memoryview(item)
                for container in long_items
                for item in _items_of(container)
                if (size := len(item)) > short_bytes
                and (size >= _MAX_SCANNED_BYTES or _openings(item) >= short_bytes)
            ]
            if not long_items:
                return False
    return True


def _openings(data: bytes | msgspec.Raw) -> int:
    """An upper bound on the number of containers in packed bytes."""
    return len(bytes(data).translate(None, _OTHER_BYTES))


def _items_of(data: memoryview) -> list[msgspec.Raw]:
    """The packed items directly inside a packed array, map or nesting extension."""
    offset, count = _next_item(data, 0)
    if not count:
        return []
    # With an array's header, msgspec splits the items of any container. Corrupt bytes may declare
    # more items than could fit.
    header = _ARRAY_32 + min(count, len(data)).to_bytes(4)
    return _split(header + data[offset:])


def split_array(data: bytes | memoryview) -> list[bytes]:
    """The items of a packed array, however deep they are. Raises ``msgspec.DecodeError``."""
    with suppress(RecursionError):
        return [bytes(raw) for raw in _split(data)]

    # Too deep for msgspec, so find the end of each item without recursion.
    offset, count = _next_item(data, 0)
    items: list[bytes] = []
    unread = 0  # the parts of the current item, at any depth, that are still to be skipped
    while len(items) < count and offset < len(data):
        start = offset
        unread = 1
        while unread and offset < len(data):
            offset, contained = _next_item(data, offset, nesting=())
            unread += contained - 1
        items.append(bytes(data[start:offset]))
    is_whole = unread == 0 and len(items) == count and offset == len(data)
    if not is_whole:
        raise msgspec.DecodeError("not one whole array")
    return items


def _is_well_formed(data: bytes | memoryview) -> bool:
    """Whether ``data`` is one item that has the size it declares, within `_MAX_PACKED_DEPTH`.

    It uses no recursion, and its memory does not depend on the declared sizes.
    """
    offset = 0
    size = len(data)
    unread = [1]  # for each open container, the number of items that are still to come
    while unread:
        if unread[-1] == 0:
            unread.pop()
            continue
        if offset >= size or len(unread) > _MAX_PACKED_DEPTH:
            return False
        unread[-1] -= 1
        offset, contained = _next_item(data, offset)
        if contained:
            unread.append(contained)
    return offset == size


def _next_item(
    data: bytes | memoryview, offset: int, nesting: Container[int] = _NESTING_EXTENSIONS
) -> tuple[int, int]:
    """Step over the scalar at ``offset``, or into the container there.

    Returns the offset of the next item, and the number of items that the container holds directly.
    A map's keys count as items. An extension holds one item if its code is in ``nesting``.
    """
    first = data[offset]
    offset += 1
    if first < 0x80 or first >= 0xE0:  # fixint
        return offset, 0
    if first < 0xA0:  # fixmap, then fixarray
        count = first & 0x0F
        return offset, 2 * count if first < 0x90 else count
    if first < 0xC0:  # fixstr
        return offset + (first & 0x1F), 0

    length_bytes = _LENGTH_BYTES.get(first, 0)
    declared = int.from_bytes(data[offset : offset + length_bytes], "big")
    length = declared or _CONTENT_BYTES.get(first, 0)
    offset += length_bytes
    if first >= 0xDC:  # array, then map
        return offset, 2 * length if first >= 0xDE else length
    if 0xC7 <= first <= 0xC9 or 0xD4 <= first <= 0xD8:  # ext, fixext: a code precedes the payload
        if length and offset < len(data) and data[offset] in nesting:
            return offset + 1, 1
        offset += 1
    return offset + length, 0
