"""The rows of a feed, and their JSON Schema. No I/O."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from typing import Any, Literal, TypedDict

import msgspec

from headwater.errors import ConfigError
from headwater.recovery.state_stream.items import UNKNOWN_VERSION, LifecycleName, StateItem
from headwater.state.json_patch import json_value
from headwater.state.model import FIELDS

DEFAULT_FIELDS = tuple(name for name in FIELDS if name != "tool_contexts")
"""``tool_contexts`` has the results of calls, and Headwater's own records."""
MAX_ROW_BYTES = 900_000

RowError = Literal["too_large", "unprovable"]


class FeedRow(TypedDict):
    """An agent's newest state. The record's key is `agent_id`, and a deletion is a tombstone.

    `version` never falls. A change of `lifecycle` or `labels` keeps it. `kind` is null unless nodes
    run the agent. `updated_at` is in ms since 1970. `state` has the chosen fields; a value that
    JSON lacks is an object with a tag, such as {"$date": "2026-01-02"}.

    If the row would exceed 900 kB, or the state cannot be proved, `state` is null and `error` says
    so. Only such a row can have a null `lifecycle` or `version`, if their records are damaged.
    """

    agent_id: str
    kind: str | None
    lifecycle: LifecycleName | None
    labels: dict[str, str]
    version: int | None
    updated_at: int
    error: RowError | None
    state: dict[str, Any] | None


def as_fields(values: Sequence[str]) -> tuple[str, ...]:
    """The fields that some comma-separated lists name, in the order of a state."""
    if not values:
        return DEFAULT_FIELDS
    names = {name.strip() for value in values for name in value.split(",")} - {""}
    if unknown := sorted(names.difference(FIELDS)):
        raise ConfigError(f"a state has no field {unknown[0]!r}; choose from {', '.join(FIELDS)}")
    if not names:
        raise ConfigError(f"name at least one of {', '.join(FIELDS)}")
    return tuple(name for name in FIELDS if name in names)


def encode_row(item: StateItem, fields: Collection[str]) -> tuple[bytes | None, RowError | None]:
    """The value of an item's record, which is None for a deletion, and the row's ``error``."""
    if item.deleted:
        return None, None
    row = FeedRow(
        agent_id=item.agent_id,
        kind=item.kind,
        lifecycle=item.lifecycle,
        labels=item.labels,
        version=None if item.version == UNKNOWN_VERSION else item.version,
        updated_at=item.updated_at,
        # The error's text stays out of the row, since it can quote fields that were not chosen.
        error="unprovable",
        state=None,
    )
    if item.recovered is not None:
        document = item.recovered.agent.document
        state = {name: json_value(document[name]) for name in fields}
        value = _encode(row | {"error": None, "state": state})
        if len(value) <= MAX_ROW_BYTES:
            return value, None
        row["error"] = "too_large"
    return _encode(row), row["error"]


def _encode(row: FeedRow) -> bytes:
    try:
        return msgspec.json.encode(row)
    except UnicodeEncodeError:  # UTF-8 has no lone surrogates, but JSON's escapes do
        return json.dumps(row, separators=(",", ":")).encode()


def row_schema(fields: Sequence[str]) -> dict[str, Any]:
    """The JSON Schema of the rows with these fields."""
    _, definitions = msgspec.json.schema_components([FeedRow])
    schema = definitions["FeedRow"]
    schema["description"] = " ".join(schema["description"].split())
    state = {
        "type": ["object", "null"],
        "required": list(fields),
        "properties": {name: {} for name in fields},
        "additionalProperties": False,
    }
    schema["properties"]["state"] = state
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **schema}
