"""Reads Headwater's topics by what `schemas/` publishes, and imports nothing from Headwater.

A real reader should skip what it does not know. This one raises `Unpublished` instead.
"""

import gzip
import hmac
import io
import json
import re
import struct
import tomllib
from base64 import b64encode
from collections import defaultdict
from copy import deepcopy
from fnmatch import fnmatch
from functools import reduce
from hashlib import sha256
from operator import getitem
from pathlib import Path

import cramjam
import fastavro
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from fastavro.schema import fingerprint, to_parsing_canonical_form
from jsonschema import Draft202012Validator
from jsonschema.exceptions import best_match
from msgspec import msgpack

SCHEMAS = Path(__file__).parents[2] / "schemas"
AVRO = b"\xc3\x01"


class Unpublished(Exception):
    """`schemas/` does not describe these bytes."""


def unpack(data):
    return msgpack.decode(data, ext_hook=lambda code, payload: EXTENSIONS[code](bytes(payload)))


EXTENSIONS = {
    1: lambda data: int.from_bytes(data, signed=True),
    **dict.fromkeys((2, 3, 4, 5), unpack),
    **dict.fromkeys((6, 8), bytes.decode),
    7: bytes.hex,
}
DECODERS = {
    "msgpack": unpack,
    "json": json.loads,
    "text": bytes.decode,
    "decimal": lambda data: [int(each) for each in data.split()],
    "int64": lambda data: [each for (each,) in struct.iter_unpack(">q", data)],
    "rows": lambda data: {key: int.from_bytes(at) for key, at in struct.iter_unpack("16s6s", data)},
    "bytes": bytes,
    "empty": lambda data: struct.unpack("", data),
}
DECOMPRESSORS = {
    "none": bytes,
    "gzip": gzip.decompress,
    "lz4": cramjam.lz4.decompress,
    "snappy": cramjam.snappy.decompress_raw,
}


def _as_json(value):
    if isinstance(value, dict):
        return {str(_as_json(key)): _as_json(each) for key, each in value.items()}
    if isinstance(value, list):
        return [_as_json(each) for each in value]
    return b64encode(value).decode() if isinstance(value, bytes) else value


def _closed(schema):
    """A part of a JSON Schema, changed to refuse the fields that it does not list."""
    if schema.get("title") in ("ToolContexts", "StateMetadata"):
        schema["patternProperties"] = {r"^(?!headwater\.)": True}
    if "properties" in schema:
        schema["additionalProperties"] = False
    if "prefixItems" in schema:
        schema["items"] = False
    return schema


class PublishedSchemas:
    """The files of `schemas/`. ``used`` has the numbers of the rows that have matched."""

    def __init__(self, folder=SCHEMAS):
        table = tomllib.loads((folder / "records.toml").read_text())
        self.rows, self._placeholders, self.used = table["records"], table["placeholders"], set()
        self._avro, self._json, self._valid = {}, {}, set()
        for path in folder.rglob("*.avsc"):
            schema = fastavro.parse_schema(json.loads(path.read_text()))
            mark = bytes.fromhex(fingerprint(to_parsing_canonical_form(schema), "CRC-64-AVRO"))
            self._avro[AVRO + mark] = path.name.partition(".")[0] + ".avsc", schema
        for path in folder.glob("json/*.json"):
            schema = json.loads(path.read_text(), object_hook=_closed)
            self._json[f"json/{path.name}"] = Draft202012Validator(schema)
        self.empty_state = self._json["json/State.json"].schema["default"]

    def _matches(self, template, name):
        if isinstance(template, list):
            return name in template
        pattern = re.sub(r"\\{(\w+)\\}", lambda m: self._placeholders[m[1]], re.escape(template))
        return re.fullmatch(pattern, name, re.DOTALL)

    def row(self, topic, part, name, data=None):
        for number, row in enumerate(self.rows):
            if (
                part in row
                and any(fnmatch(topic, each) for each in row["topics"])
                and self._matches(row[part], name)
                and (data is None or row["encoding"] != "tombstone")
                and (data is None or row["encoding"] != "avro" or data.startswith(AVRO))
            ):
                self.used.add(number)
                return row
        raise Unpublished(f"schemas/records.toml has no row for the {part} {name!r} in {topic}")

    def decode(self, topic, part, name, data):
        row = self.row(topic, part, name, data)
        if data is None:
            return None
        if row["encoding"] == "avro":
            return self.avro(row["schema"], data)
        value = DECODERS[row["encoding"]](data)
        return self.validated(row["schema"], value) if "schema" in row else value

    def is_avro(self, file, data):
        return data[:10] in self._avro and self._avro[data[:10]][0] == file

    def avro(self, file, data):
        if not self.is_avro(file, data):
            raise Unpublished(f"{data[2:10].hex()} is no fingerprint of {file}")
        record = fastavro.schemaless_reader(body := io.BytesIO(data[10:]), self._avro[data[:10]][1])
        if body.read():
            raise Unpublished(f"further bytes follow a record of {file}")
        return record

    def validated(self, file, value):
        if (known := (file, sha256(repr(value).encode()).digest())) not in self._valid:
            if error := best_match(self._json[file].iter_errors(_as_json(value))):
                raise Unpublished(f"schemas/{file}, at {error.json_path}: {error.message[:300]}")
            self._valid.add(known)
        return value


def apply_patch(state, operations):
    for code, (*path, last), *arguments in deepcopy(operations):
        parent = reduce(getitem, path, state)
        match code, *arguments:
            case 0, value:
                parent[last] = value
            case (1,):
                del parent[last]
            case 2, value:
                parent[last].append(value)
            case 3, index, count, values:
                parent[last][index : index + count] = values
            case 4, text:
                parent[last] += text
            case 5, inner:
                apply_patch(parent, [[code, [last, *at], *rest] for code, at, *rest in inner])
            case 6, removed, added:
                parent[last] = [each for each in parent[last] if each not in removed] + added
            case 7, runs:
                old = parent[last]
                items = list(old.items()) if isinstance(old, dict) else old
                stretches = zip(runs[::2], runs[1::2], strict=True)
                parts = (items[a : b + 1] or items[b : a + 1][::-1] for a, b in stretches)
                parent[last] = type(old)(item for part in parts for item in part)
            case 8, index, count, part:
                parent[last] = parent[last][:index] + part + parent[last][index + count :]
            case _:
                raise Unpublished(f"schemas/ does not describe the operation {code}")


class AgentChain:
    """What the events of one id have led to."""

    def __init__(self, agent_id, state):
        self.hash = sha256(b"headwater.genesis.v1\0" + agent_id.encode()).digest()
        self.epoch, self.nonce, self.state, self.labels = 0, None, state, {}

    @property
    def runtime(self):
        return self.state["tool_contexts"].get("headwater.runtime", {})

    def admit(self, change, value):
        kind, digest = change["kind"], sha256(value[2:]).digest()
        if kind == "CLAIM":
            if change["epoch"] != self.epoch + 1:
                return False
            digest = sha256(b"headwater.chain.v1\0" + self.hash + digest).digest()
        elif (change["prev"], change["epoch"], change["nonce"]) != (
            self.hash,
            self.epoch,
            self.nonce,
        ):
            return False
        self.hash, self.epoch = digest, change["epoch"]
        self.nonce = None if kind in ("RELEASE", "DELETE") else change["nonce"]
        return True


class OutsideReader:
    """Takes the committed records of one installation: `keys` first, each partition in order."""

    def __init__(self, schemas, master_key=None):
        self.schemas, self._master_key = schemas, master_key
        self.chains, self.newest = {}, defaultdict(dict)
        self.messages = defaultdict(dict)
        """By agent and message id, the topic and payload of all that was sent."""
        self._parts, self._remains = {}, defaultdict(bytes)

    def take(self, topic, partition, offset, key, value, headers):
        headers = list(headers or ())
        if value and self.schemas.is_avro("Encrypted.avsc", value):
            value, hidden = self._decrypt(topic, partition, key, value)
            headers += hidden
        name = (key or b"").decode(errors="replace")
        headers = {n: self.schemas.decode(topic, "header", n, data) for n, data in headers}
        record = self.newest[topic][name] = self.schemas.decode(topic, "key", name, value)
        if record and topic == "events":
            self._take_event(partition, offset, record, value, headers)
        elif record and topic == "snapshots":
            self._take_snapshot(partition, offset, record)
        elif record and topic == "dead-letters" and b"\0replaced-" in (record["key"] or b""):
            self._remains[record["key"]] += record["value"]
            if record["key"].endswith(
                sha256(whole := self._remains[record["key"]]).hexdigest().encode()
            ):
                self.schemas.validated("json/Remains.json", unpack(whole))

    def _decrypt(self, topic, partition, key, value):
        envelope = self.schemas.avro("Encrypted.avsc", value)
        wrapped = self.newest["keys"][envelope["key_id"].hex()]["wrapped"]
        wrapping = AESGCM(hmac.digest(self._master_key, b"headwater wrapping", "sha256"))
        data_key = wrapping.decrypt(wrapped[:12], wrapped[12:], None)
        cipher = AESGCM(hmac.digest(data_key, b"headwater subkey " + envelope["salt"], "sha256"))
        flags = bytes([envelope["compressed"], envelope["has_headers"]])
        place = b"%s\0%d\0%s" % (topic.encode(), partition, key or b"")
        plain = cipher.decrypt(envelope["nonce"], envelope["ciphertext"], flags + place)
        if envelope["compressed"]:
            plain = bytes(cramjam.lz4.decompress_block(plain[4:], int.from_bytes(plain[:4])))
        return unpack(plain) if envelope["has_headers"] else (plain, [])

    def _take_event(self, partition, offset, change, value, headers):
        agent_id, kind, schemas = change["agent_id"], change["kind"], self.schemas
        patch = schemas.decode("events", "patch", kind, change["patch"]) if change["patch"] else []
        chain = self.chains.setdefault(
            agent_id, AgentChain(agent_id, deepcopy(schemas.empty_state))
        )
        if kind == "PART":
            self._parts["events", partition, offset] = patch
        elif kind == "BARRIER":
            chain.labels = headers.get("headwater.life", {}).get("labels", chain.labels)
        elif chain.admit(change, value) and kind in ("CHANGE", "RESTORE", "DELETE"):
            if isinstance(patch, dict):
                whole = b"".join(self._parts["events", partition, at] for at in patch["parts"])
                patch = schemas.decode("events", "patch", kind, whole)
            is_difference = kind == "RESTORE" and change["fold"] >= 4
            self._apply(agent_id, chain, kind, patch, is_difference)

    def _apply(self, agent_id, chain, kind, patch, is_difference):
        had_start = "start" in chain.runtime
        if kind != "CHANGE" and not is_difference:
            chain.state = deepcopy(self.schemas.empty_state)
        if kind == "DELETE":
            chain.labels = {}
            return
        apply_patch(chain.state, patch)
        if not had_start and "start" in chain.runtime:
            chain.labels = chain.runtime["start"]["labels"] or chain.labels
        schema = self.schemas.row("events", "state", agent_id)["schema"]
        self.schemas.validated(schema, chain.state)
        if schema == "json/Inbox.json":
            for message_id, topic, payload, *_ in chain.state["messages"]:
                self.messages[chain.state["task"]][message_id] = [topic, unpack(payload)]

    def _take_snapshot(self, partition, offset, record):
        if "data" in record:
            self._parts["snapshots", partition, offset] = record["data"]
            return
        chunks = (self._parts["snapshots", partition, at] for at in record["chunks"])
        payload = bytes(DECOMPRESSORS[record["codec"]](record["payload"] or b"".join(chunks)))
        assert sha256(payload).digest() == record["checksum"]
        if record["kind"] == "FULL" and not record["to_version"]:
            assert unpack(payload) == self.schemas.empty_state
        elif record["kind"] == "FULL":
            self.schemas.decode("snapshots", "state", record["agent_id"], payload)
        else:
            for patch in unpack(payload):
                self.schemas.validated("json/Patch.json", patch)

    def agent(self, agent_id):
        """Labels, messages and outcome, from `events` alone."""
        chain, sent = self.chains[agent_id], self.messages[agent_id]
        last, passed, *_ = chain.runtime.get("inbox", (0, ()))
        following = chain.runtime.get("next", {})
        return {
            "labels": chain.labels,
            "taken": [each for n, each in sent.items() if n <= last and n not in passed],
            "unread": [each for n, each in sent.items() if n > last or n in passed],
            "outcome": {name: following[name] for name in ("value", "error") if name in following},
        }
