"""Values and state hashes of format 1, which stored a named time zone without its offset."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial
from hashlib import sha256
from typing import Any
from zoneinfo import ZoneInfo

import msgspec
from msgspec.msgpack import Ext, decode, encode

from headwater.errors import ConfigError, InvalidState
from headwater.state.model import Document, state_hash
from headwater.state.values.codec import canonical, pack, shallow
from headwater.state.values.scalars import DATETIME, FROZENSET, SET, TUPLE

_HASH_TAG = b"headwater.state.v1\0"
_DATETIME_START = re.compile(rb"\x93\xba\d{4}-")

_RewriteZone = Callable[[str, int, Any], Any]


def convert(packed: bytes) -> bytes:
    """A packed value or patch in the current format. Bytes that are neither stay as they are.

    Raises :class:`ConfigError` for a time zone that is not installed.
    """
    try:
        return _rewrite(shallow(packed), _with_offset)
    except msgspec.DecodeError, ValueError, TypeError:
        return packed


def convert_hash(agent_id: str, document: Document, stored: bytes | None) -> bytes:
    """The current hash of a converted state. Raises :class:`InvalidState` unless the state is the
    one for which the hash ``stored`` was computed.
    """
    current = state_hash(agent_id, document)
    before = _rewrite(canonical(document), _without_offset)
    if stored in (None, current, sha256(_HASH_TAG + b"\x92" + pack(agent_id) + before).digest()):
        return current
    raise InvalidState(f"a state of agent {agent_id!r} does not match its hash", "state_hash")


def _rewrite(packed: bytes, zone_of: _RewriteZone) -> bytes:
    if not _DATETIME_START.search(packed):
        return packed
    return encode(decode(packed, ext_hook=partial(_rewrite_extension, zone_of)))


def _rewrite_extension(zone_of: _RewriteZone, code: int, view: memoryview) -> Ext:
    data = bytes(view)
    if code == DATETIME:
        text, fold, zone = decode(data)
        data = encode([text, fold, zone_of(text, fold, zone)])
    elif code == TUPLE:
        data = _rewrite(data, zone_of)
    elif code in (SET, FROZENSET):
        items = (_rewrite(bytes(raw), zone_of) for raw in decode(data, type=list[msgspec.Raw]))
        data = encode([msgspec.Raw(item) for item in sorted(items)])
    return Ext(code, data)


def _with_offset(text: str, fold: int, zone: Any) -> Any:
    if type(zone) is not str:
        return zone
    try:
        installed = ZoneInfo(zone)
    except (KeyError, ValueError, OSError) as error:
        raise ConfigError(
            f"a state has a datetime in time zone {zone!r}, which is not installed here: "
            "pip install --upgrade tzdata"
        ) from error
    offset = datetime.fromisoformat(text).replace(tzinfo=installed, fold=fold).utcoffset()
    return [zone, (offset or timedelta()) // timedelta(microseconds=1)]


def _without_offset(text: str, fold: int, zone: Any) -> Any:
    return zone[0] if type(zone) is list and type(zone[0]) is str else zone
