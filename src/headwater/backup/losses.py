"""A partial restore: finds what was lost with the damaged parts, and mends what refers to it.

A lost agent becomes a deleted one. An inbox continues above the ids that its agent has taken, and a
parent gets each report that could no longer come.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from msgspec.structs import replace

from headwater.backup.archive import append
from headwater.backup.format import CHECKPOINTS, INDEX, SNAPSHOTS, Item
from headwater.backup.hosted import HostedRoute
from headwater.backup.live import Live
from headwater.backup.lives import entry_of, read_index
from headwater.backup.prove import states_of
from headwater.backup.view import BackupView
from headwater.clock import wall_ms
from headwater.fleet.deriving import agent_of
from headwater.log.chain import partition_of
from headwater.log.checkpoints import checkpoint_key, encode_checkpoint
from headwater.log.deletions import KEEPS, deletion_mark
from headwater.log.fold import Agent, Head, fold, genesis, new_agent
from headwater.log.inboxes import (
    MAX_BATCH,
    InboxChange,
    InboxRequest,
    has_key,
    inbox_id,
    is_inbox,
    messages_of,
)
from headwater.log.limits import LIMIT_PREFIX
from headwater.log.lives import LIFE_KEY, NO_LIFE, LifeEntry, after_deletion, encode_life
from headwater.log.progress import PROGRESS_PREFIX
from headwater.log.records import Encoder, StateChange, parse
from headwater.log.sealing import seal
from headwater.log.snapshots import IndexEntry, Pointer, encode_entry, full_snapshot
from headwater.state.calls import HeldKeys
from headwater.state.inbox import CURSOR, InboxCursor, StoredMessage
from headwater.state.life import CHILDREN, REPORTED, START, AgentOutcome, outcome_of
from headwater.state.model import Document
from headwater.state.patch import encode_patch
from headwater.state.reports import AWAITED, FORMER, TOPICS, USUAL_TOPIC
from headwater.state.runtime import NEXT, runtime_of
from headwater.state.spawns import OUTBOX, report_key
from headwater.state.values import pack

LOST_ERROR = "it was lost in a partial restore"
_WRITER = "restore"

_Record = tuple[int, bytes, bytes | None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Losses:
    """What a restore lacks, by the ids of agents.

    ``lost`` agents are gone, and ``outdated`` ones at an earlier version. Others lack messages
    (``lost_inboxes``), their last labels and status (``lost_labels``), children (``lost_children``,
    by parent), or earlier versions and checkpoints (``lost_history``). The ``uncertain`` partitions
    may have lost more, of which nothing in the backup tells.
    """

    lost: tuple[str, ...] = ()
    outdated: tuple[str, ...] = ()
    lost_inboxes: tuple[str, ...] = ()
    lost_labels: tuple[str, ...] = ()
    lost_children: dict[str, tuple[str, ...]] = field(default_factory=dict)
    lost_history: tuple[str, ...] = ()
    uncertain: tuple[int, ...] = ()


class _Survivor(NamedTuple):
    version: int
    runtime: dict[str, Any]
    outcome: AgentOutcome | None

    @property
    def parent(self) -> str | None:
        parent: str | None = self.runtime.get(START, {}).get("parent")
        return parent

    @property
    def least_inbox_version(self) -> int:
        """That of the inbox with the messages and wakes that it has seen."""
        woken: int = self.runtime.get(NEXT, {}).get("woken", 0)
        return max(InboxCursor.of(self.runtime).last // MAX_BATCH, woken)


class LossSurvey:
    """Reads all states of a backup. ``parts`` are its partitions."""

    def __init__(
        self, view: BackupView, parts: Sequence[Live], hosted: Iterable[HostedRoute]
    ) -> None:
        self._view = view
        self._parts = parts
        self._entries: dict[str, IndexEntry] = {}
        self._lives: dict[str, LifeEntry] = {}
        self._survivors: dict[str, _Survivor] = {}
        self._owners: dict[str, str] = {}
        """By the id of an inbox, its agent."""
        self._versions: defaultdict[str, int] = defaultdict(int)
        """The ids of which a damaged partition has a trace, with their highest version."""
        self._gone: set[str] = set()
        self._behind: set[str] = set()
        self._labels: set[str] = set()
        self._history: set[str] = set()
        self._routed = {agent_of(each.agent_id) for each in hosted if each.kind}
        for part in parts:
            self._read(part)
        self._infer()

    def _read(self, part: Live) -> None:
        encoded, lives = read_index(self._view, part)
        entries = {name: entry for name in encoded if (entry := entry_of(name, encoded))}
        self._gone |= encoded.keys() - entries.keys()
        self._entries |= entries
        self._lives |= lives
        for entry, agent in states_of(self._view, part.partition, entries.values()):
            if isinstance(agent, Agent):
                self._take(agent.head, agent.document)
            else:
                self._gone.add(entry.head.agent_id)
        for key in part.behind:
            if key.startswith(LIFE_KEY):
                self._labels.add(_name(key.removeprefix(LIFE_KEY)))
            elif not key.startswith(b"!"):
                self._behind.add(_name(key))
        if part.damaged:
            self._history |= {_name(item.key) for item in _past(part.missed)}
            stored = (self._view.read(each.name).items for each in part.segments)
            for item in _past(i for items in (part.missed, *stored) for i in items):
                name = _name(item.key)
                self._versions[name] = max(self._versions[name], _version(item))

    def _take(self, head: Head, document: Document) -> None:
        if not head.exists or head.agent_id.startswith((LIMIT_PREFIX, PROGRESS_PREFIX)):
            return
        if is_inbox(head.agent_id):
            self._owners[head.agent_id] = str(document["task"])
        else:
            found = _Survivor(head.version, dict(runtime_of(document)), outcome_of(document))
            self._survivors[head.agent_id] = found

    def _infer(self) -> None:
        """Find the losses that only other records tell of."""
        named = {*self._behind, *self._versions, *self._owners.values(), *self._routed}
        named |= {name for name, life in self._lives.items() if life.kind}
        for name, each in self._survivors.items():
            named |= each.runtime.get(CHILDREN, {}).keys() - each.runtime.get(OUTBOX, {}).keys()
            named |= {each.parent} if each.parent else set()
            if each.least_inbox_version > self._head(inbox := self._inbox(name)).version:
                self._behind |= {inbox} if self._part(name).damaged else set()
            is_unlisted = (
                START in each.runtime and name not in self._lives and name not in self._routed
            )
            if is_unlisted and not self._part(name).is_loss_known:
                self._labels.add(name)
        absent = (named | self._behind) - self._entries.keys()
        self._gone |= {name for name in absent if self._part(name).damaged}
        self._behind |= {
            n for n, version in self._versions.items() if version > self._head(n).version
        }
        self._behind -= self._gone
        agents = (name for name in (*self._entries, *self._gone) if not is_inbox(name))
        self._owners |= {self._inbox(name): name for name in agents}

    def _part(self, name: str) -> Live:
        return self._parts[partition_of(name.encode(), len(self._parts))]

    def _inbox(self, name: str) -> str:
        return inbox_id(name, len(self._parts))

    def _head(self, name: str) -> Head:
        return self._entries[name].head if name in self._entries else genesis(name)

    def losses(self) -> Losses:
        """All that is known to be lost."""
        gone = {name for name in self._gone if not is_inbox(name)}
        outdated = {name for name in self._behind if not is_inbox(name)}
        damaged = (n for n in self._gone | self._behind if not n.startswith(LIMIT_PREFIX))
        inboxes = {self._owners.get(n, n) for n in damaged if is_inbox(n)}
        children = {
            name: tuple(sorted(lost))
            for name, each in sorted(self._survivors.items())
            if (lost := gone & each.runtime.get(CHILDREN, {}).keys())
        }
        return Losses(
            lost=tuple(sorted(gone)),
            outdated=tuple(sorted(outdated)),
            lost_inboxes=tuple(sorted(inboxes - gone)),
            lost_labels=tuple(sorted(self._labels - gone)),
            lost_children=children,
            lost_history=tuple(
                sorted(n for n in self._history - gone - outdated if not is_inbox(n))
            ),
            uncertain=tuple(part.partition for part in self._parts if not part.is_loss_known),
        )

    def mend(self) -> None:
        """Append to the view what lets the surviving agents continue."""
        gone = {name for name in self._gone if not is_inbox(name)}
        gone |= {n for n, owner in self._owners.items() if owner in gone and n in self._entries}
        gone |= {n for n in self._gone if self._owners.get(n) not in self._survivors}
        children = defaultdict(list)
        for name, each in self._survivors.items():
            children[each.parent].append(name)
        for part in self._parts:
            records = [r for n in sorted(gone) if self._part(n) is part for r in self._deleted(n)]
            due = [n for n in self._survivors if self._part(n) is part and self._is_affected(n)]
            inboxes = self._inboxes(part, due)
            start = self._view.reach(part.partition).snapshots
            snapshots: list[_Record] = []
            changed = [inboxes[n] for n in due if self._refill(n, inboxes[n], children[n])]
            records += [_stored(inbox, snapshots, start) for inbox in changed]
            append(self._view, part.partition, [*snapshots, *records])

    def _is_affected(self, name: str) -> bool:
        children = self._survivors[name].runtime.get(CHILDREN, ())
        return (
            self._lacks_messages(name)
            or name in self._behind
            or not self._gone.isdisjoint(children)
        )

    def _lacks_messages(self, name: str) -> bool:
        return self._inbox(name) in self._gone or self._inbox(name) in self._behind

    def _deleted(self, name: str) -> Iterator[_Record]:
        """The records of a deletion above all versions of which the backup has a trace."""
        head, life, key = self._head(name), self._lives.get(name, NO_LIFE), name.encode()
        version = max(head.version, self._versions[name], life.born_version)
        agent = new_agent(name)
        agent.head = replace(head, version=version, epoch=max(head.epoch, life.epoch))
        deletion = _extend(agent, "DELETE", KEEPS)
        head = agent.head
        yield INDEX, key, encode_entry(IndexEntry(head, head.hash, ()))
        if (mark := deletion_mark(head, deletion)) is not None:
            yield CHECKPOINTS, checkpoint_key(name, mark.checkpoint_id), encode_checkpoint(mark)
        if not is_inbox(name):
            life = after_deletion(life, head.version, head.epoch, head.updated_at)
            yield INDEX, LIFE_KEY + key, encode_life(life)

    def _inboxes(self, part: Live, names: Sequence[str]) -> dict[str, Agent]:
        """The inboxes of these agents; empty ones in place of those that are lost."""
        found = {name: new_agent(self._inbox(name)) for name in names}
        entries = [self._entries[n] for n in map(self._inbox, names) if n in self._entries]
        for entry, inbox in states_of(self._view, part.partition, entries):
            name = self._owners[entry.head.agent_id]
            found[name].head = entry.head
            if isinstance(inbox, Agent):
                found[name] = inbox
        return found

    def _refill(self, name: str, inbox: Agent, children: Sequence[str]) -> bool:
        """Add the reports that cannot come otherwise, and a wake if messages are lost."""
        agent = self._survivors[name]
        messages = list(self._reports(name, inbox.document, children))
        if self._lacks_messages(name):
            messages.append(InboxRequest.to_wake(agent.version))
            versions = inbox.head.version, self._versions[inbox.head.agent_id]
            inbox.head = replace(inbox.head, version=max(*versions, agent.least_inbox_version))
        held = HeldKeys.of(agent.runtime, wall_ms())
        for first in range(0, len(messages), MAX_BATCH):
            change = InboxChange(name, inbox, InboxCursor.of(agent.runtime), held=held)
            for message in messages[first : first + MAX_BATCH]:
                change.add(message, None)
            _extend(inbox, "CHANGE", encode_patch(change.ops(agent.version)))
        return bool(messages)

    def _reports(self, name: str, inbox: Document, found: Sequence[str]) -> Iterator[StoredMessage]:
        """``found`` are the surviving agents that name it as their parent."""
        parent = self._survivors[name]
        runtime, cursor = parent.runtime, InboxCursor.of(parent.runtime)
        unread = {m.sender for m in messages_of(inbox) if m.key and cursor.is_unread(m.id)}
        for child in sorted({*runtime.get(CHILDREN, ()), *found} - unread):
            key = report_key(child, runtime.get(AWAITED, {}).get(child, 0))
            is_awaited = parent.outcome is None and self._awaits(name, child, has_key(inbox, key))
            if is_awaited and (outcome := self._outcome(name, child)) is not None:
                payload = pack({"agent_id": child, "value": outcome.value, "error": outcome.error})
                key += ":again" * has_key(inbox, key)
                yield StoredMessage(0, self._topic(name, child), payload, key, child, wall_ms())

    def _awaits(self, name: str, child: str, was_sent: bool) -> bool:
        """A parent of format 3 does not note which reports it has taken."""
        runtime = self._survivors[name].runtime
        is_open = any(child in runtime.get(entry, ()) for entry in (AWAITED, OUTBOX))
        if is_open or child not in runtime.get(CHILDREN, ()) or CURSOR not in runtime:
            return True
        return AWAITED not in runtime and not (was_sent or self._lacks_messages(name))

    def _outcome(self, parent: str, child: str) -> AgentOutcome | None:
        """None if the child reports by itself, or its report is not lost."""
        if child in self._gone:
            return AgentOutcome(None, LOST_ERROR)
        if not (self._lacks_messages(parent) or parent in self._behind):
            return None
        if (found := self._survivors.get(child)) is None:
            is_started = child not in self._survivors[parent].runtime.get(OUTBOX, ())
            return AgentOutcome(None, "it was deleted") if is_started else None
        if found.parent != parent:
            return AgentOutcome(None, "another agent has its id")
        former = found.runtime.get(FORMER, {"error": LOST_ERROR})
        outcome = found.outcome or AgentOutcome(former.get("value"), former.get("error"))
        return outcome if REPORTED in found.runtime else None

    def _topic(self, parent: str, child: str) -> str:
        found, runtime = self._survivors.get(child), self._survivors[parent].runtime
        if found is not None and found.parent == parent:
            return str(found.runtime[START]["topic"])
        return str(runtime.get(TOPICS, {}).get(child, USUAL_TOPIC))


def _name(key: bytes) -> str:
    return key.partition(b"\0")[0].decode(errors="replace")


def _past(items: Iterable[Item]) -> Iterator[Item]:
    """The snapshots and checkpoints among records."""
    return (item for item in items if item.topic != INDEX and not item.is_tombstone)


def _version(item: Item) -> int:
    """The newest one in the key of a snapshot; else 0."""
    last = item.key.partition(b"\0")[2].partition(b"\0")[0].partition(b"-")[2]
    return int(last) if item.topic == SNAPSHOTS and last.isdigit() else 0


def _extend(agent: Agent, kind: str, patch: bytes) -> StateChange:
    """Fold a new record, which has no owner, into an agent."""
    head = agent.head = replace(agent.head, nonce=None)
    encoder = Encoder(
        agent_id=head.agent_id,
        epoch=head.epoch,
        nonce=None,
        session_id=head.session_id or _WRITER,
        request_id=None,
        node_id=_WRITER,
        incarnation=bytes(16),
        lease_ms=0,
    )
    value = encoder.record(kind, head.hash, head.sequence + 1, patch, wall_ms())
    fold(agent, change := parse(head.agent_id.encode(), value))
    return change


def _stored(agent: Agent, snapshots: list[_Record], start: int) -> _Record:
    """Add a full snapshot to ``snapshots``, which begin at offset ``start``; returns its entry."""
    head, first = agent.head, start + len(snapshots)
    full = full_snapshot(agent, events_offset=0, node_id=_WRITER, created_at=wall_ms())
    sealed = seal(full)
    snapshots += [(SNAPSHOTS, key.encode(), value) for key, value in sealed.chunks]
    offset = start + len(snapshots)
    snapshots.append((SNAPSHOTS, full.snapshot_id.encode(), sealed.value(range(first, offset))))
    pointer = Pointer(offset, head.version, head.version, len(full.payload))
    return INDEX, head.agent_id.encode(), encode_entry(IndexEntry(head, head.hash, (pointer,)))
