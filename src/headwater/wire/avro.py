"""Avro single-object encoding of every record that Headwater writes.

A value is ``C3 01``, the CRC-64-AVRO fingerprint of its writer's schema (8 bytes, little-endian),
and the Avro body. The fingerprint finds the writer's schema among those shipped in ``schemas/``:
the current ones, their variants such as ``Snapshot.fold4.avsc``, and under ``schemas/history/`` the
older ones. Records of both are resolved to the current schema. Source: Apache Avro specification,
"Single-object encoding".
"""

from __future__ import annotations

import io
import json
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from functools import cache
from importlib.resources import files
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Any, cast

import fastavro
import fastavro.schema

from headwater.errors import UndecodableRecord, UnsupportedFormat

FORMAT = 5
"""The newest format of stored data, which a new cluster has; see ``docs/upgrading.md``."""
PREVIOUS_FORMAT = 4
"""The format that this release writes to an older cluster, until ``headwater upgrade``."""
OLDEST_FORMAT = 2
"""The oldest format that it opens as it is. ``headwater upgrade`` migrates older data."""

MARKER = b"\xc3\x01"
HEADER_BYTES = 10
ENCRYPTED = MARKER + bytes.fromhex("b41ad677b74c69c2")
"""How the envelope of an encrypted value begins."""

# The events, snapshots, index entries and positions of formats before the oldest.
_OUTDATED = tuple(
    MARKER + bytes.fromhex(each)
    for each in (
        "8679e2c296583659",
        "26a4c840a73cec76",
        "1047277d0e6ec243",
        "0b2e46293c710d8e",
        "153bdbcde759eee1",
        "9389516fc5d4d04c",
    )
)

Record = dict[str, Any]
Schema = Any


def schemas_root() -> Traversable | Path:
    """Folder of the ``.avsc`` files: inside the installed package, or in a checkout."""
    packaged = files("headwater") / "schemas"
    if packaged.is_dir():
        return packaged
    return Path(__file__).resolve().parents[3] / "schemas"


def _parse(source: Traversable | Path) -> Schema:
    return fastavro.parse_schema(json.loads(source.read_text(encoding="utf-8")))


def fingerprint(schema: Schema) -> bytes:
    """CRC-64-AVRO of the schema's parsing canonical form, 8 bytes, little-endian."""
    text = fastavro.schema.to_parsing_canonical_form(schema)
    return bytes.fromhex(fastavro.schema.fingerprint(text, "CRC-64-AVRO"))


def is_outdated(value: bytes) -> bool:
    """Whether a record is in a format before :data:`OLDEST_FORMAT`."""
    return value.startswith(_OUTDATED)


def check_not_newer(what: str, found: int) -> None:
    """Raise :class:`UnsupportedFormat` if ``what`` is in a format after :data:`FORMAT`."""
    if found > FORMAT:
        raise UnsupportedFormat(
            f"{what} in format {found}, but this release reads formats up to {FORMAT}: "
            "upgrade headwater"
        )


class RecordCodec:
    """Encodes and decodes one record type.

    ``older`` are the type's variants, and schemas that earlier releases wrote with. Their records
    are resolved to ``schema`` by Avro's rules.
    """

    __slots__ = ("_older", "fingerprint", "header", "name", "schema")

    def __init__(self, schema: Schema, older: Iterable[Schema] = ()) -> None:
        self.schema = schema
        self.name: str = schema["name"].rpartition(".")[2]
        self.fingerprint = fingerprint(schema)
        self.header = MARKER + self.fingerprint
        self._older = {fingerprint(writer): writer for writer in older}

    def body(self, record: Mapping[str, Any]) -> bytes:
        """The Avro body alone, which is what chain hashes cover."""
        out = io.BytesIO()
        fastavro.schemaless_writer(out, self.schema, record)
        return out.getvalue()

    def encode(self, record: Mapping[str, Any]) -> bytes:
        """Header and body."""
        return self.header + self.body(record)

    def decode(self, value: bytes) -> Record:
        """The record in the current schema.

        Raises :class:`UndecodableRecord` for bytes that are no record of this type, and
        :class:`UnsupportedFormat` where they name a schema that this release does not know.
        """
        if value[:2] != MARKER or len(value) < HEADER_BYTES:
            raise UndecodableRecord(
                f"{len(value)} bytes without Avro's single-object marker are no {self.name} record"
            )
        writer_id = value[2:HEADER_BYTES]
        if writer_id == self.fingerprint:
            return self._read(value, self.schema, None)
        writer = self._older.get(writer_id)
        if writer is None and is_outdated(value):
            raise UnsupportedFormat(
                f"{self.name} record in format 1: `headwater upgrade` migrates a cluster in that "
                "format, and `headwater restore-cluster` reads a backup"
            )
        if writer is None and value.startswith(ENCRYPTED):
            raise UnsupportedFormat(
                f"an encrypted {self.name} record: restart this process with "
                "HEADWATER_ENCRYPTION_KEY"
            )
        if writer is None:
            raise UnsupportedFormat(
                f"{self.name} record of schema {writer_id.hex()}, which this release does not "
                f"know (it writes {self.fingerprint.hex()}): if a newer release wrote it, upgrade "
                "headwater"
            )
        return self._read(value, writer, self.schema)

    def decode_start(self, value: bytes, last: str) -> Record:
        """The fields through ``last``, whatever follows them: for a record of an unknown schema
        that begins with the same fields. Raises :class:`UndecodableRecord` where it does not.
        """
        fields = self.schema["fields"]
        count = [field["name"] for field in fields].index(last) + 1
        start = {**self.schema, "fields": fields[:count]}
        return self._read(value, start, None, whole=False)

    def _read(
        self, value: bytes, writer: Schema, reader: Schema | None, *, whole: bool = True
    ) -> Record:
        body = io.BytesIO(value)
        body.seek(HEADER_BYTES)
        try:
            record = cast(Record, fastavro.schemaless_reader(body, writer, reader))
        except MemoryError, RecursionError:
            raise  # this process lacks something; the record may be good
        except Exception as error:  # fastavro raises whatever its parser trips over
            raise UndecodableRecord(f"broken {self.name} record: {error!r}") from error
        if whole and body.tell() != len(value):
            raise UndecodableRecord(
                f"broken {self.name} record: {len(value) - body.tell()} bytes too many"
            )
        return record


@cache
def codec(name: str) -> RecordCodec:
    """The codec of the record type ``name``, as shipped: ``codec("StateChange")``."""
    root = schemas_root()
    history = root / "history"
    older = [_parse(p) for p in root.iterdir() if fnmatchcase(p.name, f"{name}.*.avsc")]
    if history.is_dir():
        older += [_parse(p) for p in history.iterdir() if fnmatchcase(p.name, f"{name}.*avsc")]
    return RecordCodec(_parse(root / f"{name}.avsc"), older)
