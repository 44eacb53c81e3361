"""Headwater's parsers of stored bytes, each with valid inputs to begin from.

A parser may raise only Headwater's errors. Where a checksum or a cipher would stop almost every
input, the input is also tried with a valid one.
"""

import datetime
import decimal
import struct
import uuid
import zlib
from contextlib import suppress
from hashlib import sha256

import msgspec

from headwater.backup import format as segments
from headwater.backup.names import Offsets
from headwater.encryption import keyring, records
from headwater.encryption.keys import DataKey
from headwater.errors import HeadwaterError, UnsupportedFormat
from headwater.log import checkpoint_markers, checkpoints, large_patches
from headwater.log.fastpath import MovingHead
from headwater.log.fold import FoldedAgent, apply_stored, fold, new_agent
from headwater.log.lifecycle import entry as life_entry
from headwater.log.records import Encoder, parse
from headwater.log.snapshots import exports, integrity
from headwater.log.snapshots.chunks import decode_snapshot, seal
from headwater.log.snapshots.encoding import IndexEntry, Pointer
from headwater.log.snapshots.full_and_incremental import (
    decode_entry,
    encode_entry,
    full_snapshot,
    increment,
    pack_patches,
)
from headwater.state.model import new_document
from headwater.state.patch import APPEND, REMOVE, SET, SPLICE, TEXT, decode_patch, encode_patch
from headwater.state.values.codec import pack, unpack
from headwater.tiers import envelope
from headwater.wire.lz4_formats import compress_block

VALUES = {
    "text": "a" * 70, "list": [1, 2.5, None, b"\0"], "set": {1, (2, 3)}, "big": 2**80,
    "at": datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC), "day": datetime.date(2026, 1, 2),
    "id": uuid.UUID(int=1), "price": decimal.Decimal("1.5"),
}  # fmt: skip
RUNTIME = {"start": {"kind": "K", "labels": {"a": "b"}}, "outcome": {"value": 1}, "wait": {}}
PATCHES = [
    encode_patch([(SET, ("data",), VALUES), (SET, ("step",), 1)]),
    encode_patch([(APPEND, ("data", "list"), [4]), (SPLICE, ("data", "list"), 0, 1, [5])]),
    encode_patch([(TEXT, ("data", "text"), "b"), (REMOVE, ("data", "set"))]),
    *(
        encode_patch([(SET, ("tool_contexts", life_entry.RUNTIME), {k: v})])
        for k, v in RUNTIME.items()
    ),
]
ENCODER = Encoder(
    agent_id="a", epoch=0, nonce=None, session_id="s", request_id=None, node_id="n",
    incarnation=bytes(16), lease_ms=3000,
)  # fmt: skip
FIRST = ENCODER.record("CHANGE", new_agent("a").head.hash, 1, PATCHES[0], 1)


def typed(call, *arguments):
    with suppress(HeadwaterError):
        return call(*arguments)


def an_agent():
    agent = new_agent("a")
    fold(agent, parse(b"a", FIRST))
    return agent


HEAD, STATE = an_agent().head, pack(an_agent().document)


def record(data):
    moving = MovingHead(new_agent("a").head)
    moving.take(parse(b"a", FIRST), FIRST)
    quick, change = moving.extend(data), typed(parse, b"a", data)
    if change is None:
        assert quick is None, "the fast path admits what the parser refuses"
        return
    assert quick in (None, change.patch)
    typed(checkpoint_markers.read_note, change)
    typed(checkpoint_markers.read_policy, change)
    typed(large_patches.joined, HEAD, change, 9, lambda *_: {})
    typed(fold, FoldedAgent(HEAD, unpack(STATE)), change)


def records_to_begin():
    made = [ENCODER.record("CHANGE", HEAD.hash, 2, each, 2) for each in PATCHES]
    note = checkpoint_markers.encode_note(checkpoint_markers.Forget(forget="x"))
    return [
        *made,
        ENCODER.record("BARRIER", HEAD.hash, 2, note, 2),
        ENCODER.record("RESTORE", HEAD.hash, 2, large_patches.encode_large(PATCHES[0], [1, 2]), 2),
    ]


def patch(data):
    agent = FoldedAgent(HEAD, unpack(STATE))
    try:
        apply_stored(agent, data)
    except UnsupportedFormat:  # an unknown operation
        agent.inapplicable = 1
    assert not agent.inapplicable or pack(agent.document) == STATE, "half of a patch was applied"
    typed(pack, agent.document)
    typed(decode_patch, data)
    typed(unpack, data)
    life_entry.after_patch(life_entry.LifeEntry(), life_entry.ops_in(data))


def snapshot(data):
    for decode in (
        decode_entry, checkpoints.decode_checkpoint, checkpoints.decode_state,
        life_entry.decode_life,
    ):  # fmt: skip
        typed(decode, data)
    if (found := typed(decode_snapshot, data)) is not None:
        found = msgspec.structs.replace(found, checksum=sha256(found.payload).digest())
        typed(integrity.start_agent, found)
        typed(integrity.extend_agent, FoldedAgent(HEAD, unpack(STATE)), found)
        typed(integrity.extend_partly, FoldedAgent(HEAD, unpack(STATE)), found, 2)


def snapshots_to_begin():
    where = {"events_offset": 7, "node_id": "n", "created_at": 1}
    full = full_snapshot(an_agent(), **where)
    more = increment(
        msgspec.structs.replace(HEAD, version=3), from_version=1, from_hash=HEAD.hash,
        change_count=2, payload=pack_patches(PATCHES[1:3]), **where,
    )  # fmt: skip
    entry = IndexEntry(HEAD, HEAD.hash, (Pointer(1, 1, 1, 9),))
    return [
        *(seal(full, compress_bytes=0, compression=c).value() for c in ("gzip", "lz4", "snappy")),
        seal(full).value(),
        seal(more).value(),
        encode_entry(entry),
        checkpoints.encode_checkpoint(
            checkpoints.mark(HEAD, "c", checkpoint_markers.CheckpointType.MANUAL.value)
        ),
        life_entry.encode_life(
            life_entry.after_patch(life_entry.LifeEntry(), decode_patch(PATCHES[3]))
        ),
    ]


def block(data):
    stored = compress_block(data)
    return struct.pack(">III", len(stored), len(data), zlib.crc32(stored)) + stored


def backup(data):
    contents, _, values = data.partition(b"||")
    unchecked = struct.pack(">III", len(data), 1000, zlib.crc32(data)) + data
    for each in (data, b"HWBK\1" + block(contents) + block(values), b"HWBK\1" + unchecked):
        typed(segments.read_items, each)
        typed(lambda stored: list(segments.open_segment(stored).records()), each)


def backups_to_begin():
    kept = [segments.Kept(0, 1, 2, b"a", b"value"), segments.Kept(1, 2, 3, b"b", None)]
    segment = segments.encode_segment(0, Offsets(), Offsets(3, 3, 0), kept)
    return [segment, segments._open_block(segment, 5)[0] + b"||value"]


def export(data):
    typed(exports.decode_export, data)
    typed(exports.decode_export, data + sha256(data).digest())


def exports_to_begin():
    mark = checkpoints.mark(HEAD, "c", checkpoint_markers.CheckpointType.MANUAL.value)
    return [
        exports.encode_export(mark, document, codec)[:-32]
        for document in (an_agent().document, new_document())
        for codec in ("none", "gzip", "lz4", "snappy")
    ]


KEYS, KEY = keyring.Keyring("ab" * 32), DataKey(bytes(32))
OPENER = records.RecordOpener(lambda _: KEY)
SEALED = records.RecordSealer(KEY).seal(b"", b"place")


def envelopes(data):
    typed(envelope.unseal, "key", data)
    typed(keyring.master_of, data)
    typed(keyring.open_object, KEYS, data, b"place")
    typed(OPENER.open, data, b"place")
    nonce = SEALED[records._NONCE_AT : records._FLAGS_AT]
    cipher = KEY.cipher(SEALED[records._SALT_AT : records._NONCE_AT])
    for flags in (b"\0\1", b"\1\0", b"\1\1"):
        inner = cipher.encrypt(nonce, data, flags + b"place")
        start = SEALED[: records._FLAGS_AT] + flags + records._avro_length(len(inner))
        typed(OPENER.open, start + inner, b"place")


def envelopes_to_begin():
    plain = msgspec.msgpack.encode((b"a" * 600, [("name", b"value")]))
    return [
        envelope.seal("key", b"value"),
        KEYS.seal_object(b"value", b"place"),
        records.RecordSealer(KEY).seal(b"a" * 600, b"place", [("name", b"value")]),
        plain,
        len(plain).to_bytes(4) + compress_block(plain),
    ]


PARSERS = {
    "records": (record, records_to_begin),
    "patches": (patch, lambda: PATCHES),
    "snapshots": (snapshot, snapshots_to_begin),
    "backups": (backup, backups_to_begin),
    "exports": (export, exports_to_begin),
    "envelopes": (envelopes, envelopes_to_begin),
}
