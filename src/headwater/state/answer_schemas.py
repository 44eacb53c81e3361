"""The JSON Schema of a question's answers. It lets a sender check an answer without the
agent's code.

A schema admits at least every answer that the agent accepts, and the agent checks the rest. The
schemas that Pydantic and msgspec publish are too narrow for that: they omit conversions, such as
``"7"`` for an int, and validators that take other input. A type that this module does not
understand gets a schema that admits everything.
"""

from __future__ import annotations

import json
import re
from abc import ABCMeta
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import Enum
from functools import lru_cache, partial
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin

from msgspec import inspect as types

from headwater.errors import PathItem, format_path
from headwater.state.values import tags
from headwater.state.values.objects import MODELS, family_of

Schema = dict[str, Any]
"""The empty schema admits everything."""

_JSON_TYPES: dict[type, str] = {
    NoneType: "null", bool: "boolean", int: "integer", float: "number", str: "string",
    list: "array", dict: "object",
}  # fmt: skip
_STRICT_TYPES: dict[type, str] = {
    types.NoneType: "null", types.BoolType: "boolean", types.IntType: "integer",
    types.FloatType: "number", types.StrType: "string", types.DateTimeType: "string",
    types.DateType: "string", types.UUIDType: "string", types.TupleType: "array",
    types.NamedTupleType: "array", types.DictType: "object",
}  # fmt: skip
"""The one JSON type from which ``msgspec.convert`` makes each of these types."""
_BOOLEAN_WORDS = "0|1|f|t|n|y|no|yes|off|on|false|true"
_BOOLEAN_TEXT = re.sub(
    "[a-z]", lambda letter: f"[{letter[0]}{letter[0].upper()}]", f"^({_BOOLEAN_WORDS})$"
)
"""Matches those words in any case. A JSON Schema pattern has no flag for that."""
_NUMBER_TEXT = {"type": "string", "pattern": "[0-9]|[iI][nN][fF]|[nN][aA][nN]"}
_LAX_NUMBER = {"anyOf": [{"type": "number"}, {"type": "boolean"}, _NUMBER_TEXT]}
_LAX_TYPES: dict[str, Schema] = {
    "null": {"type": "null"},
    "boolean": {
        "anyOf": [
            {"type": "boolean"},
            {"enum": [0, 1]},
            {"type": "string", "pattern": _BOOLEAN_TEXT},
        ]
    },
    "integer": _LAX_NUMBER,
    "number": _LAX_NUMBER,
    "string": {"type": "string"},
}
"""For each JSON type, the input that Pydantic's lax mode may convert to it."""
_MAX_DEPTH = 4
"""A schema describes at most this many levels of objects and arrays."""
_MOST_CHARACTERS = 8192


@lru_cache(maxsize=256)
def schema_of_type(answer_type: Any) -> Schema:
    """The schema for ``ctx.ask``, which accepts an instance of the type, or JSON that converts."""
    return _bounded(partial(_of_type, answer_type))


def schema_of_published(published: Any) -> Schema:
    """The schema for a hosted graph's ``response_schema``, with the conversions of Pydantic's lax
    mode. Only the published JSON Schema is available, so other input that a validator would take is
    not admitted.
    """
    return _bounded(partial(_of_published, published, published))


def _bounded(schema_to_depth: Callable[[int], Schema]) -> Schema:
    """The deepest version of a schema that fits in `_MOST_CHARACTERS`, or else the empty one."""
    for depth in range(_MAX_DEPTH, 0, -1):
        try:
            text = json.dumps(schema_to_depth(depth), allow_nan=False)
        except Exception:  # noqa: BLE001 - annotations are the application's code
            return {}
        if len(text) <= _MOST_CHARACTERS:
            return dict(json.loads(text))
    return {}


def _of_type(cls: Any, depth: int) -> Schema:
    if type(cls) is tuple or get_origin(cls) in (Union, UnionType):
        members = get_args(cls) or cls
        return _any_of(_of_type(member, depth) for member in members)
    if cls is object or not isinstance(cls, type):
        return {}
    if family_of(cls) is MODELS:
        is_root_model = getattr(cls, "__pydantic_root_model__", False)
        return {} if is_root_model else _of_model(cls, depth)
    if type(cls).__instancecheck__ not in (type.__instancecheck__, ABCMeta.__instancecheck__):
        return {}  # its metaclass decides what an instance is
    # An answer may also be an instance already, as True is of int.
    instances = [
        {"type": name} for builtin, name in _JSON_TYPES.items() if issubclass(builtin, cls)
    ]
    return _any_of([_of_converted(types.type_info(cls), depth), *instances])


def _of_published(root: Any, node: Any, depth: int) -> Schema:
    """Widen one ``node`` of a published schema. ``root`` has the definitions for its references."""
    inner = partial(_of_published, root, depth=depth - 1)
    match node:
        case _ if not depth:
            return {}
        case {"$ref": str(name)}:
            return inner(root["$defs"][name.removeprefix("#/$defs/")])
        case {"anyOf": choices} | {"oneOf": choices}:
            return _any_of(_of_published(root, choice, depth) for choice in choices)
        case {"type": "string", "enum": values}:
            return _one_of(values)
        case {"type": str(name)} if name in _LAX_TYPES and "format" not in node:
            return _LAX_TYPES[name]
        case {"type": "array"}:
            return {"type": "array", "items": inner(node.get("items"))}
        case {"type": "object"}:
            fields = {name: inner(field) for name, field in node.get("properties", {}).items()}
            return {"type": "object", "properties": fields, "required": [*node.get("required", ())]}
    return {}


def _of_model(cls: Any, depth: int) -> Schema:
    return _PydanticSchemas().of(cls.__pydantic_core_schema__, depth)


def _of_converted(info: types.Type, depth: int) -> Schema:  # noqa: PLR0911 - one for each type
    """The schema of the input that ``msgspec.convert`` accepts for a type."""
    match info:
        case _ if not depth:
            return {}
        case _ if type(info) in _STRICT_TYPES:
            return {"type": _STRICT_TYPES[type(info)]}
        case types.Metadata():
            return _of_converted(info.type, depth)
        case types.UnionType():
            return _any_of(_of_converted(member, depth) for member in info.types)
        case types.LiteralType():
            return _one_of(info.values)
        case types.EnumType():
            return _of_enum(info.cls)
        case types.CollectionType():
            return {"type": "array", "items": _of_converted(info.item_type, depth - 1)}
        case types.DataclassType() | types.TypedDictType() | types.StructType(array_like=False):
            fields = {
                field.encode_name: _of_converted(field.type, depth - 1) for field in info.fields
            }
            required = [field.encode_name for field in info.fields if field.required]
            return {"type": "object", "properties": fields, "required": required}
        case types.CustomType() if family_of(info.cls) is MODELS:
            return _of_model(info.cls, depth)
    return {}


class _PydanticSchemas:
    """Translates a Pydantic core schema into a schema of the input that lax mode accepts."""

    def __init__(self) -> None:
        self._definitions: dict[str, Any] = {}
        self._config: Mapping[str, Any] = {}
        """The configuration of the innermost enclosing schema that has one."""

    def of(self, core: Mapping[str, Any], depth: int) -> Schema:
        """The schema for ``core``, down to ``depth`` levels of objects and arrays."""
        outer_config = self._config
        self._config = core.get("config", outer_config)
        schema: Schema = {}
        if depth:
            schema = self._of_scalar(core) or self._of_compound(core, depth)
        self._config = outer_config
        return schema

    def _of_scalar(self, core: Mapping[str, Any]) -> Schema:
        match core["type"]:
            case "none":
                return {"type": "null"}
            case "bool":
                return _LAX_TYPES["boolean"]
            case "int" | "float":
                return _LAX_NUMBER
            case "str" if not {**self._config, **core}.get("coerce_numbers_to_str"):
                return {"type": "string"}
            case "literal":
                return _one_of(core["expected"])
            case "enum":
                return _of_enum(core["cls"])
        return {}

    def _of_compound(self, core: Mapping[str, Any], depth: int) -> Schema:  # noqa: PLR0911
        match core["type"]:
            case "definitions":
                self._definitions |= {entry["ref"]: entry for entry in core["definitions"]}
                return self.of(core["schema"], depth)
            case "definition-ref":
                return self.of(self._definitions[core["schema_ref"]], depth)
            case "model" | "dataclass" | "function-after" | "default":
                takes_more = core.get("custom_init") or core.get("on_error", "raise") != "raise"
                return {} if takes_more else self.of(core["schema"], depth)
            case "nullable":
                return _any_of([self.of(core["schema"], depth), {"type": "null"}])
            case "union":
                # A choice is a schema, or a tuple of a schema and its label.
                choices = (item[0] if type(item) is tuple else item for item in core["choices"])
                return _any_of(self.of(choice, depth) for choice in choices)
            case "tagged-union" if type(core["discriminator"]) is str:
                return _any_of(self.of(choice, depth) for choice in core["choices"].values())
            case "list":
                items = self.of(core.get("items_schema", {"type": "any"}), depth - 1)
                return {"type": "array", "items": items}
            case "dict":
                return {"type": "object"}
            case "model-fields" | "typed-dict" if not self._config.get("from_attributes"):
                return self._of_fields(core["fields"], depth)
            case "dataclass-args":
                return self._of_fields({field["name"]: field for field in core["fields"]}, depth)
        return {}

    def _of_fields(self, fields: Mapping[str, Any], depth: int) -> Schema:
        properties = {}
        required = []
        for name, field in fields.items():
            # A field with an alias may have several keys, so only the agent checks it.
            if "validation_alias" in field or not field.get("init", True):
                continue
            properties[name] = self.of(field["schema"], depth - 1)
            has_default = field["schema"]["type"] == "default"
            if not has_default and field.get("required", True):
                required.append(name)
        return {"type": "object", "properties": properties, "required": required}


def _of_enum(cls: Any) -> Schema:
    """The values of an enum, if no other input can be converted to a member."""
    values = [member.value for member in cls]
    default_missing = vars(Enum)["_missing_"].__func__
    if getattr(cls._missing_, "__func__", None) is not default_missing:
        return {}  # its own `_missing_` may accept anything
    if any(type(value) is not str for value in values):
        return {}  # Pydantic also converts text to the number of a member
    return _one_of(values)


def _one_of(values: Iterable[Any]) -> Schema:
    listed = list(values)
    return {"enum": listed} if all(type(value) in _JSON_TYPES for value in listed) else {}


def _any_of(schemas: Iterable[Schema]) -> Schema:
    """The union of schemas, flattened and without duplicates."""
    choices: list[Schema] = []
    for schema in schemas:
        for choice in schema.get("anyOf", [schema]):
            if choice not in choices:
                choices.append(choice)
    if {} in choices:  # one choice admits everything
        return {}
    return choices[0] if len(choices) == 1 else {"anyOf": choices}


def misfit(schema: Schema, stored: Any) -> str | None:
    """Why an answer, in its stored form, does not fit. The text quotes no part of the answer."""
    return next(_misfits(schema, stored, ("answer",)), None)


def required_form(schema: Schema) -> str:
    """What a schema that is not empty requires, apart from items and fields: "a string or null"."""
    # A pattern only admits a number or a boolean as text, so this leaves it out.
    named = [choice for choice in schema.get("anyOf", [schema]) if "pattern" not in choice]
    return " or ".join(dict.fromkeys(map(_described, named)))


def _misfits(schema: Schema, value: Any, path: tuple[PathItem, ...]) -> Iterator[str]:
    """Yield the reason if the value at ``path`` fits none of the schema's choices."""
    choices = schema.get("anyOf", [schema])
    candidates = [choice for choice in choices if _has_form(choice, value)]
    if not candidates:
        yield f"{format_path(path)} must be {required_form(schema)}"
        return
    first_problems = [next(_inner_misfits(choice, value, path), "") for choice in candidates]
    if all(first_problems):
        yield ", or ".join(dict.fromkeys(first_problems))


def _inner_misfits(schema: Schema, value: Any, path: tuple[PathItem, ...]) -> Iterator[str]:
    """Yield the problems of a list's items, or of a dict's fields."""
    if type(value) is list and schema.get("items"):
        for index, item in enumerate(value):
            yield from _misfits(schema["items"], item, (*path, index))
    elif type(value) is dict:
        for name in schema.get("required", ()):
            if name not in value:
                yield f"{format_path((*path, name))} is missing"
        for name, inner in schema.get("properties", {}).items():
            if name in value:
                yield from _misfits(inner, value[name], (*path, name))


def _has_form(schema: Schema, value: Any) -> bool:
    """Whether a value fits, apart from its items and fields."""
    given = _JSON_TYPES.get(type(value))
    if given is None:
        # Only the agent can check a value that has no JSON type. But an object is never a scalar.
        if _is_record(value):
            return schema.get("type", "object") in ("object", "array")
        return True
    if "enum" in schema:
        return value in schema["enum"]
    wanted = schema.get("type", given)
    has_type = wanted == given or (wanted == "number" and given == "integer")
    if not has_type:
        return False
    return "pattern" not in schema or re.search(schema["pattern"], value) is not None


def _is_record(stored: Any) -> bool:
    """Whether it is a stored object other than an enum member, which may be a text or a number."""
    is_object = type(stored) is tuple and stored[:1] == (tags.OBJECT,)
    if not is_object:
        return False
    field_names = stored[2][::2]  # the third part alternates names and values
    return bool(field_names != ("value",))


def _described(schema: Schema) -> str:
    """What a schema requires, for an error message: "an integer", or the allowed values."""
    if "enum" in schema:
        return " or ".join(json.dumps(value, ensure_ascii=False) for value in schema["enum"])
    name: str = schema["type"]
    if name == "null":
        return name
    article = "an" if name[0] in "aio" else "a"
    return f"{article} {name}"
