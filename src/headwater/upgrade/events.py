"""Translates the events of one partition, and folds them by the rules of format 1.

Admission is the same as today. What differs: the hash after *every* record was linked as that after
a claim is, and a RESTORE had either an origin or the difference to the state before it.

Each record is translated, whether it was admitted or not, with ``prev`` replaced by the new hash of
the same head. So readers admit and refuse the same records as before.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable
from contextlib import suppress

import msgspec
from msgspec.structs import asdict, replace

from headwater.errors import InvalidState, UndecodableRecord, UnsupportedFormat
from headwater.log.chain import hash_after_claim, record_digest
from headwater.log.checkpoint_markers import Forget, Note, encode_note, read_note
from headwater.log.fold import OUTSIDE, PATCHING, Admission, FoldedAgent, fold, new_agent, resets
from headwater.log.large_patches import PART_BYTES, cut, encode_large, joined
from headwater.log.records import FOLD_VERSION, NO_PATCH, StateChange, parse
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS
from headwater.state.model import new_document
from headwater.state.patch import whole_patch
from headwater.upgrade.records import decode
from headwater.upgrade.snapshots import OldSnapshots, ProvedSnapshots, read_origin
from headwater.upgrade.spool import ChainLink, LogRecord, Spool
from headwater.upgrade.values import convert, convert_hash
from headwater.wire import HEADER_BYTES, codec, is_outdated

_OLD_FOLD = 1
_DELETED_PATCH = encode_large(b"\x90", [0])
"""A patch whose only part was deleted, in a partition that begins after offset 0."""


class OldAgent:
    """An agent as a reader of format 1 has it, with the old chain hashes.

    Where retention has deleted events, it continues at the next snapshot, or at the index entry,
    which includes all events below ``position``. ``is_verified`` says whether the state is known.
    """

    def __init__(
        self, agent_id: str, snapshots: ProvedSnapshots, entry: IndexEntry | None, position: int
    ) -> None:
        self.agent = new_agent(agent_id)
        self.is_verified = True
        self.snapshots = snapshots
        self._ahead = snapshots.newest_first()
        self._candidates: list[FoldedAgent] | None = None
        self._entry, self._position = entry, position

    def reach(self, offset: float) -> None:
        """Take what snapshots and index say about the events below ``offset``."""
        last = None
        while self._ahead and self._ahead[-1].events_offset <= offset:
            last = self._ahead.pop()
        if last and last.sequence >= self.agent.head.sequence and not self._is_at(last.to_hash):
            self._continue_at(self.snapshots.at_hash(last.to_hash))
        if self._entry is not None and self._position <= offset:
            entry, self._entry = self._entry, None
            if not entry.snapshots:
                self._continue_at(FoldedAgent(entry.head, new_document()))
            elif not self._is_at(entry.head.hash) and not self._is_at(entry.snapshot_hash):
                self._continue_at(self.snapshots.at_hash(entry.snapshot_hash))
            self.agent.head = entry.head

    def _is_at(self, reached: bytes) -> bool:
        return self.is_verified and self.agent.head.hash == reached

    def _continue_at(self, agent: FoldedAgent | None) -> None:
        self.agent, self.is_verified = agent or self.agent, agent is not None

    def try_checkpoints(self, change: StateChange) -> list[bytes]:
        """Continue at a checkpoint's own snapshot if the record extends it, and not the head. For
        a claim, returns the hashes of those that it may extend: the next record shows which.

        The ``events_offset`` of such a snapshot does not say where in the log it belongs.
        """
        if change.kind in OUTSIDE:
            return []
        if self._candidates is None:
            self._candidates = self.snapshots.held()
        if change.prev is None:
            before = [(each, each.head.hash) for each in self._candidates]
            return [reached for each, reached in before if _fold(each, change)]
        for each in self._candidates:
            if each.head.hash == change.prev and each.head.sequence > self.agent.head.sequence:
                self._continue_at(each)
        if change.prev == self.agent.head.hash:
            self._candidates = []
        return []

    def take(self, change: StateChange) -> bool:
        """Fold a record with a converted patch; whether it is admitted."""
        lost = change.patch == _DELETED_PATCH
        admitted = _fold(self.agent, replace(change, patch=NO_PATCH) if lost else change)
        if admitted and resets(change):
            self.is_verified = not lost
        return admitted


def _fold(agent: FoldedAgent, change: StateChange) -> bool:
    before = agent.head.hash
    if fold(agent, change) is not Admission.ADMITTED:
        return False
    agent.head = replace(agent.head, hash=_hash_after(before, change))
    return True


def _hash_after(before: bytes, change: StateChange) -> bytes:
    linked = change.fold == _OLD_FOLD or change.kind == "CLAIM"
    return hash_after_claim(before, change.digest) if linked else change.digest


class EventTranslation:
    """Writes a partition's new events into the spool.

    ``state_hashes`` has the new hash for the old one of each state that a note marks. ``lost``
    describes origins that lead to no state; the new partition must then begin after offset 0.
    """

    def __init__(
        self,
        spool: Spool,
        partition: int,
        snapshots: OldSnapshots,
        agent_of: Callable[[str], OldAgent],
    ) -> None:
        self.state_hashes: dict[bytes, bytes] = {}
        self.lost: list[str] = []
        self.notes: list[tuple[int, str, Note | Forget]] = []
        """The checkpoint markers that took effect, each after its old offset and its agent."""
        self._spool, self._snapshots, self._agent_of = spool, snapshots, agent_of
        self._old, self._new = spool.old("events", partition), spool.new("events", partition)
        self._old_offsets, self._new_offsets = array("q"), array("q")

    def offset(self, old: int) -> int:
        """The new offset for an old one; 0 for one below the first event."""
        if old < self._old.first:
            return 0
        at = bisect_left(self._old_offsets, old)
        return self._new_offsets[at] if at < len(self._new_offsets) else self._new.end

    def take(self, record: LogRecord) -> None:
        """Translate the next record."""
        self._old_offsets.append(record.offset)
        self._new_offsets.append(self._new.end)
        try:
            change = _parse(record)
        except UndecodableRecord, UnsupportedFormat:
            self._new.append(record.timestamp, record.key, _unreadable(record.value))
            return
        if change.kind != "PART":
            old = self._agent_of(change.agent_id)
            old.reach(record.offset)
            self._translate(old, change, record)

    def _translate(self, old: OldAgent, stored: StateChange, record: LogRecord) -> None:
        others = old.try_checkpoints(stored) if self._old.first else []
        before = stored.prev or old.agent.head.hash
        change = self._converted(old, stored, record.offset)
        admitted = old.take(change)
        if (
            admitted
            and stored.kind != change.kind
            and old.is_verified
            and not old.agent.inapplicable
        ):
            change = replace(change, kind="RESTORE", patch=whole_patch(old.agent.document))
        if admitted or (change.kind == "BARRIER" and old.agent.head.exists):
            with suppress(UndecodableRecord):
                if (note := read_note(change)) is not None:
                    self.notes.append((record.offset, change.agent_id, note))
        digest = self._write(change, record)
        if change.kind not in OUTSIDE:
            for head in (before, *others):
                link = self._link_after(head, change, digest)
                self._spool.set_link(_hash_after(head, stored), link, replace=admitted)

    def _link_after(self, old: bytes, change: StateChange, digest: bytes) -> ChainLink:
        if change.kind != "CLAIM":
            return ChainLink(digest, digest)
        before = self._spool.link(old).hash
        return ChainLink(hash_after_claim(before, digest), digest, before)

    def _converted(self, old: OldAgent, change: StateChange, offset: int) -> StateChange:
        """The record that does the same by today's rules."""
        if change.kind not in PATCHING:
            return replace(change, patch=self._note(old, change))
        if change.kind == "RESTORE" and change.fold == _OLD_FOLD:
            if (origin := read_origin(change.patch)) is None:
                change = replace(change, kind="CHANGE")
            else:
                try:
                    return replace(change, patch=whole_patch(self._snapshots.resolve(origin)))
                except VERIFICATION_ERRORS as error:
                    self.lost.append(
                        f"agent {change.agent_id!r}: the state that it took from agent "
                        f"{origin.agent!r} is gone: {error}"
                    )
                    return replace(change, patch=_DELETED_PATCH)
        change = joined(old.agent.head, change, offset, lambda _, parts: self._old.fetch(parts))
        return replace(change, patch=convert(change.patch))

    def _note(self, old: OldAgent, change: StateChange) -> bytes:
        note = _read_note(change)
        if note is None:
            return change.patch
        digest = note.state_hash
        if digest is not None and old.is_verified:
            with suppress(InvalidState):
                current = convert_hash(change.agent_id, old.agent.document, digest)
                self.state_hashes[digest] = current
                digest = current
        return encode_note(replace(note, metadata=convert(note.metadata), state_hash=digest))

    def _write(self, change: StateChange, record: LogRecord) -> bytes:
        prev = change.prev and self._spool.link(change.prev).hash
        fields = asdict(change) | {"fold": FOLD_VERSION, "prev": prev}
        encode = codec("StateChange").encode
        if len(change.patch) > PART_BYTES:
            parts = (encode(fields | {"kind": "PART", "patch": part}) for part in cut(change.patch))
            offsets = [self._new.append(record.timestamp, record.key, part) for part in parts]
            fields["patch"] = encode_large(change.patch, offsets)
        value = encode(fields)
        self._new.append(record.timestamp, record.key, value)
        return record_digest(value)


def _parse(record: LogRecord) -> StateChange:
    value = record.value
    if value is None or not is_outdated(value):
        return parse(record.key, value)
    fields = decode("StateChange", value)
    if fields["fold"] > _OLD_FOLD:
        raise UnsupportedFormat(f"record for fold version {fields['fold']}")
    change = parse(record.key, codec("StateChange").encode(fields | {"fold": FOLD_VERSION}))
    return replace(change, fold=_OLD_FOLD, digest=record_digest(value))


def _unreadable(value: bytes | None) -> bytes | None:
    """The same bytes as a dead letter: with the header of format 1 they would park a partition."""
    return value[HEADER_BYTES:] if value is not None and is_outdated(value) else value


def _read_note(change: StateChange) -> Note | None:
    try:
        return msgspec.msgpack.decode(change.patch, type=Note)
    except msgspec.DecodeError:
        return None
