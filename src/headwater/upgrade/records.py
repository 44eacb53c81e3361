"""The Avro records of format 1. ``schemas/`` beside this module has those that differ."""

from __future__ import annotations

import json
from functools import cache
from importlib.resources import files

import fastavro

from headwater.errors import UndecodableRecord, UnsupportedFormat
from headwater.log.messages.dead_letters import dead_letter, encode_letter
from headwater.wire import Record, RecordCodec, codec

FLEET_RECORDS = {"routes": "Route", "outcomes": "RecoveryResult", "dead-letters": "DeadLetter"}
"""The topics whose records are converted one by one, and their types."""


@cache
def _codec(name: str) -> RecordCodec:
    schemas = {
        file.name: fastavro.parse_schema(json.loads(file.read_text(encoding="utf-8")))
        for file in (files("headwater.upgrade") / "schemas").iterdir()
        if file.name.startswith(f"{name}.")
    }
    return RecordCodec(schemas.pop(f"{name}.avsc"), schemas.values())


def decode(name: str, value: bytes) -> Record:
    """A record of format 1, or one that a later release wrote into the same topic.

    Raises :class:`UndecodableRecord`.
    """
    current = codec(name)
    try:
        return (current if value.startswith(current.header) else _codec(name)).decode(value)
    except UnsupportedFormat as error:
        raise UndecodableRecord(str(error)) from error


def convert_fleet_record(name: str, value: bytes | None) -> bytes | None:
    """A record of :data:`FLEET_RECORDS` in the current format; other bytes as they are."""
    try:
        record = decode(name, value or b"")
    except UndecodableRecord:
        return value
    if name == "RecoveryResult" and record["status"] in ("PARTIAL", "FAILED"):
        record["status"] = "ESCALATED"
    if name == "DeadLetter" and "sha256" not in record:
        record["headers"] = tuple((each["name"], each["value"]) for each in record["headers"])
        return encode_letter(dead_letter(**record, whole=True))
    return codec(name).encode(record)
