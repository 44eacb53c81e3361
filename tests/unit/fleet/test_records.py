"""Records of the fleet: each class is its schema, and whatever it holds comes back."""

from __future__ import annotations

from typing import Any

import fastavro.utils
import msgspec
import pytest

from headwater.fleet import records
from headwater.wire import codec, fingerprint
from tests.support.fleetlings import beat, has, of_a_newer_release

CLASSES = [
    *(records.Heartbeat, records.FailureEvent, records.RecoveryResult, records.Command),
    *(records.CommandReply, records.Route, records.AuditRecord, records.Escalation),
    records.Metric,
]
JSON = ("context", "detail", "arguments")


def with_json(record: dict[str, Any]) -> dict[str, Any]:
    """Random text in the fields that hold JSON becomes JSON."""
    for name, value in record.items():
        if name in JSON:
            record[name] = msgspec.json.encode({"text": value}).decode()
        elif name == "tried":
            record[name] = msgspec.json.encode([{"text": value}]).decode()
        elif name in ("steps", "results") and isinstance(value, list):
            record[name] = [with_json(each) for each in value]
    return record


@pytest.mark.parametrize("cls", CLASSES)
def test_round_trip(cls: Any) -> None:
    """Whatever a schema allows, its class reads and writes again, byte by byte."""
    known = codec(cls.__name__)
    for record in fastavro.utils.generate_many(known.schema, 20):
        value = known.encode(with_json(dict(record)))
        assert cls.decode(value).encode() == value


@pytest.mark.parametrize("cls", CLASSES)
def test_a_class_has_the_fields_of_its_schema(cls: Any) -> None:
    """None is missing, and those that were added later default to None."""
    names, fields = (
        [f["name"] for f in codec(cls.__name__).schema["fields"]],
        msgspec.structs.fields(cls),
    )
    assert [field.name for field in fields[: len(names)]] == names
    assert all(field.default is None for field in fields[len(names) :])


def test_text_that_cannot_be_encoded_is_written_out() -> None:
    """Half of an emoji, or a byte of a command line that is no UTF-8, loses no record."""
    record = records.AuditRecord(
        at=1, actor="a", action="b", component="c", reason="no \udcff",
        detail={"errors": ["half \ud83d"]},
    )  # fmt: skip
    found = records.AuditRecord.decode(record.encode())
    assert (found.reason, found.detail) == (r"no \udcff", {"errors": [r"half \ud83d"]})


def test_a_heartbeat_of_a_newer_release_lacks_only_details() -> None:
    """Its process is as alive as any other, and is not to lose its agents during an upgrade."""
    newer = beat(address="b:8080", agents_complete=True, resources=has())
    found = records.Heartbeat.decode(of_a_newer_release(newer))
    assert found == beat(address="b:8080")


def test_every_heartbeat_begins_with_the_same_fields() -> None:
    """Processes of older releases read them, so they never change."""
    schema = codec("Heartbeat").schema
    start = {**schema, "fields": schema["fields"][:9]}
    assert [field["name"] for field in start["fields"]][-1] == "address"
    assert fingerprint(start).hex() == "b3b049c154b77016"
