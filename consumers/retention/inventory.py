"""Follows the topics, so that each pass reads only new records."""

from __future__ import annotations

import logging
import re
from dataclasses import dataclass, field
from typing import Any

from confluent_kafka import Message
from msgspec.structs import replace

from headwater.backup.pin import BACKUP_KEY, BackupPin, decode_pin
from headwater.errors import HeadwaterError, UndecodableRecord, UnsupportedFormat
from headwater.log.checkpoints import POLICY_KEY, decode_checkpoint, decode_state, is_state_key
from headwater.log.deletions import Deletion, decode_deletion, is_deletion_key
from headwater.log.snapshots import INCREMENTAL, POSITION_KEY, decode_entry
from headwater.wire import codec

from .model import (
    HELD,
    UNREADABLE,
    Indexed,
    Marked,
    State,
    Stored,
)

log = logging.getLogger("headwater.retention")

# Agent ids can contain most characters, so keys are matched from their end.
_CHUNK = re.compile(r"(.*\0\d+-\d+(?:\0c)?)\0\d+", re.DOTALL)
_SNAPSHOT = re.compile(r"(.*)\0(\d+)-(\d+)(\0c)?", re.DOTALL)


@dataclass(slots=True)
class Followed:
    """The live records of one partition of snapshots, index and checkpoints.

    ``next_offsets`` are the offsets by topic from which to read next.
    """

    partition: int
    next_offsets: dict[str, int] = field(default_factory=dict)
    snapshots: dict[str, Stored] = field(default_factory=dict)
    chunks: dict[str, dict[str, int]] = field(default_factory=dict)
    entries: dict[str, tuple[bytes, int]] = field(default_factory=dict)
    checkpoints: dict[bytes, Marked] = field(default_factory=dict)
    states: dict[bytes, State] = field(default_factory=dict)
    policies: dict[str, bytes] = field(default_factory=dict)
    erasures: dict[str, Deletion] = field(default_factory=dict)
    position: int = 0
    backup: BackupPin | None = None

    def index(self) -> dict[str, Indexed]:
        """The newest entry of each agent. Without one, all records of an agent are kept."""
        found = {}
        for name, (value, written_at) in self.entries.items():
            try:
                entry = decode_entry(value)
            except UndecodableRecord as error:
                log.error(
                    "keeping all records of agent %r, whose index entry is unreadable (`headwater "
                    "repair` replaces it): %s", name, error,
                )  # fmt: skip
                continue
            offsets = tuple(p.offset for p in entry.snapshots)
            found[name] = Indexed(
                version=entry.head.version, offsets=offsets, written_at=written_at
            )
        return found

    def take_index(self, message: Message) -> None:
        """Process a record of the index."""
        key, value = message.key() or b"", message.value()
        if key == POSITION_KEY and value is not None:
            self.position = int(codec("Position").decode(value)["next_offset"])
        elif key.startswith(POLICY_KEY):
            name = key.removeprefix(POLICY_KEY).decode()
            if value is None:
                self.policies.pop(name, None)
            else:
                self.policies[name] = value
        elif not key.startswith(b"!"):
            if value is None:
                self.entries.pop(key.decode(), None)
            else:
                self.entries[key.decode()] = value, message.timestamp()[1]

    def take_snapshot(self, message: Message) -> None:
        """Process a record of snapshots."""
        key, value = (message.key() or b"").decode(errors="replace"), message.value()
        chunk = _CHUNK.fullmatch(key)
        if chunk is not None:
            self._take_chunk(chunk[1], key, value)
        elif value is None:
            self.snapshots.pop(key, None)
        else:
            self.snapshots[key] = self._stored(key, value, message)

    def _take_chunk(self, owner: str, key: str, value: bytes | None) -> None:
        chunks = self.chunks.setdefault(owner, {})
        if value is not None:
            chunks[key] = len(key.encode()) + len(value)
            return
        chunks.pop(key, None)
        if not chunks:
            del self.chunks[owner]

    def _stored(self, key: str, value: bytes, message: Message) -> Stored:
        agent_id, kind = "", UNREADABLE
        versions = (0, 0)
        more: dict[str, Any] = {}
        if found := _SNAPSHOT.fullmatch(key):
            agent_id, versions = found[1], (int(found[2]), int(found[3]))
            try:
                kind, more = _described(value)
                kind = HELD if found[4] is not None else kind
            except UnsupportedFormat:
                raise
            except HeadwaterError:
                pass  # undecodable, so it is not known what depends on it
        return Stored(
            key=key,
            agent_id=agent_id,
            kind=kind,
            offset=message.offset() or 0,
            written_at=message.timestamp()[1],
            size=len(message.key() or b"") + len(value),
            from_version=versions[0],
            to_version=versions[1],
            **more,
        )

    def take_checkpoint(self, message: Message) -> None:
        """Process a record of checkpoints."""
        key, value = message.key() or b"", message.value()
        if key == BACKUP_KEY:
            self.backup = None if value is None else decode_pin(value)
        elif key.startswith(b"!"):
            return
        elif value is None:
            self.checkpoints.pop(key, None)
            self.states.pop(key, None)
        elif is_deletion_key(key):
            if (deletion := decode_deletion(value)).erases:
                # By the compactor's clock, like all periods; never before the erasure itself.
                self.erasures[deletion.agent_id] = replace(deletion, at=message.timestamp()[1])
        elif is_state_key(key):
            self.states[key] = _state(message, key, value)
        else:
            self.checkpoints[key] = marked(message, key, value)


def _described(value: bytes) -> tuple[str, dict[str, Any]]:
    """The kind of a snapshot, and further fields."""
    record = codec("Snapshot").decode(value)
    versions = record["to_version"] - record["from_version"]
    return record["kind"], {
        "events_offset": record["events_offset"],
        "exact": record["kind"] != INCREMENTAL or record["change_count"] == versions,
        "session_id": record["session_id"],
    }


def marked(message: Message, key: bytes, value: bytes) -> Marked:
    """The checkpoint in a record."""
    checkpoint = decode_checkpoint(value)
    return Marked(
        key=key,
        agent_id=checkpoint.agent_id,
        checkpoint_id=checkpoint.checkpoint_id,
        type=checkpoint.type,
        version=checkpoint.version,
        sequence=checkpoint.sequence,
        offset=message.offset() or 0,
        # The writer's clock may be ahead.
        made_at=min(checkpoint.created_at, message.timestamp()[1]),
        size=len(key) + len(value),
        deleted=checkpoint.deleted,
        self_contained=checkpoint.self_contained,
    )


def _state(message: Message, key: bytes, value: bytes) -> State:
    state = decode_state(value)
    return State(
        key=key,
        agent_id=state.agent_id,
        checkpoint_id=state.checkpoint_id,
        version=state.version,
        held_at=message.timestamp()[1],
        offset=state.offset,
        size=len(key) + len(value),
    )
