"""The records of ``routes`` that no life entry reflects yet; in a backup of format 3, all of them.

One value has them all. Its key is a hash of the content, so a listing shows whether
it is up to date.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import sha256

import msgspec

from headwater.backup.archive import Archive
from headwater.backup.names import ROOT
from headwater.clock import wall_ms
from headwater.errors import CorruptData, KeyNotFound
from headwater.fleet.records import Route, RouteStatus

FOLDER = f"{ROOT}/hosted/"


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

    def route(self) -> Route:
        """As a record of ``routes``."""
        return Route(**msgspec.structs.asdict(self))


class _Hosted(msgspec.Struct, frozen=True):
    saved_at: int
    agents: Sequence[HostedRoute]


def save_hosted(archive: Archive, routes: Iterable[Route]) -> bool:
    """Save the routes unless the tier already has them. True if they were saved."""
    agents = [
        HostedRoute(*(getattr(r, name) for name in HostedRoute.__struct_fields__)) for r in routes
    ]
    key = f"{FOLDER}{sha256(msgspec.msgpack.encode(agents)).hexdigest()}"
    there = [entry.key for entry in archive.tier.list(FOLDER)]
    if there == [key] or not (there or agents):
        return False
    archive.tier.save(key, msgspec.msgpack.encode(_Hosted(wall_ms(), agents)))
    for old in there:
        if old != key:
            archive.tier.delete(old)
    return True


def load_hosted(archive: Archive) -> Sequence[HostedRoute]:
    """The latest saved routes. Raises :class:`CorruptData`."""
    found = _Hosted(0, ())
    for entry in list(archive.tier.list(FOLDER)):
        try:
            value = msgspec.msgpack.decode(archive.tier.load(entry.key), type=_Hosted)
        except KeyNotFound:
            continue  # replaced since it was listed
        except msgspec.DecodeError as error:
            raise CorruptData(f"{entry.key} cannot be read: {error}", "hosted") from error
        found = max(found, value, key=lambda each: each.saved_at)
    return found.agents
