"""The records of ``routes`` that no life entry reflects yet; in a backup of format 3, all of them.

They are saved in parts, of which a change replaces one; format 3 has a single value. A key is a
hash of the content, so a listing shows what is up to date. With encryption it is a keyed hash: a
route's reason may be the text of an error.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from hashlib import sha256

import msgspec

from headwater.backup.archive import Archive
from headwater.backup.names import ROOT
from headwater.concurrency.clock import wall_ms
from headwater.encryption.local import PLAIN, LocalCipher
from headwater.errors import CorruptData, KeyNotFound, Unavailable
from headwater.fleet.records import Route, RouteStatus
from headwater.log.lifecycle.causes import Cause

FOLDER = f"{ROOT}/hosted/"

_PART = f"{FOLDER}part-"
_PART_ROUTES, _PART_BYTES = 256, 64 << 10
_LISTINGS = 5


class HostedRoute(msgspec.Struct, frozen=True, array_like=True):
    """An agent, its kind, and the node that runs it or has stopped it. Format 3 saved neither
    epoch nor time.
    """

    agent_id: str
    kind: str
    node_id: str
    status: RouteStatus
    reason: str
    epoch: int = 0
    updated_at: int = 0
    cause: Cause | None = None

    def route(self) -> Route:
        """As a record of ``routes``."""
        return Route(**msgspec.structs.asdict(self))


class _Hosted(msgspec.Struct, frozen=True):
    saved_at: int
    agents: Sequence[HostedRoute]


def save_hosted(archive: Archive, routes: Iterable[Route], cipher: LocalCipher = PLAIN) -> bool:
    """Save the routes unless the tier already has them. True if anything has changed."""
    there, keys = {entry.key for entry in archive.tier.list(FOLDER)}, set()
    for part in _parts(routes):
        digest = sha256(cipher.blind(msgspec.msgpack.encode(part)))
        keys.add(key := f"{_PART}{digest.hexdigest()}")
        if key not in there:
            archive.tier.save(key, msgspec.msgpack.encode(_Hosted(wall_ms(), part)))
    for old in sorted(there - keys):
        archive.tier.delete(old)
    return there != keys


def _parts(routes: Iterable[Route]) -> Iterator[list[HostedRoute]]:
    """The ids decide where parts end, so that a new route leaves the other parts as they are."""
    part, size_bytes = [], 0
    for route in sorted(routes, key=lambda each: each.agent_id):
        part.append(HostedRoute(*(getattr(route, name) for name in HostedRoute.__struct_fields__)))
        size_bytes += len(msgspec.msgpack.encode(part[-1]))
        if size_bytes >= _PART_BYTES or not zlib.crc32(route.agent_id.encode()) % _PART_ROUTES:
            yield part
            part, size_bytes = [], 0
    if part:
        yield part


def load_hosted(archive: Archive) -> Sequence[HostedRoute]:
    """The latest saved routes. Raises :class:`CorruptData`, and :class:`Unavailable` if they keep
    changing. After an interrupted save, the newer record of each agent counts.
    """
    for _ in range(_LISTINGS):
        with suppress(KeyNotFound):  # replaced since it was listed
            values = {
                each.key: _load(archive, each.key) for each in list(archive.tier.list(FOLDER))
            }
            keys = sorted(values, key=lambda key: values[key].saved_at)
            whole = [key for key in keys if not key.startswith(_PART)][-1:]
            keys = [*whole, *(key for key in keys if key.startswith(_PART))]
            newest = {route.agent_id: route for key in keys for route in values[key].agents}
            return tuple(newest[name] for name in sorted(newest))
    raise Unavailable("the backup was changed while it was read; try again")


def _load(archive: Archive, key: str) -> _Hosted:
    try:
        return msgspec.msgpack.decode(archive.tier.load(key), type=_Hosted)
    except msgspec.DecodeError as error:
        raise CorruptData(f"{key} cannot be read: {error}", "hosted") from error
