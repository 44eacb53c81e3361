"""Records as bytes: their Avro encoding, and compression."""

from headwater.wire.avro import (
    FORMAT,
    HEADER_BYTES,
    MARKER,
    OLDEST_FORMAT,
    PREVIOUS_FORMAT,
    Record,
    RecordCodec,
    Schema,
    check_not_newer,
    codec,
    fingerprint,
    is_outdated,
    schemas_root,
)

__all__ = [
    "FORMAT",
    "HEADER_BYTES",
    "MARKER",
    "OLDEST_FORMAT",
    "PREVIOUS_FORMAT",
    "Record",
    "RecordCodec",
    "Schema",
    "check_not_newer",
    "codec",
    "fingerprint",
    "is_outdated",
    "schemas_root",
]
