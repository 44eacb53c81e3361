"""The routes of hosted agents in a backup, so that nodes of a restored cluster run them again.

One value has the routes of all agents. Its key is a hash of the content, so a listing shows whether
it is up to date.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import sha256

import msgspec

from headwater.backup.archive import Archive
from headwater.backup.names import ROOT
from headwater.clock import wall_ms
from headwater.config import Config
from headwater.errors import CorruptData, KeyNotFound
from headwater.fleet.feed import Sender
from headwater.fleet.records import Route, RouteStatus
from headwater.kafka.topics import connect_fleet

FOLDER = f"{ROOT}/hosted/"


class HostedRoute(msgspec.Struct, frozen=True, array_like=True):
    """An agent, its kind, and the node that runs it or has stopped it."""

    agent_id: str
    kind: str
    node_id: str
    status: RouteStatus
    reason: str


class _Hosted(msgspec.Struct, frozen=True):
    saved_at: int
    agents: Sequence[HostedRoute]


def save_hosted(archive: Archive, routes: Iterable[Route]) -> bool:
    """Save the routes unless the tier already has them. True if they were saved."""
    agents = [HostedRoute(r.agent_id, r.kind, r.node_id, r.status, r.reason) for r in routes]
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


def restore_hosted(config: Config, hosted: Sequence[HostedRoute]) -> None:
    """Write the routes of hosted agents to a cluster.

    They have epoch 0, so any claim in this cluster supersedes them. A node with the same id runs
    its agents again. If there is none, a detector reports its failure, and strategies start its
    agents on other nodes.
    """
    if not hosted:
        return
    connect_fleet(config.with_(create_topics=True))
    sender, now = Sender(config, linger_ms=20), wall_ms()
    try:
        routes = [Route(**msgspec.structs.asdict(each), updated_at=now) for each in hosted]
        sender.settle(*(sender.send("routes", route.agent_id, route) for route in routes))
    finally:
        sender.close()
