"""Removes erased agents from a backup: rewrites the segments that have their records.

It needs only the record of the erasure, not retention's tombstones. The tier has, for each
partition, the offset in ``checkpoints`` below which all erasures are done.

By default, a partition is rewritten at most once in 6 hours. A restore honours every erasure that
was copied, even before that.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

from headwater.backup.archive import Archive
from headwater.backup.format import CHECKPOINTS, INDEX, SNAPSHOTS, Item, Kept
from headwater.backup.merge import clean
from headwater.backup.moment import reach_of_moment
from headwater.backup.names import ROOT, SegmentName, is_behind
from headwater.backup.snapshot_sources import decode_replica, replica_key
from headwater.errors import CorruptData, KeyNotFound, UndecodableRecord
from headwater.log.checkpoints import decode_checkpoint, decode_state, is_state_key
from headwater.log.lifecycle.deletions import decode_deletion, is_deletion_key
from headwater.log.lifecycle.entry import LIFE_KEY, decode_life
from headwater.log.snapshots.full_and_incremental import decode_entry, version_in
from headwater.tiers import Tier

RECENT = 20_000
"""For how many offsets of ``checkpoints`` an erasure is remembered after it is done: retention may
still write a record of the agent that it had planned before.
"""


class _Erasure(NamedTuple):
    """An agent's first version that is not erased, and the offset of the record that says so."""

    version: int
    offset: int


Erasures = Mapping[bytes, _Erasure]


def progress_key(partition: int) -> str:
    """The key of the offset below which a partition's erasures are done."""
    return f"{ROOT}/erased/p{partition:04}"


class BackupEraser:
    """The erasures of one partition."""

    def __init__(self, archive: Archive, partition: int, replica: Tier | None) -> None:
        self._archive = archive
        self._partition = partition
        self._replica = replica
        self._key = progress_key(partition)
        self._done_below: int | None = None
        self._done: dict[bytes, _Erasure] = {}
        self._pending: dict[bytes, _Erasure] = {}

    @property
    def start(self) -> int:
        """The offset in checkpoints from which :meth:`take` needs the records."""
        return max(0, self._progress() - RECENT)

    def advance(self, end: int) -> None:
        """Note that it has taken all records below ``end``, and forget old erasures."""
        if not self._pending and end - self._progress() > RECENT:
            self._save_progress(end)
        self._done = {key: each for key, each in self._done.items() if each.offset >= self.start}

    def take(self, records: Iterable[Kept]) -> None:
        """Note the erasures among records of checkpoints."""
        for kept in records:
            if kept.value is None or not is_deletion_key(kept.key):
                continue
            if (deletion := decode_deletion(kept.value)).erases:
                table = self._done if kept.offset < self._progress() else self._pending
                table[_agent(kept)] = _Erasure(deletion.version, kept.offset)

    def has_removed(self, kept: Kept) -> bool:
        """Whether a record must not be copied, although Kafka still has it."""
        return bool(self._done) and _is_erased(kept, self._done)

    def run(self) -> bool:
        """Carry out the erasures that the backup's moment includes; whether it looked for any."""
        if not self._pending:
            return False
        archive, damage = self._archive, list[CorruptData]()
        reach = reach_of_moment(archive, archive.all(self._partition))
        if reach is not None and all(at >= reach.checkpoints for _, at in self._pending.values()):
            return False
        clean(archive, self._partition)
        indexed: dict[bytes, int] = {}
        affected = []
        for name in sorted(archive.all(self._partition)):
            try:
                found = self._of_pending(name)
            except CorruptData as error:
                damage.append(error)
                continue
            if reach is None or not is_behind(reach, name.after):
                indexed |= {kept.key: _version(kept) or 0 for kept in found if kept.topic == INDEX}
            affected += [name] if found else []
        # An older entry lists snapshots, without which the backup could not be restored.
        due = {key: e for key, e in self._pending.items() if indexed.get(key, 0) >= e.version}
        for key, erasure in due.items():
            self._remove_replica(key.decode(), erasure.version)
        for name in affected if due else ():
            self._rewrite(name, due)
        if damage:
            raise damage[0]
        self._finish(due)
        return True

    def _of_pending(self, name: SegmentName) -> list[Kept]:
        segment = self._archive.read(name)
        found = segment.values(lambda number: _agent(segment.items[number]) in self._pending)
        return [Kept(i.topic, i.offset, i.timestamp, i.key, value) for i, value in found]

    def _rewrite(self, name: SegmentName, due: Erasures) -> None:
        segment = self._archive.read(name)
        left = [kept for kept in segment.records() if not _is_erased(kept, due)]
        if len(left) < len(segment.items):
            self._archive.rewrite(name, segment, left)

    def _remove_replica(self, agent_id: str, version: int) -> None:
        if self._replica is not None:
            with suppress(KeyNotFound, CorruptData):
                if decode_replica(self._replica.load(replica_key(agent_id))).to_version >= version:
                    return
            self._replica.delete(replica_key(agent_id))

    def _finish(self, due: Erasures) -> None:
        for tier in filter(None, (self._archive.tier, self._replica)):
            tier.sweep()
        left = {key: each for key, each in self._pending.items() if key not in due}
        end = max(offset for _, offset in self._pending.values()) + 1
        below = min((offset for _, offset in left.values()), default=end)
        self._save_progress(below)
        self._done.update(due)
        self._pending = left

    def _save_progress(self, below: int) -> None:
        self._archive.tier.save(self._key, b"%d" % below)
        self._done_below = below

    def _progress(self) -> int:
        if self._done_below is None:
            try:
                self._done_below = int(self._archive.tier.load(self._key))
            except KeyNotFound, CorruptData:
                self._done_below = 0
        return self._done_below


def _agent(record: Item | Kept) -> bytes:
    return record.key.removeprefix(LIFE_KEY).partition(b"\0")[0]


def _is_erased(kept: Kept, erasures: Erasures) -> bool:
    found = erasures.get(_agent(kept))
    return found is not None and (version := _version(kept)) is not None and version < found.version


def _version(kept: Kept) -> int | None:
    """The newest version in a record; None for a tombstone, or if it is unknown."""
    if kept.value is None:
        return None
    try:
        if kept.topic == SNAPSHOTS:
            return None if (version := version_in(kept.key)) < 0 else version
        if kept.key.startswith(LIFE_KEY):
            return decode_life(kept.value).born_version
        if kept.topic != CHECKPOINTS:
            return decode_entry(kept.value).head.version
        if is_state_key(kept.key):
            return decode_state(kept.value).version
        return decode_checkpoint(kept.value).version
    except UndecodableRecord, IndexError, ValueError:
        return None
