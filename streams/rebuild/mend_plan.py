"""Surveys the losses of a derivation, as a partial restore does, and plans the events to append."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress

from msgspec.structs import replace

from headwater.backup.archive import Archive
from headwater.backup.restore.losses import LossSurvey, Remnants
from headwater.backup.restore.mends import Mend
from headwater.backup.restore.partial import remnants_in
from headwater.backup.view import BackupView
from headwater.errors import UndecodableRecord
from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes.derivation import status_note
from headwater.kafka.groups.source_lag import GroupOffsets
from headwater.log.chain import partition_of
from headwater.log.fold import FoldedAgent, genesis
from headwater.log.large_patches import PART_BYTES
from headwater.log.lifecycle.entry import LIFE_KEY, NO_LIFE, life_in, ops_in
from headwater.log.messages.inboxes import MAX_BATCH, inbox_id, is_inbox, messages_of
from headwater.log.messages.source_progress import PROGRESS_PREFIX, SourceProgress
from headwater.log.records import READERS
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.full_and_incremental import decode_entry
from headwater.state.model import Document
from headwater.state.runtime.inbox import InboxCursor
from headwater.state.runtime.lifecycle import outcome_of

from .derivation import DerivedPartition
from .installation import Installation
from .notes import NotedEvent, RebuildNote, loss_notes, merged
from .source_rewind import RewoundSource
from .sources import PartitionEvents


class MendingPlan:
    """The ``events`` to append, and the ``losses`` that they or an interrupted run mend."""

    def __init__(
        self, target: Installation, archive: Archive | None, parts: Sequence[DerivedPartition]
    ) -> None:
        self._parts = parts
        self._states: dict[str, Document | None] = {}
        """In place of the staged ones."""
        self._sources: defaultdict[str, list[RewoundSource]] = defaultdict(list)
        """By kind."""
        routes = target.routes()
        hosted = {each.agent_id for each in routes if each.kind}
        self._remnants = [self._remnants_of(part, hosted) for part in parts]
        if any(part.has_new_gap for part in parts):
            self._rewind_sources(target, archive)
        self._routes = {each.agent_id: each for each in self._in_doubt(routes)}
        epochs = {name: route.epoch for name, route in self._routes.items()}
        self._survey = LossSurvey(
            self._remnants, epochs, keeps_routes=True, adjust_inbox=self._adjust_inbox
        )
        self.events = [each for number in range(len(parts)) for each in self._events_of(number)]
        earlier = parts[0].history.losses if target.was_interrupted else []
        self.losses = merged([*earlier, self._survey.losses()])

    @property
    def largest_bytes(self) -> int:
        """The size of the largest record to append; at least 1, for its notes."""
        sizes = (len(each.mend.patch) for each in self.events if each.mend)
        return min(max(sizes, default=1), PART_BYTES)

    def owners(self, names: Iterable[str]) -> list[str]:
        """The agents of the inboxes among these ids."""
        return sorted(self._survey.owners[name] for name in names if name in self._survey.owners)

    def steps(self) -> Iterator[Iterable[NotedEvent]]:
        """The events in the order in which they have to be stored, in case of an interruption."""
        if self.events:
            yield (NotedEvent(0, READERS, note) for note in loss_notes(self.losses))
            yield (each for each in self.events if is_inbox(each.agent_id))
            yield (each for each in self.events if not is_inbox(each.agent_id))
        gaps = {n: part.gap for n, part in enumerate(self._parts) if part.has_new_gap}
        if gaps:
            yield (NotedEvent(n, READERS, RebuildNote(gap=gap)) for n, gap in gaps.items())

    def _remnants_of(self, part: DerivedPartition, hosted: set[str]) -> Remnants:
        entries, lives = dict[str, IndexEntry](), {}
        for key, value in part.staged.entries():
            name = key.removeprefix(LIFE_KEY).decode(errors="replace")
            if key.startswith(LIFE_KEY):
                lives[name] = life_in(value)
            elif not key.startswith(b"!"):
                with suppress(UndecodableRecord):  # it is among the unprovable ones
                    entries[name] = decode_entry(value)

        def states(names: Iterable[str]) -> Iterator[tuple[str, Document | None]]:
            for name in names:
                if name in self._states:
                    yield name, self._states[name]
                else:
                    found = part.staged.agent(entries[name]) if name in entries else None
                    yield name, found.document if isinstance(found, FoldedAgent) else None

        heads = {name: entry.head for name, entry in entries.items()}
        heads |= {n: replace(genesis(n), sequence=1) for n in part.unprovable.keys() - heads.keys()}
        ended = set()
        for name, each in part.salvaged.items():
            self._states[name] = each.document
            if deletion := each.deletion:
                heads[name] = replace(heads[name], deleted=True, request_id=deletion.request_id)
                ended.add(name)
            elif each.lacks_beginning and name in hosted and not outcome_of(each.document):
                self._states[name] = None  # after a repair, a node would run it without its task
                ended.add(name)
        return Remnants(
            heads=heads,
            lives=lives,
            states=states,
            is_damaged=part.is_damaged,
            is_loss_known=not part.gap,
            behind=part.salvaged.keys() - ended,
            blocked={name for name in part.unprovable.keys() - ended if not is_inbox(name)},
        )

    def _number(self, name: str) -> int:
        return partition_of(name.encode(), len(self._parts))

    def _in_doubt(self, routes: Iterable[Route]) -> Iterator[Route]:
        """The routes of the agents that are not known to be at their newest version."""
        unsure = {name for part in self._parts for name in (*part.uncertain, *part.unprovable)}
        for route in routes:
            head = self._remnants[self._number(route.agent_id)].heads.get(route.agent_id)
            if route.kind and (route.agent_id in unsure or head is None or not head.exists):
                yield route

    def _rewind_sources(self, target: Installation, archive: Archive | None) -> None:
        """A gap in any partition may have had the messages of any source."""
        groups, sources = target.source_groups(), dict[bytes, RewoundSource]()
        for name in groups:
            remnants = self._remnants[self._number(name)]
            if remnants.is_damaged and name not in remnants.heads:
                remnants.behind.add(name)
        for number, remnants in enumerate(self._remnants):
            if not (names := {n for n in remnants.heads if n.startswith(PROGRESS_PREFIX)}):
                continue
            backed_up = _states_in(archive, number, names) if archive else {}
            found = {}
            for name, document in remnants.states(names):
                earlier, newest = map(_progress_in, (backed_up.get(name), document))
                if newest := newest or earlier:
                    group = groups.get(name, GroupOffsets())
                    found[name.encode()] = RewoundSource(name, earlier, newest, group)
            part = self._parts[number]
            for _, change in _events_in(target, archive, part).changes(0, part.end, found):
                if change.kind in ("CHANGE", "RESTORE"):
                    found[change.agent_id.encode()].take(ops_in(change.patch))
            sources |= found
            remnants.behind |= {key.decode() for key in found}
        by_place = defaultdict(list)
        for source in sources.values():
            self._sources[source.kind].append(source)
            by_place[source.place].append(source)
        for letter in target.letters() if sources else ():
            for source in by_place[letter.place.rpartition("@")[0]]:
                source.take_letter(letter)
        self._states |= {key.decode(): source.document() for key, source in sources.items()}

    def _adjust_inbox(self, name: str, cursor: InboxCursor, inbox: Document) -> None:
        """Let it accept the repeated records of sources, unless the agent has taken them."""
        number, own = self._number(name), inbox_id(name, len(self._parts))
        remnants, salvaged = self._remnants[number], self._parts[number].salvaged.get(own)
        head = salvaged.before.head if salvaged else remnants.heads.get(own, genesis(own))
        has_taken_later = cursor.last // MAX_BATCH > head.version
        lacks_unread = cursor.passed - {each.id for each in messages_of(inbox)}
        for source in self._sources[remnants.lives.get(name, NO_LIFE).kind]:
            if salvaged and not has_taken_later:
                source.take_back(inbox, salvaged.before.document)
            elif has_taken_later and not (lacks_unread or name in remnants.blocked):
                source.withhold_from(inbox)

    def _events_of(self, number: int) -> Iterator[NotedEvent]:
        part, remnants = self._parts[number], self._remnants[number]
        mends = {mend.head.agent_id: mend for mend in self._survey.mends[number]}
        for name, state in part.salvaged.items():
            head = self._survey.newest_head(name)
            if (deletion := state.deletion) is not None:
                mends.setdefault(name, Mend(head, "DELETE", deletion.patch, deletion.request_id))
            elif name in remnants.blocked:
                _, noted = part.history.blocks.get(name.encode(), (0, None))
                if noted != RebuildNote.of(head):
                    yield NotedEvent(number, name, RebuildNote.of(head))
        for name, mend in mends.items():
            yield NotedEvent(number, name, RebuildNote.of(mend.head), mend)
        for name in sorted(self._routes.keys() & remnants.heads.keys()):
            route, life = self._routes[name], remnants.lives.get(name, NO_LIFE)
            is_other = route.status not in (life.status, RouteStatus.DONE)
            if is_other and life.kind and not life.outcome and route.updated_at > life.status_at:
                # A stop or a resume of which only the route is left.
                yield NotedEvent(number, name, replace(status_note(route), is_imported=True))


def _events_in(
    target: Installation, archive: Archive | None, part: DerivedPartition
) -> PartitionEvents:
    """The events that the partition was derived from."""
    events = PartitionEvents(target.committed.topic("events"), part.staged.number)
    if archive is not None and events.first:
        events.extend_back(archive, part.start)
    return events


def _states_in(archive: Archive, number: int, names: set[str]) -> Mapping[str, Document | None]:
    view = BackupView(archive, partial=True)
    remnants = remnants_in(view, view.compacted(number))
    return dict(
        remnants.states(n for n in names & remnants.heads.keys() if remnants.heads[n].exists)
    )


def _progress_in(document: Document | None) -> SourceProgress | None:
    return None if document is None else SourceProgress.of(document)
