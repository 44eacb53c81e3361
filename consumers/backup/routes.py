"""Saves the acts that only ``routes`` has: the stops, kinds and labels that format 3 has written,
until the reconciler has brought them into the log.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec
from msgspec.structs import replace

from headwater.backup.archive import Archive
from headwater.backup.format import INDEX
from headwater.backup.hosted import save_hosted
from headwater.errors import UndecodableRecord
from headwater.fleet.deriving import DERIVED, RecordedRoutes, agent_of
from headwater.fleet.feed import decoded, partitions_of
from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes import LABELS
from headwater.kafka.outcomes import headers_of
from headwater.log.fold import genesis
from headwater.log.lives import LIFE_KEY, NO_LIFE, LifeNote, decode_life

from .source import Source


class RouteCopier:
    """Call :meth:`read` before a moment is taken, and :meth:`save` after it: an act is left out
    only once a moment has its life entry. Not thread-safe.
    """

    def __init__(self, source: Source, archive: Archive) -> None:
        self._source = source
        self._archive = archive
        self._recorded: RecordedRoutes | None = None
        self._next_routes: dict[int, int] = {}
        self._next_index: dict[int, int] = {}
        self._index_ends: dict[int, int] = {}
        self._lives: dict[str, bytes] = {}
        self._suspects: set[str] = set()
        self._saved: list[Route] | None = None

    def read(self) -> None:
        """Read the new routes. A cluster without nodes has no such topic."""
        source = self._source
        if self._recorded is None:
            if not source.has_topic("routes"):
                return
            self._recorded = RecordedRoutes()
        for partition in range(partitions_of("routes")):
            start, end = self._next_routes.get(partition), source.end_of("routes", partition)
            # A topic that was made again begins at 0.
            for message in source.routes(partition, start if (start or 0) <= end else None, end):
                key, route = (
                    (message.key() or b"").decode(errors="replace"),
                    decoded(Route, message),
                )
                if route is not None or message.value() is None:
                    is_derived, at = DERIVED in headers_of(message), message.timestamp()[1]
                    self._recorded.take(key, route, is_derived=is_derived, at=at)
                    self._suspects.add(agent_of(key))
            self._next_routes[partition] = end
        self._index_ends = {p: source.end(INDEX, p) for p in range(source.partitions)}

    def save(self, *, has_moment: bool, compare: bool = True) -> None:
        """Save the acts; without ``compare`` only if they have changed."""
        if self._recorded is None or not self._index_ends:
            return
        if has_moment and self._suspects:
            self._read_lives()
        acts = {name: self._acts(self._recorded, name) for name in sorted(self._suspects)}
        self._suspects = {name for name, found in acts.items() if found}
        routes = [route for found in acts.values() for route in found]
        if compare or routes != self._saved:
            save_hosted(self._archive, routes)
            self._saved = routes

    def _read_lives(self) -> None:
        for partition, end in self._index_ends.items():
            start = self._next_index.get(partition, 0)
            for kept in self._source.read(INDEX, partition, start, end):
                if kept.key.startswith(LIFE_KEY) and kept.value is not None:
                    name = kept.key.removeprefix(LIFE_KEY).decode(errors="replace")
                    self._lives[name] = kept.value
            self._next_index[partition] = max(start, end)

    def _acts(self, recorded: RecordedRoutes, agent_id: str) -> list[Route]:
        life = NO_LIFE
        with suppress(UndecodableRecord, KeyError):
            life = decode_life(self._lives[agent_id])
        # The restore, which has the agent's head, checks the notes against it.
        head = replace(genesis(agent_id), sequence=1, epoch=life.born_epoch + 1)
        return [_route(agent_id, note) for note in recorded.unseen(life, head)]


def _route(agent_id: str, note: LifeNote) -> Route:
    """The record of an act; labels that were removed are empty ones."""
    route = Route(agent_id=agent_id, kind="", node_id="", updated_at=note.at)
    if (act := note.status) is None:
        return replace(
            route, agent_id=LABELS + agent_id, reason=msgspec.json.encode(note.labels).decode()
        )
    return replace(
        route, kind=act.kind, status=RouteStatus(act.status), epoch=act.epoch, reason=act.reason
    )
