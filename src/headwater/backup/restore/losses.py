"""Finds what a partial restore or rebuild has lost, and mends what refers to it.

A lost agent becomes a deleted one. An inbox continues above the ids that its agent has taken, and a
parent gets each report that could no longer come. A survey of the mended states finds no more.

- A lost agent's children keep running, and a parent that waits for it gets an error.
- Lost labels and statuses get earlier or initial values, so a stopped agent may run again.
- An agent can still reply to a lost call, but a caller that repeats its key makes a new call.
- Lost permits are granted again, and do not count against the rate.
- A source with lost progress is read again from the listed offset. If none is listed, replay it
  from a time before the backup. Its other lost messages also return only if you replay it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from msgspec.structs import replace

from headwater.backup.restore.mends import Mend, raised
from headwater.concurrency.clock import wall_ms
from headwater.fleet.records import RouteStatus
from headwater.log.chain import partition_of
from headwater.log.fold import FoldedAgent, Head, apply_stored, genesis
from headwater.log.lifecycle.deletions import KEEPS
from headwater.log.lifecycle.entry import NO_LIFE, LifeEntry
from headwater.log.messages.inboxes import (
    MAX_BATCH,
    InboxChange,
    InboxRequest,
    has_key,
    inbox_id,
    is_inbox,
    kept_by_deletion,
    key_entries,
    least_inbox_version,
    messages_of,
    wake_of,
)
from headwater.log.messages.limits import LIMIT_PREFIX
from headwater.log.messages.source_progress import PROGRESS_PREFIX, SourceProgress
from headwater.state.model import Document, new_document
from headwater.state.patch import encode_patch
from headwater.state.runtime.belongings import ATTACHED
from headwater.state.runtime.child_reports import AWAITED, FORMER, RETRY, TOPICS, USUAL_TOPIC
from headwater.state.runtime.entries import DEFERRED, RUNTIME, runtime_of
from headwater.state.runtime.inbox import CURSOR, InboxCursor, StoredMessage
from headwater.state.runtime.kept_calls import HeldKeys
from headwater.state.runtime.lifecycle import (
    CHILDREN,
    REPORTED,
    SPAWNED,
    START,
    AgentOutcome,
    outcome_of,
)
from headwater.state.runtime.replies import DEFERRED_AS
from headwater.state.runtime.spawns import OUTBOX, report_key
from headwater.state.values.codec import pack

LOST_ERROR = "it was lost in a partial restore"
_SHARED = (LIMIT_PREFIX, PROGRESS_PREFIX)
"""The states that belong to no agent."""
_REFERENCES = (
    *(START, SPAWNED, REPORTED, FORMER, RETRY),
    *(CHILDREN, OUTBOX, AWAITED, TOPICS, ATTACHED, CURSOR),
)
"""The runtime entries that a survey keeps of every agent."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Losses:
    """What a restore or a rebuild lacks, by the ids of agents.

    ``lost`` agents are gone, and ``outdated`` ones at an earlier state. Others lack messages
    (``lost_inboxes``), their last labels and status (``lost_labels``), children (``lost_children``,
    by parent), the keys of deferred calls (``lost_calls``), or earlier versions and checkpoints
    (``lost_history``). ``lost_permits`` names limits. ``lost_progress`` has the offset from which
    each source continues, if any is known. The ``uncertain`` partitions may have lost more, of
    which no record tells.
    """

    lost: tuple[str, ...] = ()
    outdated: tuple[str, ...] = ()
    lost_inboxes: tuple[str, ...] = ()
    lost_labels: tuple[str, ...] = ()
    lost_children: dict[str, tuple[str, ...]] = field(default_factory=dict)
    lost_calls: dict[str, tuple[int, ...]] = field(default_factory=dict)
    lost_permits: tuple[str, ...] = ()
    lost_progress: dict[str, int | None] = field(default_factory=dict)
    lost_history: tuple[str, ...] = ()
    uncertain: tuple[int, ...] = ()


@dataclass(slots=True, kw_only=True)
class Remnants:
    """What is left of a partition. ``states`` returns those of some ids in ``heads``, with None for
    one that cannot be verified.
    """

    heads: dict[str, Head]
    lives: Mapping[str, LifeEntry]
    states: Callable[[Iterable[str]], Iterator[tuple[str, Document | None]]]
    is_damaged: bool
    is_loss_known: bool
    unreadable: Collection[str] = ()
    behind: set[str] = field(default_factory=set)
    """The ids that are known to lack changes."""
    blocked: Collection[str] = ()
    """The agents that wait for a repair. Their states are as it will leave them."""
    versions: dict[str, int] = field(default_factory=dict)
    """The ids of which a damaged part has a trace, with their highest version."""
    labels: Collection[str] = ()
    history: Collection[str] = ()


class _Survivor(NamedTuple):
    runtime: dict[str, Any]
    outcome: AgentOutcome | None
    is_proved: bool = True

    @property
    def parent(self) -> str | None:
        parent: str | None = self.runtime.get(START, {}).get("parent")
        return parent


class LossSurvey:
    """Reads all states of the partitions ``parts``. ``routed`` has the agents with a route, each
    with its epoch. If the cluster ``keeps_routes``, outdated agents continue above those epochs.
    ``adjust_inbox`` may change the inbox of an agent that has lost messages.

    ``mends`` lets the surviving agents continue, by partition. ``owners`` has the agent of each
    inbox.
    """

    def __init__(
        self,
        parts: Sequence[Remnants],
        routed: Mapping[str, int],
        *,
        keeps_routes: bool = False,
        adjust_inbox: Callable[[str, InboxCursor, Document], None] = lambda *_: None,
    ) -> None:
        self._adjust_inbox = adjust_inbox
        self.owners: dict[str, str] = {}
        self._parts, self._routed, self._keeps_routes = parts, routed, keeps_routes
        self._survivors: dict[str, _Survivor] = {}
        self._children: defaultdict[str, list[str]] = defaultdict(list)
        """By parent, the surviving agents that name it."""
        self._versions: Counter[str] = Counter()
        """The highest version of each id that another record refers to."""
        self._gone = {name for part in parts for name in part.unreadable}
        self._behind = {name for part in parts for name in part.behind}
        self._calls: dict[str, tuple[int, ...]] = {}
        self._offsets: dict[str, int | None] = {}
        for part in parts:
            self._read(part)
        self._infer()
        self.mends = [list(self._mend(part)) for part in parts]

    def _read(self, part: Remnants) -> None:
        for name, version in part.versions.items():
            self._refer(name, version)
        for name, document in part.states(part.heads):
            if document is None and name in part.blocked:
                self._survivors[name] = _Survivor({}, None, is_proved=False)
            elif document is None:
                self._gone.add(name)
            elif part.heads[name].exists and not name.startswith(_SHARED):
                self._take(name, document)

    def _take(self, name: str, document: Document) -> None:
        if is_inbox(name):
            if owner := document["task"]:
                self.owners[name] = str(owner)
                self._refer(str(owner), max(document["step"], wake_of(document).version))
            return
        runtime = {k: v for k, v in runtime_of(document).items() if k in _REFERENCES}
        found = self._survivors[name] = _Survivor(runtime, outcome_of(document))
        self._refer(self._inbox(name), least_inbox_version(runtime_of(document)))
        if found.parent is not None:
            self._refer(found.parent, spawned := runtime.get(SPAWNED, 0))
            if not 0 < spawned < self._life(found.parent).born_version:
                self._children[found.parent].append(name)

    def _refer(self, name: str, version: int) -> None:
        if version > self._versions[name] and self._part(name).is_damaged:
            self._versions[name] = version

    def _infer(self) -> None:
        """Find the losses that only other records tell of."""
        named = {*self._behind, *self._versions, *self.owners.values(), *self._routed}
        for part in self._parts:
            named |= {*part.versions, *(name for name, life in part.lives.items() if life.kind)}
        for each in self._survivors.values():
            named |= each.runtime.get(CHILDREN, {}).keys() - each.runtime.get(OUTBOX, {}).keys()
        named |= self._children.keys()
        for name in (each for each in named if self._part(each).is_damaged):
            is_behind = self.newest_head(name) != self._head(name)
            if name not in self._part(name).heads or (is_behind and self._head(name).deleted):
                self._gone.add(name)
            elif is_behind:
                self._behind.add(name)
        self._behind -= self._gone
        names = self._gone.union(*(part.heads for part in self._parts))
        self.owners |= {self._inbox(name): name for name in names if not is_inbox(name)}

    def _part(self, name: str) -> Remnants:
        return self._parts[partition_of(name.encode(), len(self._parts))]

    def _inbox(self, name: str) -> str:
        return inbox_id(name, len(self._parts))

    def _head(self, name: str) -> Head:
        return self._part(name).heads.get(name) or genesis(name)

    def _life(self, name: str) -> LifeEntry:
        return self._part(name).lives.get(name, NO_LIFE)

    def newest_head(self, name: str) -> Head:
        """An id's head, raised to the highest numbers that any record refers to."""
        life = self._life(name)
        version = max(self._versions[name], life.born_version)
        epoch = max(self._routed.get(name, 0), life.epoch)
        return raised(self._head(name), version=version, epoch=epoch)

    def losses(self) -> Losses:
        """All that is known to be lost."""
        damaged, parts = self._gone | self._behind, self._parts
        gone = {name for name in (*self._gone, *self._unattached()) if not is_inbox(name)}
        outdated = {n for n in self._behind if not (is_inbox(n) or n in self._part(n).blocked)}
        limits = {name for name in damaged if name.startswith(LIMIT_PREFIX)}
        inboxes = {self.owners.get(name, name) for name in damaged - limits if is_inbox(name)}
        sources = sorted(name for name in damaged if name.startswith(PROGRESS_PREFIX))
        labels = {*(name for part in parts for name in part.labels), *self._unlisted()}
        history = {name for part in parts for name in part.history if not is_inbox(name)}
        children = {
            name: tuple(sorted(lost))
            for name, each in sorted(self._survivors.items())
            if (lost := gone.intersection(each.runtime.get(CHILDREN, ())))
        }
        return Losses(
            lost=tuple(sorted(gone)),
            outdated=tuple(sorted(outdated)),
            lost_inboxes=tuple(sorted(inboxes - gone)),
            lost_labels=tuple(sorted(labels - gone)),
            lost_children=children,
            lost_calls=self._calls,
            lost_permits=tuple(sorted({name.split(":", 3)[-1] for name in limits})),
            lost_progress={name: self._offsets.get(name) for name in sources},
            lost_history=tuple(sorted(history - gone - outdated)),
            uncertain=tuple(n for n, part in enumerate(parts) if not part.is_loss_known),
        )

    def _unattached(self) -> Iterator[str]:
        """They are not deleted, because an owner attaches an id before it creates the agent."""
        names = (n for each in self._survivors.values() for n in each.runtime.get(ATTACHED, ()))
        return (n for n in names if self._part(n).is_damaged and n not in self._part(n).heads)

    def _unlisted(self) -> Iterator[str]:
        for name, each in self._survivors.items():
            part = self._part(name)
            is_listed = name in part.lives or name in self._routed
            if START in each.runtime and not (is_listed or part.is_loss_known):
                yield name

    def _mend(self, part: Remnants) -> Iterator[Mend]:
        damaged = {name for name in self._gone | self._behind if self._part(name) is part}
        lost = {name for name in damaged & self._gone if not is_inbox(name)}
        due = {name for name in part.heads if name in self._survivors and self._is_affected(name)}
        others = damaged - due - set(map(self._inbox, due))
        others |= part.heads.keys() & map(self._inbox, lost)
        states = dict(part.states(part.heads.keys() & {*others, *due, *map(self._inbox, due)}))
        for name in sorted(others):
            yield self._mend_other(name, states.get(name))
        for name in sorted(due):
            own, inbox = (states.get(each) or new_document() for each in (name, self._inbox(name)))
            yield from self._mend_agent(name, own, inbox)
            yield from self._mend_inbox(name, runtime_of(own), inbox)

    def _mend_other(self, name: str, document: Document | None) -> Mend:
        """Of a limit, a source's progress, a lost agent, or an inbox without its agent."""
        head = self.newest_head(name)
        if document and document["session_id"] and name.startswith(_SHARED):
            if progress := name.startswith(PROGRESS_PREFIX) and SourceProgress.of(document):
                document["metadata"]["events_id"] = ""  # so its group's later offset is void
                self._offsets[name] = max(0, progress.next_offset)
            return Mend.restoring(head, document)
        if document and is_inbox(name):
            owner, inbox = self.owners.get(name, name), FoldedAgent(self._head(name), document)
            is_lost = owner in self._gone or not self._head(owner).deleted
            return Mend(head, "DELETE", KEEPS, kept_by_deletion(inbox, is_lost=is_lost))
        return Mend(head, "DELETE", KEEPS)

    def _is_affected(self, name: str) -> bool:
        children = self._survivors[name].runtime.get(CHILDREN, ())
        return self._lacks_records(name) or any(self._is_in_doubt(name, c) for c in children)

    def _lacks_records(self, name: str) -> bool:
        return name in self._behind or self._lacks_messages(name)

    def _lacks_messages(self, name: str) -> bool:
        return self._inbox(name) in self._gone or self._inbox(name) in self._behind

    def _is_in_doubt(self, parent: str, child: str) -> bool:
        """Whether a report may be lost, although no record shows that the parent lacks any."""
        is_damaged = self._part(parent).is_damaged or self._part(child).is_damaged
        is_awaited = child in self._survivors[parent].runtime.get(AWAITED, ())
        return child in self._gone or (is_damaged and is_awaited)

    def _mend_agent(self, name: str, document: Document, inbox: Document) -> Iterator[Mend]:
        """Raise its numbers, and forget the lost messages that it has set aside."""
        if name in self._part(name).blocked or not self._lacks_records(name):
            return
        head = self.newest_head(name) if self._keeps_routes else self._head(name)
        cursor, stored = InboxCursor.of(runtime_of(document)), messages_of(inbox)
        if lost := cursor.aside - {each.id for each in stored}:
            cursor.advance(stored, lost)
            document["tool_contexts"][RUNTIME][CURSOR] = cursor.stored()
        if lost or head != self._head(name):
            yield Mend.restoring(head, document)

    def _mend_inbox(self, name: str, runtime: Mapping[str, Any], found: Document) -> Iterator[Mend]:
        """Add the reports that cannot come otherwise, and a wake if messages are lost."""
        version, cursor = self._head(name).version, InboxCursor.of(runtime)
        messages = list(self._reports(name, found))
        if self._lacks_messages(name):
            keys = key_entries(self._repeated_reports(name), cursor.last, wall_ms())
            messages += InboxRequest.to_wake(version), InboxRequest.to_continue(cursor.shift, keys)
            self._note_lost_calls(name, runtime, found)
            self._adjust_inbox(name, cursor, found)
        head, held = self.newest_head(self._inbox(name)), HeldKeys.of(runtime, wall_ms())
        is_reused = head.deleted or self._life(name).born_version > 0
        inbox = FoldedAgent(replace(head, deleted=is_reused), found)
        for first in range(0, len(messages), MAX_BATCH):
            head = raised(head, version=inbox.head.version)
            change = InboxChange(name, inbox, cursor, held=held)
            for message in messages[first : first + MAX_BATCH]:
                change.add(message, None)
            apply_stored(inbox, encode_patch(change.ops(version)))
            inbox.head = replace(inbox.head, version=inbox.head.version + 1)
        if messages:
            yield Mend.restoring(head, inbox.document)

    def _note_lost_calls(self, name: str, runtime: Mapping[str, Any], inbox: Document) -> None:
        known = {str(each[0]) for each in (*inbox["data"].values(), *inbox["messages"])}
        keyed = (id_ for id_, is_keyed in runtime.get(DEFERRED, {}).items() if is_keyed)
        shown = runtime.get(DEFERRED_AS, {})
        if lost := tuple(shown.get(id_, int(id_)) for id_ in keyed if id_ not in known):
            self._calls[name] = lost

    def _repeated_reports(self, name: str) -> Iterator[str]:
        """The keys of the reports that a parent has taken, and that children will send again."""
        notes_reports = AWAITED in self._survivors[name].runtime
        for child in self._children.get(name, ()) if notes_reports else ():
            runtime = self._survivors[child].runtime
            if REPORTED not in runtime and not self._awaits(name, child, was_sent=False):
                yield report_key(child, -runtime.get(RETRY, 0))

    def _reports(self, name: str, inbox: Document) -> Iterator[StoredMessage]:
        parent = self._survivors[name]
        if parent.outcome is not None or not parent.is_proved:
            return
        runtime, cursor = parent.runtime, InboxCursor.of(parent.runtime)
        unread = {m.sender for m in messages_of(inbox) if m.key and cursor.is_unread(m.id)}
        for child in sorted({*runtime.get(CHILDREN, ()), *self._children.get(name, ())} - unread):
            key = report_key(child, runtime.get(AWAITED, {}).get(child, 0))
            was_sent = has_key(inbox, key)
            if was_sent and name in self._part(name).blocked and child in runtime.get(CHILDREN, ()):
                continue  # its repair owes the report
            if self._awaits(name, child, was_sent) and (outcome := self._outcome(name, child)):
                self._note_lost_report(name, child, was_sent)
                payload = pack({"agent_id": child, "value": outcome.value, "error": outcome.error})
                while has_key(inbox, key):
                    key += ":again"
                yield StoredMessage(0, self._topic(name, child), payload, key, child, wall_ms())

    def _note_lost_report(self, parent: str, child: str, was_sent: bool) -> None:
        """It shows that the parent has lost its taking, or else the inbox the message."""
        is_explained = child in self._gone or child in self._behind or self._lacks_records(parent)
        if not is_explained:
            self._behind.add(parent if was_sent else self._inbox(parent))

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
        if not (self._lacks_records(parent) or self._is_in_doubt(parent, child)):
            return None
        runtime, found = self._survivors[parent].runtime, self._survivors.get(child)
        if found is None:
            outcome = AgentOutcome(None, "it was deleted")
        elif not found.is_proved:
            return None
        elif START not in found.runtime and child in self._behind:
            return found.outcome or AgentOutcome(None, LOST_ERROR)
        elif found.parent != parent:
            outcome = AgentOutcome(None, "another agent has its id")
        elif found.runtime.get(RETRY, 0) < -runtime.get(AWAITED, {}).get(child, 0):
            outcome = AgentOutcome(None, LOST_ERROR)
        else:
            return self._reported(child, found)
        return None if child in runtime.get(OUTBOX, ()) else outcome

    def _reported(self, name: str, child: _Survivor) -> AgentOutcome | None:
        if REPORTED in child.runtime:
            former = child.runtime.get(FORMER, {"error": LOST_ERROR})
            return child.outcome or AgentOutcome(former.get("value"), former.get("error"))
        is_quarantined = self._life(name).status == RouteStatus.QUARANTINED and not child.outcome
        return AgentOutcome(None, "it was quarantined") if is_quarantined else None

    def _topic(self, parent: str, child: str) -> str:
        found, runtime = self._survivors.get(child), self._survivors[parent].runtime
        if found is not None and found.parent == parent:
            return str(found.runtime[START]["topic"])
        return str(runtime.get(TOPICS, {}).get(child, USUAL_TOPIC))
