"""A search for canaries in files, and a support desk with an error that has one."""

import gzip
import re
import struct
from pathlib import Path

import lz4.frame

from examples.support_desk import agents
from headwater.backup.format import open_segment
from headwater.tiers.envelope import OVERHEAD_BYTES

CANARIES = {
    "task": "qZxJvKwQpXzYjVk",
    "message": "WqXkZjYvJxQzKpV",
    "effect": "zKqVxWjPyZkXvQj",
    "error": "JvQwXzKyVqZpWxk",
    "dead letter": "xYkQjZwVpKxJqWz",
}
FAILS = "This one fails."

_BATCH = struct.Struct(">qiibIh")  # offset, length, leader epoch, magic, CRC, attributes
_RECORDS_AT, _LENGTH_END = 61, 12
_CODECS = {0: bytes, 1: gzip.decompress, 3: lz4.frame.decompress}


class Ticket(agents.Ticket):
    max_attempts = 2

    async def publish(self, agent, answer):
        if agent.state.messages[0]["content"] == FAILS:
            raise ValueError(f"cannot answer {CANARIES['error']}")
        await super().publish(agent, answer)


def canaries_in(files):
    """The names of the canaries that these files have, as they are or decompressed."""
    found = set()
    for file in files:
        for data in _forms(file):
            found |= {name for name, text in CANARIES.items() if text.encode() in data}
    return found


def _forms(file: Path):
    if file.suffix in (".index", ".timeindex"):  # 10 MB each, of offsets and zeros
        return
    try:
        data = file.read_bytes()
    except FileNotFoundError, IsADirectoryError:
        return
    yield data
    if re.fullmatch(r"\d{20}\.log", file.name):
        yield from _batches(data)
    elif data[OVERHEAD_BYTES:].startswith(b"HWBK"):
        yield from (each.value or b"" for each in open_segment(data[OVERHEAD_BYTES:]).records())


def _batches(segment):
    """The records of each batch of a broker's segment, which may end in the middle of one."""
    at = 0
    while at + _RECORDS_AT <= len(segment):
        _, length, _, magic, _, attributes = _BATCH.unpack_from(segment, at)
        if (end := at + _LENGTH_END + length) > len(segment):
            return
        assert magic == 2
        yield _CODECS[attributes & 7](segment[at + _RECORDS_AT : end])
        at = end
