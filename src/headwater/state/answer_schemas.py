"""The JSON Schema of a question's answers, by which a sender checks one without the agent's code.

A schema admits at least every answer that the agent accepts, and the agent checks the rest. The
schemas that Pydantic and msgspec publish are too narrow for that: they omit conversions, such as
``"7"`` for an int, and validators that take other input. What is not understood here admits all.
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
"""The empty one admits everything."""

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
_BOOLEAN_WORDS = "0|1|f|t|n|y|no|yes|off|on|false|true"
_BOOLEAN_TEXT = re.sub("[a-z]", lambda m: f"[{m[0]}{m[0].upper()}]", f"^({_BOOLEAN_WORDS})$")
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
_DEEPEST, _MOST_CHARACTERS = 4, 8192


@lru_cache(maxsize=256)
def schema_of_type(answer_type: Any) -> Schema:
    """For ``ctx.ask``, which accepts an instance of the type, or JSON that converts to one."""
    return _bounded(partial(_of_type, answer_type))


def schema_of_published(published: Any) -> Schema:
    """For a hosted graph's ``response_schema``, with the conversions of Pydantic's lax mode. Only
    the published form is at hand, so a validator's other input is not admitted.
    """
    return _bounded(partial(_of_published, published, published))


def _bounded(schema_to: Callable[[int], Schema]) -> Schema:
    """Leaves out the deepest levels of a large schema."""
    for depth in range(_DEEPEST, 0, -1):
        try:
            text = json.dumps(schema_to(depth), allow_nan=False)
        except Exception:  # noqa: BLE001 - annotations are the application's code
            return {}
        if len(text) <= _MOST_CHARACTERS:
            return dict(json.loads(text))
    return {}


def _of_type(cls: Any, depth: int) -> Schema:
    if type(cls) is tuple or get_origin(cls) in (Union, UnionType):
        return _any_of(_of_type(each, depth) for each in get_args(cls) or cls)
    if cls is object or not isinstance(cls, type):
        return {}
    if family_of(cls) is MODELS:
        return {} if getattr(cls, "__pydantic_root_model__", False) else _of_model(cls, depth)
    if type(cls).__instancecheck__ not in (type.__instancecheck__, ABCMeta.__instancecheck__):
        return {}
    instances = [{"type": name} for each, name in _JSON_TYPES.items() if issubclass(each, cls)]
    return _any_of([_of_converted(types.type_info(cls), depth), *instances])


def _of_published(root: Any, node: Any, depth: int) -> Schema:
    inner = partial(_of_published, root, depth=depth - 1)
    match node:
        case _ if not depth:
            return {}
        case {"$ref": str(name)}:
            return inner(root["$defs"][name.removeprefix("#/$defs/")])
        case {"anyOf": choices} | {"oneOf": choices}:
            return _any_of(_of_published(root, each, depth) for each in choices)
        case {"type": "string", "enum": values}:
            return _one_of(values)
        case {"type": str(name)} if name in _LAX_TYPES and "format" not in node:
            return _LAX_TYPES[name]
        case {"type": "array"}:
            return {"type": "array", "items": inner(node.get("items"))}
        case {"type": "object"}:
            fields = {name: inner(each) for name, each in node.get("properties", {}).items()}
            return {"type": "object", "properties": fields, "required": [*node.get("required", ())]}
    return {}


def _of_model(cls: Any, depth: int) -> Schema:
    return _PydanticSchemas().of(cls.__pydantic_core_schema__, depth)


def _of_converted(info: types.Type, depth: int) -> Schema:  # noqa: PLR0911 - one for each type
    """What ``msgspec.convert`` takes."""
    match info:
        case _ if not depth:
            return {}
        case _ if type(info) in _STRICT_TYPES:
            return {"type": _STRICT_TYPES[type(info)]}
        case types.Metadata():
            return _of_converted(info.type, depth)
        case types.UnionType():
            return _any_of(_of_converted(each, depth) for each in info.types)
        case types.LiteralType():
            return _one_of(info.values)
        case types.EnumType():
            return _of_enum(info.cls)
        case types.CollectionType():
            return {"type": "array", "items": _of_converted(info.item_type, depth - 1)}
        case types.DataclassType() | types.TypedDictType() | types.StructType(array_like=False):
            fields = {f.encode_name: _of_converted(f.type, depth - 1) for f in info.fields}
            required = [each.encode_name for each in info.fields if each.required]
            return {"type": "object", "properties": fields, "required": required}
        case types.CustomType() if family_of(info.cls) is MODELS:
            return _of_model(info.cls, depth)
    return {}


class _PydanticSchemas:
    """Reads one core schema, as Pydantic's lax mode applies it."""

    def __init__(self) -> None:
        self._definitions: dict[str, Any] = {}
        self._config: Mapping[str, Any] = {}

    def of(self, core: Mapping[str, Any], depth: int) -> Schema:
        """With ``depth`` levels of objects and arrays."""
        outer, self._config = self._config, core.get("config", self._config)
        schema = self._of_scalar(core) or self._of_compound(core, depth) if depth else {}
        self._config = outer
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
                self._definitions |= {each["ref"]: each for each in core["definitions"]}
                return self.of(core["schema"], depth)
            case "definition-ref":
                return self.of(self._definitions[core["schema_ref"]], depth)
            case "model" | "dataclass" | "function-after" | "default":
                takes_more = core.get("custom_init") or core.get("on_error", "raise") != "raise"
                return {} if takes_more else self.of(core["schema"], depth)
            case "nullable":
                return _any_of([self.of(core["schema"], depth), {"type": "null"}])
            case "union":
                choices = (each[0] if type(each) is tuple else each for each in core["choices"])
                return _any_of(self.of(each, depth) for each in choices)
            case "tagged-union" if type(core["discriminator"]) is str:
                return _any_of(self.of(each, depth) for each in core["choices"].values())
            case "list":
                items = self.of(core.get("items_schema", {"type": "any"}), depth - 1)
                return {"type": "array", "items": items}
            case "dict":
                return {"type": "object"}
            case "model-fields" | "typed-dict" if not self._config.get("from_attributes"):
                return self._of_fields(core["fields"], depth)
            case "dataclass-args":
                return self._of_fields({each["name"]: each for each in core["fields"]}, depth)
        return {}

    def _of_fields(self, fields: Mapping[str, Any], depth: int) -> Schema:
        """A field with an alias may have several keys, and is left to the agent."""
        named = {
            k: v for k, v in fields.items() if "validation_alias" not in v and v.get("init", 1)
        }
        properties = {name: self.of(each["schema"], depth - 1) for name, each in named.items()}
        required = [
            name
            for name, each in named.items()
            if each["schema"]["type"] != "default" and each.get("required", True)
        ]
        return {"type": "object", "properties": properties, "required": required}


def _of_enum(cls: Any) -> Schema:
    """Pydantic also converts text to the number of a member, and ``_missing_`` may take more."""
    values = [each.value for each in cls]
    has_fallback = getattr(cls._missing_, "__func__", None) is not vars(Enum)["_missing_"].__func__
    return {} if has_fallback or any(type(each) is not str for each in values) else _one_of(values)


def _one_of(values: Iterable[Any]) -> Schema:
    listed = list(values)
    return {"enum": listed} if all(type(each) in _JSON_TYPES for each in listed) else {}


def _any_of(schemas: Iterable[Schema]) -> Schema:
    choices: list[Schema] = []
    for choice in (each for schema in schemas for each in schema.get("anyOf", [schema])):
        if choice not in choices:
            choices.append(choice)
    if not all(choices):
        return {}
    return choices[0] if len(choices) == 1 else {"anyOf": choices}


def misfit(schema: Schema, stored: Any) -> str | None:
    """Why an answer, in its stored form, does not fit. The text quotes no part of the answer."""
    return next(_misfits(schema, stored, ("answer",)), None)


def _misfits(schema: Schema, value: Any, path: tuple[PathItem, ...]) -> Iterator[str]:
    choices = schema.get("anyOf", [schema])
    if not (candidates := [each for each in choices if _has_form(each, value)]):
        wanted = dict.fromkeys(_described(each) for each in choices if "pattern" not in each)
        yield f"{format_path(path)} must be {' or '.join(wanted)}"
    elif all(problems := [next(_inner_misfits(each, value, path), "") for each in candidates]):
        yield ", or ".join(dict.fromkeys(problems))


def _inner_misfits(schema: Schema, value: Any, path: tuple[PathItem, ...]) -> Iterator[str]:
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
    if (given := _JSON_TYPES.get(type(value))) is None:
        return not _is_record(value) or schema.get("type", "object") in ("object", "array")
    if "enum" in schema:
        return value in schema["enum"]
    wanted = schema.get("type", given)
    if wanted != given and (wanted, given) != ("number", "integer"):
        return False
    return "pattern" not in schema or re.search(schema["pattern"], value) is not None


def _is_record(stored: Any) -> bool:
    """Whether it is an object with fields. An enum's member may also be a text or a number."""
    is_object = type(stored) is tuple and stored[:1] == (tags.OBJECT,)
    return is_object and stored[2][::2] != ("value",)


def _described(schema: Schema) -> str:
    if "enum" in schema:
        return " or ".join(json.dumps(each, ensure_ascii=False) for each in schema["enum"])
    name: str = schema["type"]
    return name if name == "null" else f"an {name}" if name[0] in "aio" else f"a {name}"
