"""Schemas: documented, readable across versions, refused where nobody can read them."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import fastavro
import fastavro.utils
import pytest

from headwater.errors import UndecodableRecord, UnsupportedFormat
from headwater.wire import RecordCodec, codec, fingerprint, schemas_root

OLD = Path(__file__).parent / "old_schemas"
NAMES = sorted(p.stem for p in schemas_root().glob("*.avsc") if "." not in p.stem)
README = (schemas_root() / "README.md").read_text()


def named_fields(schema: Any) -> list[dict[str, Any]]:
    """All fields of a schema, nested records' included."""
    if isinstance(schema, list):
        return [f for branch in schema for f in named_fields(branch)]
    if not isinstance(schema, dict):
        return []
    if schema["type"] == "array":
        return named_fields(schema["items"])
    found: list[dict[str, Any]] = schema.get("fields", [])
    return found + [f for field in found for f in named_fields(field["type"])]


@pytest.mark.parametrize("name", NAMES)
def test_every_schema_is_documented(name: str) -> None:
    """File name = record name; the record and each of its fields say what they are."""
    schema = json.loads((schemas_root() / f"{name}.avsc").read_text())
    assert schema["name"] == name and schema["doc"]
    undocumented = [f["name"] for f in named_fields(schema) if not f.get("doc")]
    assert not undocumented


@pytest.mark.parametrize("name", NAMES)
def test_older_writers_stay_readable(name: str) -> None:
    """A record of an earlier schema is resolved to the current one."""
    older = fastavro.parse_schema(json.loads((OLD / f"{name}.avsc").read_text()))
    current = codec(name)
    reader = RecordCodec(current.schema, [older])
    writer = RecordCodec(older)
    assert writer.fingerprint != current.fingerprint
    written = fastavro.utils.generate_one(older)
    read = reader.decode(writer.encode(written))
    again = writer.decode(writer.encode(written))
    assert {k: read[k] for k in again} == again
    assert set(read) == {f["name"] for f in current.schema["fields"]}
    with pytest.raises(UnsupportedFormat, match="upgrade"):
        current.decode(writer.encode(written))


@pytest.mark.parametrize("name", NAMES)
def test_round_trip(name: str) -> None:
    """Whatever the schema allows comes back, and nothing may follow it."""
    for record in fastavro.utils.generate_many(codec(name).schema, 20):
        value = codec(name).encode(record)
        assert value[:2] == b"\xc3\x01"
        assert codec(name).decode(value) == record
        with pytest.raises(UndecodableRecord):
            codec(name).decode(value + b"\0")


def test_the_variant_of_a_snapshot_adds_only_a_last_field() -> None:
    usual, variant = (
        json.loads((schemas_root() / f"{name}.avsc").read_text())["fields"]
        for name in ("Snapshot", "Snapshot.fold4")
    )
    assert (variant[:-1], variant[-1]["name"]) == (usual, "fold")


def test_fingerprints_are_avros() -> None:
    """CRC-64-AVRO, little-endian: the specification's own example."""
    assert fingerprint(fastavro.parse_schema("int")).hex() == "8f5c393f1ad57572"


def test_fingerprints_are_published() -> None:
    rows = [
        f"| [{path.stem}]({path.relative_to(schemas_root())}) | `{fingerprint(schema).hex()}` |"
        for path in sorted(schemas_root().rglob("*.avsc"))
        for schema in [fastavro.parse_schema(json.loads(path.read_text()))]
    ]
    published = re.findall(r"^\| \[\w.*", README, re.MULTILINE)
    assert published == rows, "\n".join(["the table in schemas/README.md must be:", *rows])


def test_the_published_reader_decodes_a_record(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(schemas_root().parent)
    example: dict[str, Any] = {}
    exec(README.split("```python")[2].partition("```")[0], example)
    change = codec("StateChange")
    value = change.encode(fastavro.utils.generate_one(change.schema))
    assert example["decode"](value) == change.decode(value)
