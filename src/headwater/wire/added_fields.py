"""Fields that were added to a record after its Avro schema was fixed.

They travel in one header, which older releases skip. It is a MessagePack map in the shape of the
record, with only those fields. An array is a map from the decimal index of an item to its fields.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any, NamedTuple

import msgspec

from headwater.errors import UndecodableRecord
from headwater.wire.avro import Record, Schema, codec

FIELDS_HEADER = "headwater.fields"


class _RecordShape(NamedTuple):
    """A schema's field names, and the shapes of the fields that hold records."""

    names: frozenset[str]
    parts: dict[str, _RecordShape]


def added_headers(name: str, record: Mapping[str, Any]) -> list[tuple[str, bytes]]:
    """The header with the fields that the schema ``name`` lacks, unless all of them are None."""
    added = _added(record, _shape_named(name))
    return [(FIELDS_HEADER, msgspec.msgpack.encode(added))] if added else []


def with_added(name: str, record: Record, header: bytes) -> Record:
    """Put the fields of a header into a decoded record. Raises :class:`UndecodableRecord`."""
    try:
        _merge(record, _within_depth(msgspec.msgpack.decode(header)), _shape_named(name))
    except (
        msgspec.DecodeError,
        AttributeError,
        LookupError,
        RecursionError,
        TypeError,
        ValueError,
    ) as error:
        raise UndecodableRecord(f"broken header {FIELDS_HEADER} of a {name} record") from error
    return record


def _within_depth(value: Any, levels: int = 100) -> Any:
    """Refuses on every interpreter what only some can decode."""
    if not levels:
        raise ValueError("nested too deeply")
    if isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            _within_depth(each, levels - 1)
    return value


def _added(value: Any, shape: _RecordShape) -> Record:
    if isinstance(value, list):
        names, parts = shape  # a heartbeat has thousands of items, and few with additions
        items = ((at, item) for at, item in enumerate(value) if parts or not names.issuperset(item))
        return {str(at): found for at, item in items if (found := _added(item, shape))}
    added = {
        key: value[key] for key in sorted(value.keys() - shape.names) if value[key] is not None
    }
    for key, part in shape.parts.items():
        if value.get(key) and (found := _added(value[key], part)):
            added[key] = found
    return added


def _merge(value: Any, added: Record, shape: _RecordShape) -> None:
    for key, each in added.items():
        if isinstance(value, list):
            _merge(value[int(key)], each, shape)
        elif key in shape.parts:
            _merge(value[key], each, shape.parts[key])
        elif key not in shape.names:
            value[key] = each


@cache
def _shape_named(name: str) -> _RecordShape:
    shape = _shape(codec(name).schema)
    assert shape is not None
    return shape


def _shape(schema: Schema) -> _RecordShape | None:
    if isinstance(schema, list):  # a union
        return next(filter(None, map(_shape, schema)), None)
    if isinstance(schema, str):
        return None
    if "fields" not in schema:
        return _shape(schema.get("items", "null"))
    shapes = {field["name"]: _shape(field["type"]) for field in schema["fields"]}
    return _RecordShape(frozenset(shapes), {key: each for key, each in shapes.items() if each})
