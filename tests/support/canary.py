"""Searches files for a text, also inside the compressed parts of their formats."""

import glob
import gzip
import struct
from contextlib import suppress

import cramjam

from headwater.backup.format import open_segment
from headwater.backup.snapshot_sources import decode_replica
from headwater.log.snapshots.exports import decode_export
from headwater.tiers import open_tier

_BATCH_HEADER = 61
_CODECS = {0: bytes, 1: gzip.decompress, 3: lambda data: bytes(cramjam.lz4.decompress(data))}


def topics_with(data_dir, text):
    """The topics of which a broker's file has the text, even one that is about to be deleted."""
    found = set()
    # Unlike Path.rglob, glob passes over the folder of a topic that is deleted meanwhile.
    for name in glob.glob("**/*.log*", root_dir=data_dir, recursive=True):  # noqa: PTH207
        path = data_dir / name
        with suppress(FileNotFoundError):
            if path.name[0].isdigit() and any(text in each for each in _batches(path.read_bytes())):
                found.add(path.parent.name.rpartition("-")[0].partition(".")[2])
    return found


def _batches(data):
    at = 0
    while at + _BATCH_HEADER <= len(data):
        length, attributes = struct.unpack_from(">8xi9xh", data, at)
        records, at = data[at + _BATCH_HEADER : at + 12 + length], at + 12 + length
        if at <= len(data):
            yield records and _CODECS[attributes & 7](records)


def keys_with(directory, text):
    """The keys of a backup or replica whose values have the text."""
    with open_tier(str(directory)) as tier:
        return [each.key for each in tier.list() if text in _plain(each.key, tier.load(each.key))]


def _plain(key, value):
    if key.endswith(".seg"):
        return b"".join(kept.key + (kept.value or b"") for kept in open_segment(value).records())
    return decode_replica(value).payload if key.startswith("replica") else value


def exports_with(directory, text):
    """The emergency files whose states have the text."""
    files = [path for path in directory.rglob("[0-9]*") if path.is_file()]
    return [path for path in files if text.decode() in repr(decode_export(path.read_bytes())[1])]
