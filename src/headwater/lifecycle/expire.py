"""Decides whether a family has expired, and between its expiry and messages to its members.

Retention seals each inbox at the head that it has checked, and then notes the expiry in the root's
partition. A sender that meets a seal notes there that the family is spared. The first note counts.

Notes:
- An agent expires together with its *family*: its descendants, and the agents that it attached
  without ``keep=True``.
- Retention erases an agent only at the version that it checked, so an agent that changes at that
  moment is kept. A change to another family member at that moment is erased with it, as with
  ``hw.delete``.
- Any message calls off an expiry that retention has not recorded yet. A send with ``start``, or a
  source's record, also reopens the agent.
- Once the expiry is recorded, a send with ``start`` or a source's record waits for the erasure, and
  starts a new agent. That send raises ``Unavailable`` after ``send_timeout``. Any other send raises
  ``AgentNotFound``.
- ``consumers/retention/agent_expiry.py`` lists the agents that do not expire.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from typing import NamedTuple

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.staged import Staged, apart, shared
from headwater.diagnostics.crash_points import crash_point
from headwater.fleet.records import RouteStatus
from headwater.log.lifecycle.deletions import used_at
from headwater.log.lifecycle.entry import DeletionNote, Duty, ExpirySeal, LifeEntry, LifeNote
from headwater.log.lifecycle.rules import RULES, LifeEvent, Reaction, Situation, situation_in
from headwater.log.messages.inboxes import InboxChange, inbox_id, messages_of, run_requests, seal_of
from headwater.producer.messages.inbox_writer import call_off_expiry
from headwater.producer.ownership.claim import Claimant
from headwater.producer.publish.appender import Appender
from headwater.producer.publish.staged_calls import reading_agent, reading_life, seeing_admitted
from headwater.producer.sessions.context import Context
from headwater.recovery import Recovered, Recovery
from headwater.shared.conflicts import VERSIONS
from headwater.state.patch import encode_patch
from headwater.state.runtime.belongings import (
    LAYOUT_KEY,
    PAGE_PREFIX,
    Belonging,
    Relation,
    belongings_of,
)
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.inbox import InboxCursor, has_set_aside
from headwater.state.runtime.lifecycle import reopening_message, start_of
from headwater.state.runtime.turn_stop import STOP_TOPIC

IsRecent = Callable[[str, int], bool]
"""Given an id and the time of one of its records: whether that is within the keep time."""


class FamilyMember(NamedTuple):
    """An agent and its inbox as they were checked. ``is_attached``: it is neither the root nor a
    descendant of it.
    """

    found: Recovered
    inbox: Recovered
    is_attached: bool

    @property
    def has_pending_message(self) -> bool:
        """Whether a message is set aside or has yet to get its run, and so must not expire."""
        document, requests = self.found.agent.document, run_requests(self.inbox.agent.document)
        return has_set_aside(document) or bool(reopening_message(document, requests))

    @property
    def received_at(self) -> int:
        """The time of its last message, in ms since 1970. A seal is none."""
        inbox = self.inbox.agent
        if inbox.head.exists and seal_of(inbox.document) is None:
            return inbox.head.updated_at
        return max((each.sent_at for each in messages_of(inbox.document)), default=0)

    @property
    def unread(self) -> int:
        """The number of messages that it has not taken. A stop that came too late is no work."""
        cursor = InboxCursor.of(runtime_of(self.found.agent.document))
        messages = messages_of(self.inbox.agent.document)
        return sum(cursor.is_unread(each.id) for each in messages if each.topic != STOP_TOPIC)


def family_of(context: Context, root: Recovered) -> Staged[list[FamilyMember]]:
    """An agent, and then all that would expire with it, except for the pages of threads."""
    return _surveying(context, root, None)


def expired_family(
    context: Context, root: Recovered, is_recent: IsRecent, *, is_hosted: bool
) -> Staged[list[FamilyMember]]:
    """:func:`family_of`; empty unless all members have expired."""

    def has_expired(member: FamilyMember) -> Staged[bool]:
        found, name, document = member.found, member.found.agent_id, member.found.agent.document
        if has_set_aside(document):  # earlier releases ended the alert with the outcome
            yield from apart()
            context.lives.mark_set_aside(name, document)
        if member.has_pending_message or is_recent(member.inbox.agent_id, member.received_at):
            return False
        if is_hosted and member.is_attached:
            return True
        if is_recent(name, used_at(found.head)):
            return False
        _, life = yield from reading_life(context.recovery, name)
        situation = _situation(found, life)
        is_idle = not (is_hosted if found is root else start_of(document))
        if is_idle != (situation is Situation.IDLE) or (
            is_idle and is_recent(name, life.labels_at)
        ):
            return False
        return RULES[situation, LifeEvent.EXPIRY] is Reaction.DELETE

    family = yield from _surveying(context, root, has_expired)
    return family if is_hosted or not (yield from _has_host(context.recovery, root)) else []


def _surveying(
    context: Context, root: Recovered, check: Callable[[FamilyMember], Staged[bool]] | None
) -> Staged[list[FamilyMember]]:
    """Read a family, one generation at a time; empty as soon as a member fails the ``check``."""
    recovery, gathering = context.recovery, context.batcher.gathering

    def reading(belonging: Belonging, owner: FamilyMember) -> Staged[FamilyMember | None]:
        found = yield from reading_agent(recovery, belonging.agent_id)
        if not (found.head.exists and belonging.includes(found.agent.document)):
            return None
        is_attached = owner.is_attached or belonging.relation is not Relation.CHILD
        return FamilyMember(found, (yield from _inbox_of(recovery, found)), is_attached)

    family: dict[str, FamilyMember] = {}
    level = [FamilyMember(root, (yield from _inbox_of(recovery, root)), False)]
    while level:
        if check is not None and not all((yield from gathering(list(map(check, level))))):
            return []
        family |= {each.found.agent_id: each for each in level}
        reads = [
            reading(each, owner)
            for owner in level
            for each in belongings_of(owner.found.agent_id, owner.found.agent.document)
            if each.agent_id not in family and not each.agent_id.startswith(PAGE_PREFIX)
        ]
        # A descendant that is also attached is checked as a descendant.
        members = [each for each in (yield from gathering(reads)) if each]
        members.sort(key=lambda member: member.is_attached, reverse=True)
        level = list({each.found.agent_id: each for each in members}.values())
    return list(family.values())


def _situation(found: Recovered, life: LifeEntry) -> Situation:
    """As far as the log tells. The expiry's claim finds out whether an owner is live."""
    document = found.agent.document
    if not (life.kind or life.has_start or start_of(document)):
        return Situation.IDLE
    if not (life.kind and (life.outcome or life.status == RouteStatus.DONE)):
        return Situation.RUNNING
    # The status DONE outlives a restore of an unfinished version.
    is_current = life.epoch == found.head.epoch and not start_of(document)
    return situation_in(document, Situation.DONE if is_current else Situation.STOPPED)


def _has_host(recovery: Recovery, thread: Recovered) -> Staged[bool]:
    """A hosted graph of format 3 has not attached its thread."""
    data = thread.agent.document["data"]
    host = data.get("host") if LAYOUT_KEY in data else None
    return isinstance(host, str) and (yield from reading_agent(recovery, host)).head.exists


def is_shared(found: Recovered) -> bool:
    """Shared states may be read for years without a write, and reads leave no record."""
    return VERSIONS in found.agent.document["metadata"]


def decide_expiry(
    context: Context, family: Sequence[FamilyMember], epoch: int
) -> Staged[ExpirySeal | None]:
    """With the root's claim of ``epoch``: the seal if the family expires, None if it is spared."""
    root = family[0].found
    is_alone = not any(belongings_of(root.agent_id, root.agent.document))
    seal = ExpirySeal(root=root.agent_id, epoch=epoch, version=root.version if is_alone else None)
    sealing = [_seal_inbox(context, member, seal) for member in family]
    if not all((yield from context.batcher.gathering(sealing))):
        return None
    crash_point("expiry.before_note")
    note = DeletionNote(version=root.version, epoch=epoch, how=Duty.EXPIRE, seal=seal)
    noted = root.agent_id, LifeNote(at=wall_ms(), deletion=note)
    yield from shared(context.directory.note_all, item=noted)
    head, life = yield from reading_life(context.recovery, root.agent_id)
    return seal if seal.is_final(head, life) else None


def is_covered(recovery: Recovery, found: Recovered, seal: ExpirySeal) -> Staged[bool]:
    """Whether an expiry includes the agent that has this id now, which may be a successor."""
    if found.agent_id.startswith(PAGE_PREFIX):
        return True
    return seal_of((yield from _inbox_of(recovery, found)).agent.document) == seal


def _inbox_of(recovery: Recovery, found: Recovered) -> Staged[Recovered]:
    return reading_agent(recovery, inbox_id(found.agent_id, recovery.partitions), found.next_offset)


def _seal_inbox(context: Context, member: FamilyMember, seal: ExpirySeal) -> Staged[bool]:
    """False if a message, or another expiry, has come first."""
    found, inbox, _ = member
    if other := seal_of(inbox.agent.document):
        yield from apart()
        if not call_off_expiry(context, other):
            return False
    crash_point("expiry.before_seal")
    ops = InboxChange(found.agent_id, inbox.agent, InboxCursor.of(None)).ops(found.version, seal)
    who = Claimant(agent_id=inbox.agent_id, session_id="inbox", request_id=None)
    with closing(Appender(context, who, context.config.send_timeout.total_seconds())) as appender:
        appender.load(inbox)
        sent = appender.append("CHANGE", encode_patch(ops))
        is_seen = yield from seeing_admitted(context, inbox.agent_id, sent)
        return is_seen or bool(appender.outcome())
