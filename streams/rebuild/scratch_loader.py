"""Fills a scratch store with what its replay starts from."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from confluent_kafka import Message

from headwater.backup.archive import Archive
from headwater.backup.format import INDEX, SNAPSHOTS, Kept
from headwater.backup.names import SegmentName
from headwater.backup.restore.relocate import pointed_to
from headwater.errors import CorruptData, UndecodableRecord, UnsupportedFormat
from headwater.kafka.consume.reader import TopicReader
from headwater.kafka.offsets import offset_of
from headwater.log.chain import record_digest
from headwater.log.checkpoints import decode_checkpoint, decode_state, is_held_key, is_state_key
from headwater.log.lifecycle.causes import parse_skip
from headwater.log.messages.dead_letters import DeadLetter, decode_letter
from headwater.log.records import parse
from headwater.log.skips import SKIP_KEY, Skip, decode_skip
from headwater.log.snapshots.full_and_incremental import version_in
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS

from .scratch import ScratchStore


def load_checkpoints(store: ScratchStore, topic: TopicReader, end: int) -> None:
    """Take the partition's checkpoints, deletions and skips, up to offset ``end``."""

    def records() -> Iterator[Kept]:
        for message in topic.scan(store.events.partition, None, end):
            if skip := _take_skip(store, message):
                store.copied_skips.add(skip.offset)
            yield Kept(0, offset_of(message), 0, message.key() or b"!", message.value())

    store.checkpoints.load(filter(_is_readable, records()), end)


def load_skips(store: ScratchStore, index: TopicReader) -> None:
    """Take the skips in the former index, where alone releases before 0.11.0 wrote them."""
    with suppress(*VERIFICATION_ERRORS):
        for message in index.scan(store.events.partition):
            _take_skip(store, message)


def _take_skip(store: ScratchStore, message: Message) -> Skip | None:
    if (message.key() or b"").startswith(SKIP_KEY):
        with suppress(UndecodableRecord, UnsupportedFormat):
            skip = decode_skip(message.value() or b"")
            store.skips[skip.offset] = skip
            return skip
    return None


def _is_readable(record: Kept) -> bool:
    """Whether it is an agent's, and not damaged: one such record must not prevent a rebuild."""
    if record.key.startswith(b"!"):
        return False
    with suppress(UndecodableRecord):
        if record.value is not None:
            (decode_state if is_state_key(record.key) else decode_checkpoint)(record.value)
        return True
    return False


def load_letters(store: ScratchStore, topic: TopicReader, end: int) -> None:
    """Note which events have a dead letter. These also show the operators' decisions to skip an
    event.
    """
    events = store.events

    def own() -> Iterator[Kept]:
        for message in topic.scan(0, None, end):
            try:
                letter = decode_letter(message.value() or b"")
            except UndecodableRecord:
                continue
            if (letter.topic, letter.partition) == (events.topic.name, events.partition):
                _note_skip(store, letter)
                yield Kept(0, offset_of(message), 0, b"%d" % letter.offset, None)

    store.letters.load(own(), end)


def _note_skip(store: ScratchStore, letter: DeadLetter) -> None:
    if (decision := parse_skip(letter.reason)) is None:
        return
    decided_by, reason = decision
    value = letter.value or store.events.fetch([letter.offset]).get(letter.offset, b"")
    try:
        parse(letter.key, value)
        is_skipped = decided_by is not None  # by a release that could not read it
    except UnsupportedFormat:
        is_skipped = True
    except UndecodableRecord:
        is_skipped = decided_by is not None
    if is_skipped:
        store.skips[letter.offset] = Skip(
            offset=letter.offset,
            digest=record_digest(value),
            decided_by=decided_by or "",
            reason=reason,
            decided_at=letter.found_at,
        )


def load_backup(store: ScratchStore, archive: Archive, warn: Callable[[str], None]) -> None:
    """Take the tables of the backup's last whole pass before any damage."""
    for name in _whole_passes(archive, store.events.partition, warn):
        records = list(archive.read(name).records())
        for topic, table in ((SNAPSHOTS, store.snapshots), (INDEX, store.index)):
            table.load((each for each in records if each.topic == topic), name.after[topic])
    _drop_unindexed(store)


def _whole_passes(
    archive: Archive, partition: int, warn: Callable[[str], None]
) -> Sequence[SegmentName]:
    names, whole = archive.chain(partition), 0
    if gap := archive.gap(partition):
        warn(f"the backup is damaged: {gap}")
    for number, name in enumerate(names, 1):
        try:
            segment = archive.read(name)
            for _ in segment.values():  # verifies the checksums
                pass
        except CorruptData as error:
            warn(f"the backup is used only up to {name.key}: {error}")
            break
        whole = whole if segment.is_continued else number
    return names[:whole]


def _drop_unindexed(store: ScratchStore) -> None:
    """A pass copies snapshots after the index, so it may have those of later commits. They would
    overlap the chains of the replay.
    """
    listed = -1
    for key, value in store.index.items():
        if not key.startswith(b"!"):
            with suppress(UndecodableRecord):
                listed = max(listed, pointed_to(value))
    for key in [key for key, _ in store.snapshots.items(listed + 1)]:
        entry = store.entry(key.partition(b"\0")[0])
        is_held = is_held_key(key) or is_held_key(key.rpartition(b"\0")[0])
        if not is_held and version_in(key) > (entry.head.version if entry else -1):
            store.snapshots.put(key, None)
