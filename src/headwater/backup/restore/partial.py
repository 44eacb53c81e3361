"""A partial restore: surveys what is left of a damaged backup, and appends the mends to it.

It cannot use the segments after a missing one, and its agents may come from different moments.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from headwater.backup.archive import append
from headwater.backup.format import CHECKPOINTS, INDEX, SNAPSHOTS, Item
from headwater.backup.hosted_routes import HostedRoute
from headwater.backup.live import Live
from headwater.backup.restore.life_entries import entry_of, read_index
from headwater.backup.restore.losses import Losses, LossSurvey, Remnants
from headwater.backup.restore.mends import WRITER, Mend
from headwater.backup.verify import states_of
from headwater.backup.view import BackupView
from headwater.concurrency.clock import wall_ms
from headwater.fleet.routes.derivation import agent_of
from headwater.log.checkpoints import checkpoint_key, encode_checkpoint
from headwater.log.fold import FoldedAgent, fold
from headwater.log.lifecycle.deletions import deletion_mark
from headwater.log.lifecycle.entry import LIFE_KEY, NO_LIFE, after_deletion, encode_life
from headwater.log.messages.inboxes import is_inbox
from headwater.log.records import parse
from headwater.log.snapshots.chunks import seal
from headwater.log.snapshots.encoding import IndexEntry, Pointer
from headwater.log.snapshots.full_and_incremental import encode_entry, full_snapshot
from headwater.state.model import Document, new_document

_Record = tuple[int, bytes, bytes | None]


def mend_backup(view: BackupView, parts: Sequence[Live], hosted: Iterable[HostedRoute]) -> Losses:
    """Append to the view what lets the surviving agents continue. Reads all states."""
    found = [remnants_in(view, part) for part in parts]
    survey = LossSurvey(found, {agent_of(each.agent_id): 0 for each in hosted if each.kind})
    for number, remnants in enumerate(found):
        mends, start = survey.mends[number], view.reach(number).snapshots
        append(view, number, _records(mends, remnants, start))
    return survey.losses()


def remnants_in(view: BackupView, part: Live) -> Remnants:
    """What a partition of a backup has."""
    encoded, lives = read_index(view, part)
    entries = {name: entry for name in encoded if (entry := entry_of(name, encoded))}

    def states(names: Iterable[str]) -> Iterator[tuple[str, Document | None]]:
        for entry, agent in states_of(view, part.partition, (entries[name] for name in names)):
            yield entry.head.agent_id, agent.document if isinstance(agent, FoldedAgent) else None

    found = Remnants(
        heads={name: entry.head for name, entry in entries.items()},
        lives=lives,
        states=states,
        is_damaged=bool(part.damaged),
        is_loss_known=part.is_loss_known,
        unreadable=encoded.keys() - entries.keys(),
        behind={_name(key) for key in part.behind if not key.startswith(b"!")},
        labels={_name(k.removeprefix(LIFE_KEY)) for k in part.behind if k.startswith(LIFE_KEY)},
    )
    if part.damaged:
        found.history = {_name(item.key) for item in _past(part.missed)}
        stored = (view.read(each.name).items for each in part.segments)
        for item in _past(i for items in (part.missed, *stored) for i in items):
            name = _name(item.key)
            found.versions[name] = max(found.versions.get(name, 0), _version(item))
    return found


def _name(key: bytes) -> str:
    return key.partition(b"\0")[0].decode(errors="replace")


def _past(items: Iterable[Item]) -> Iterator[Item]:
    """The snapshots and checkpoints among records."""
    return (item for item in items if item.topic != INDEX and not item.is_tombstone)


def _version(item: Item) -> int:
    """The newest one in the key of a snapshot; else 0."""
    last = item.key.partition(b"\0")[2].partition(b"\0")[0].partition(b"-")[2]
    return int(last) if item.topic == SNAPSHOTS and last.isdigit() else 0


def _records(mends: Iterable[Mend], remnants: Remnants, start: int) -> Iterator[_Record]:
    """What a compactor would write for them. The snapshots begin at offset ``start``."""
    snapshots: list[_Record] = []
    for mend in mends:
        agent, name = FoldedAgent(mend.head, new_document()), mend.head.agent_id
        fold(agent, change := parse(key := name.encode(), mend.encode()))
        if (mark := deletion_mark(head := agent.head, change)) is None:
            yield _stored(agent, snapshots, start)
            continue
        yield INDEX, key, encode_entry(IndexEntry(head, head.hash, ()))
        yield CHECKPOINTS, checkpoint_key(name, mark.checkpoint_id), encode_checkpoint(mark)
        if not is_inbox(name):
            life = remnants.lives.get(name, NO_LIFE)
            life = after_deletion(life, head.version, head.epoch, head.updated_at)
            yield INDEX, LIFE_KEY + key, encode_life(life)
    yield from snapshots


def _stored(agent: FoldedAgent, snapshots: list[_Record], start: int) -> _Record:
    """Add a full snapshot to ``snapshots``, which begin at offset ``start``; returns its entry."""
    head, first = agent.head, start + len(snapshots)
    full = full_snapshot(agent, events_offset=0, node_id=WRITER, created_at=wall_ms())
    sealed = seal(full)
    snapshots += [(SNAPSHOTS, key.encode(), value) for key, value in sealed.chunks]
    offset = start + len(snapshots)
    snapshots.append((SNAPSHOTS, full.snapshot_id.encode(), sealed.value(range(first, offset))))
    pointer = Pointer(offset, head.version, head.version, len(full.payload))
    return INDEX, head.agent_id.encode(), encode_entry(IndexEntry(head, head.hash, (pointer,)))
