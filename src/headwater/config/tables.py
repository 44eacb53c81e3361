"""The conversion of each setting by its declared type, and of the tables among them."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import Field, fields, replace
from functools import lru_cache
from typing import Any

from headwater.config import convert
from headwater.config.checkpoint_policy import CheckpointPolicies, CheckpointPolicy, PolicySettings
from headwater.errors import ConfigError, UndecodableRecord, describe, is_huge_number

_MOST_PROPERTIES, _LONGEST_NAME = 10_000, 255
_TABLE = object()
_NESTED = (list, tuple, Mapping)


def converted(setting: Field[Any], value: object) -> Any:
    """A value as the type that its field declares. Raises :class:`ConfigError`."""
    if value is None and setting.default is None:
        return None
    if setting.name.endswith("_bytes"):
        return convert.as_size(value, setting.name)
    return _BY_TYPE[str(setting.type).removesuffix(" | None")](value, setting.name)


def as_table(value: object, name: str) -> Mapping[str, Any]:
    """A mapping. The error does not show the value, which may hold credentials."""
    if not isinstance(value, Mapping):
        raise ConfigError(f"{name} must be a table: write [{name}] in a file, or pass a dict")
    return value


def as_properties(value: object, name: str) -> dict[str, Any]:
    """Kafka's properties by their dotted names, which TOML reads as nested tables."""
    found: dict[str, Any] = {}
    for count, (key, each) in enumerate(_flattened(as_table(value, name), "")):
        if count >= _MOST_PROPERTIES:
            raise ConfigError(f"{name} is over the limit of {_MOST_PROPERTIES:,} properties")
        if len(key) > _LONGEST_NAME:
            raise ConfigError(f"{name} has a name over the limit of {_LONGEST_NAME} characters")
        if each is _TABLE:
            continue
        items = each.values() if isinstance(each, Mapping) else each
        for item in items if isinstance(each, _NESTED) else [each]:
            if isinstance(item, _NESTED) or is_huge_number(item):
                raise ConfigError(f"{name}.{key}: cannot use {describe(item)} in a property")
        if key in found:
            raise ConfigError(f"{name}: {key} is set twice")
        found[key] = each
    return found


def _flattened(table: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, Any]]:
    """Also yields each nested table, as `_TABLE`, so that the caller can stop before it."""
    for key, value in table.items():
        # The one property whose value confluent-kafka takes as a dict.
        if isinstance(value, Mapping) and key != "default.topic.config":
            yield f"{prefix}{key}", _TABLE
            yield from _flattened(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def _as_text_properties(value: object, name: str) -> dict[str, str]:
    def text(key: str, each: object) -> str:
        if isinstance(each, bool | float):
            return str(each).lower()
        return convert.as_text(each, f"{name}.{key}")

    return {key: text(key, each) for key, each in as_properties(value, name).items()}


def _as_policies(value: object, name: str) -> CheckpointPolicies:
    """The policies in a table: its settings are the default, and the tables in it have what differs
    for the agents that match their names.
    """
    if isinstance(value, CheckpointPolicies):
        return value
    table = as_table(value, name)
    patterns = {key: each for key, each in table.items() if isinstance(each, Mapping)}
    settings = {key: each for key, each in table.items() if key not in patterns}
    default = _changed(CheckpointPolicy(), settings, name)
    by_pattern = {key: _changed(default, each, f'{name}."{key}"') for key, each in patterns.items()}
    return CheckpointPolicies(default=default, by_pattern=by_pattern)


def _changed(policy: CheckpointPolicy, settings: Mapping[str, Any], table: str) -> CheckpointPolicy:
    known = {each.name: each for each in fields(CheckpointPolicy)}
    try:
        convert.check_names(settings, PolicySettings.__annotations__, "settings")
        changes = {name: converted(known[name], value) for name, value in settings.items()}
        for name in changes.keys() & {"trigger", "compression"}:
            changes[name] = changes[name].lower()
        limits = (*policy.limits_on_requested, *changes.keys() & {"keep", "max_kept"})
        return replace(policy, **changes, limits_on_requested=limits)
    except ConfigError as error:
        raise ConfigError(f"[{table}] {error}") from error


def encode_own_policy(settings: Mapping[str, Any]) -> bytes:
    """One agent's settings for checkpoints as the log has them. Raises :class:`ConfigError`."""
    convert.check_names(settings, PolicySettings.__annotations__, "settings")
    given = {name: value for name, value in settings.items() if value is not None}
    policy = _changed(CheckpointPolicy(), given, "checkpoints")
    values = {name: getattr(policy, name) for name in sorted(given)}
    text = json.dumps(values, default=lambda span: f"{span.total_seconds():f}")
    _changed(policy, json.loads(text), "checkpoints")  # text has a lower limit than a timedelta
    return text.encode() if values else b""


def merge_own_policy(before: bytes, own: bytes, names: Collection[str]) -> bytes:
    """Apply a change to the encoded settings ``before``. Each setting in ``names`` gets its value
    from ``own``, or is removed if ``own`` has none. Without names, ``own`` replaces all settings.

    Raises :class:`UndecodableRecord`.
    """
    for each in (before, own) if names else (own,):
        with_own_policy(CheckpointPolicy(), each)  # raises if it is invalid
    if not names:
        return own
    values = {name: each for name, each in json.loads(before or b"{}").items() if name not in names}
    values |= {name: each for name, each in json.loads(own or b"{}").items() if name in names}
    return json.dumps(values, sort_keys=True).encode() if values else b""


@lru_cache(1024)
def with_own_policy(policy: CheckpointPolicy, own: bytes) -> CheckpointPolicy:
    """``policy`` overridden by an agent's own settings. Raises :class:`UndecodableRecord`."""
    try:
        return _changed(policy, as_table(json.loads(own or b"{}"), "policy"), "checkpoints")
    except (ValueError, RecursionError, ConfigError) as error:
        raise UndecodableRecord(f"invalid checkpoint policy: {error}") from error


_BY_TYPE: Mapping[str, Callable[[object, str], Any]] = {
    "str": convert.as_text,
    "int": convert.as_count,
    "float": convert.as_share,
    "bool": convert.as_switch,
    "timedelta": convert.as_duration,
    "Level": convert.as_level,
    "CheckpointPolicies": _as_policies,
    "Mapping[str, Any]": as_properties,
    "Mapping[str, str]": _as_text_properties,
}
