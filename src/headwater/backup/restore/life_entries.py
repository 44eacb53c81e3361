"""The lives of a restored cluster: completes its life entries, and derives ``routes`` from them.

A restore does what the reconciler would, so that nodes resume the agents that are awake unaided.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress

from msgspec.structs import replace

from headwater.backup.archive import Archive, append
from headwater.backup.format import CHECKPOINTS, INDEX
from headwater.backup.hosted_routes import HostedRoute
from headwater.backup.live import Live, values
from headwater.backup.verify import states_of
from headwater.config import Config
from headwater.errors import UndecodableRecord
from headwater.fleet.clients import FleetProducer
from headwater.fleet.failures.unknown_effects import restored_failure
from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes.derivation import (
    DERIVED_HEADERS,
    derived_routes,
    labels_in,
    status_note,
)
from headwater.fleet.routes.holds import restored_holds
from headwater.fleet.routes.table import LABELS
from headwater.kafka.topics.setup import connect_fleet
from headwater.log.fold import FoldedAgent, Head, genesis
from headwater.log.lifecycle.deletions import Deletion, decode_deletion, is_deletion_key
from headwater.log.lifecycle.entry import (
    LIFE_KEY,
    NO_LIFE,
    Duty,
    LifeEntry,
    LifeNote,
    after_missed_deletion,
    after_note,
    after_release,
    decode_life,
    encode_life,
    with_runtime,
)
from headwater.log.messages.inboxes import is_inbox
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.full_and_incremental import decode_entry
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.lifecycle import outcome_of, start_of, wait_of

_IN_FLIGHT = 10_000


def read_index(archive: Archive, part: Live) -> tuple[dict[str, bytes], dict[str, LifeEntry]]:
    """The encoded index entries of a partition, and its life entries, by agent id."""
    entries, lives = {}, {}
    for item, value in values(archive, part.segments, (INDEX,)):
        name = item.key.removeprefix(LIFE_KEY).decode(errors="replace")
        if value is not None and item.key.startswith(LIFE_KEY):
            with suppress(UndecodableRecord):  # it is made again from the state
                lives[name] = decode_life(value)
        elif value is not None and not item.key.startswith(b"!"):
            entries[name] = value
    return entries, lives


def complete_lives(
    archive: Archive, part: Live, hosted: Mapping[str, Sequence[HostedRoute]]
) -> bool:
    """Append the life entries that lack what format 3 has written: the ``hosted`` records of this
    partition's agents, and the acts in states. Returns whether there were any.
    """
    entries, stored = read_index(archive, part)
    deletions, lives = _deletions(archive, part), dict(stored)
    unsure: list[IndexEntry] = []
    for name in sorted({*entries, *stored, *hosted}):
        life = stored.get(name, NO_LIFE)
        if is_inbox(name) or (entry := entry_of(name, entries)) is None:
            continue
        if (last := deletions.get(name)) and (
            name in stored or name in hosted or entry.head.exists
        ):
            life = after_missed_deletion(life, last.version, last.epoch, last.at)
        lives[name] = life
        is_known = life.has_start and not part.damaged and Duty.REVIEW not in life.owed
        if entry.head.exists and (name in hosted or not is_known):
            unsure.append(entry)
        elif not entry.head.deleted:
            lives[name] = _imported(life, entry.head, hosted.get(name, ()))
    for entry, agent in states_of(archive, part.partition, unsure):
        name = entry.head.agent_id
        found = agent if isinstance(agent, FoldedAgent) else None
        lives[name] = _reviewed(lives[name], entry.head, found, hosted.get(name, ()))
    changed = {name: life for name, life in lives.items() if life != stored.get(name, NO_LIFE)}
    records = [(INDEX, LIFE_KEY + name.encode(), encode_life(v)) for name, v in changed.items()]
    append(archive, part.partition, records)
    return bool(records)


def entry_of(name: str, entries: Mapping[str, bytes]) -> IndexEntry | None:
    """An agent's index entry, also before its first record; None if it is undecodable."""
    with suppress(UndecodableRecord):
        head = genesis(name)
        return decode_entry(entries[name]) if name in entries else IndexEntry(head, head.hash, ())
    return None


def _deletions(archive: Archive, part: Live) -> dict[str, Deletion]:
    marks = values(archive, part.segments, (CHECKPOINTS,))
    found = [decode_deletion(v) for item, v in marks if v is not None and is_deletion_key(item.key)]
    return {each.agent_id: each for each in sorted(found, key=lambda each: each.version)}


def _reviewed(
    life: LifeEntry, head: Head, agent: FoldedAgent | None, records: Sequence[HostedRoute]
) -> LifeEntry:
    """Without the ``agent``, whose state is not verified, the reconciler reviews it later."""
    # After a loss, the entry may be from after the state; so may a saved route.
    life = replace(
        NO_LIFE if life.born_version > head.version else life, epoch=min(life.epoch, head.epoch)
    )
    imported = _imported(life, head, records)
    if agent is None:
        return imported
    document = agent.document
    is_unfinished = outcome_of(document) is None and (
        head.owned or start_of(document) or wait_of(document)
    )
    is_rewound = life.status == RouteStatus.DONE and not life.outcome  # it waits for a start
    if imported.status == RouteStatus.DONE and is_unfinished and not is_rewound:
        imported = replace(imported, status=RouteStatus.RUNNING.value, reason="", cause=None)
    found = with_runtime(imported, runtime_of(document))
    found = found if Duty.REVIEW in life.owed else found.without(Duty.REVIEW)
    return found if head.owned else after_release(found)


def _imported(life: LifeEntry, head: Head, records: Sequence[HostedRoute]) -> LifeEntry:
    for record in records:
        route = record.route()
        if route.agent_id.startswith(LABELS):
            note = LifeNote(at=route.updated_at or life.labels_at + 1, labels=labels_in(route))
        elif not route.epoch or life.has_epoch(route.epoch):
            at = route.updated_at or life.status_at + 1
            note = status_note(replace(route, epoch=head.epoch, updated_at=at))
        else:
            continue
        life = after_note(life, replace(note, is_imported=True), head, b"")
    return life


def routes_of(archive: Archive, part: Live) -> Iterator[Route]:
    """The records of ``routes`` for a partition's unfinished agents. No route names a node. Labels
    and outcomes are in the life entries.
    """
    entries, lives = read_index(archive, part)
    for name, life in lives.items():
        if (entry := entry_of(name, entries)) is None or (life.kind and not entry.head.exists):
            continue
        yield from restored_holds(name, life)
        records = derived_routes(name, life, entry.head.epoch)
        is_due = entry.head.owned or Duty.SPAWN in life.owed or Duty.REPORT in life.owed
        if life.outcome and is_due and (route := records[name]) is not None:
            # A node completes its last step, and takes no further one.
            records[name] = replace(route, status=RouteStatus.RUNNING, reason="", cause=None)
        records.pop(LABELS + name, None)
        yield from (r for r in records.values() if r and r.status is not RouteStatus.DONE)


def has_fleet(archive: Archive, part: Live) -> bool:
    """Whether a partition has an agent with a kind or labels."""
    return any(life.kind or life.labels for life in read_index(archive, part)[1].values())


def write_routes(config: Config, archive: Archive, parts: Sequence[Live]) -> None:
    """Create the fleet's topics in a restored cluster, and write its routes and their reports."""
    connect_fleet(config.with_(create_topics=True))
    with closing(FleetProducer(config, linger_ms=20)) as sender:
        sent = []
        for route in (route for part in parts for route in routes_of(archive, part)):
            sent.append(sender.send("routes", route.agent_id, route, headers=DERIVED_HEADERS))
            if failure := restored_failure(route):
                sent.append(
                    sender.send("recovery", failure.failure_id, failure, by=failure.component)
                )
            if len(sent) >= _IN_FLIGHT:
                sender.settle(*sent)
                sent.clear()
        sender.settle(*sent)
