"""When retention has to look at an agent again, if its records do not change. Pure."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta

from headwater.backup.pin import BackupPin
from headwater.config.tables import with_own_policy
from headwater.log.messages.inboxes import is_inbox
from headwater.state.runtime.belongings import PAGE_PREFIX

from .chains import held
from .inventory import Followed
from .plan import RetentionPolicy, make_plan

_TIMELESS = {"current", "unreadable"}
"""Reasons to keep a snapshot that only a new record ends."""
_MS = timedelta(milliseconds=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentOutlook:
    """What a pass has to do about an agent.

    ``has_work``: records are to be deleted or written, or a checkpoint needs events; the agent is
    then a part of the pass's plan. Otherwise ``reasons`` counts its snapshots, and its plan stays
    the same before ``due_at`` (ms since 1970; None: for ever).
    """

    has_work: bool = False
    due_at: int | None = None
    reasons: Mapping[str, int] = field(default_factory=dict)


def outlook_of(
    agent: Followed, policy: RetentionPolicy, now_ms: int, backup: BackupPin | None
) -> AgentOutlook:
    """The outlook at ``now_ms`` for the records of one agent."""
    records = replace(agent.records(0, young=sys.maxsize), position=sys.maxsize)
    plan = make_plan([records], policy, now_ms)
    (part,) = plan.partitions
    if part.holds or part.low_water < sys.maxsize:
        return AgentOutlook(has_work=True)
    copied = backup.snapshots if backup and backup.expires_at > now_ms else sys.maxsize
    if any(record.offset >= copied for record in held(agent.snapshots.values()).values()):
        return AgentOutlook(has_work=True)  # its checkpoint may need events until that is copied
    if part.drops:
        plan = make_plan([replace(records, backup=backup)], policy, now_ms)
        if plan.partitions[0].drops:
            return AgentOutlook(has_work=True)
        return AgentOutlook(due_at=0, reasons=plan.reasons)  # the backup can advance at any time
    times = [erasure.at + policy.grace_ms for erasure in agent.erasures.values()]
    if agent.checkpoints or plan.reasons.keys() - _TIMELESS:
        times += _ends_of_periods(agent, policy)
    due_at = min((at for at in times if at > now_ms), default=None)
    return AgentOutlook(due_at=due_at, reasons=plan.reasons)


def _ends_of_periods(agent: Followed, policy: RetentionPolicy) -> Iterator[int]:
    """All times with which `plan_agent` compares the present."""
    history_ms, grace_ms = policy.history_ms, policy.grace_ms
    for entry in agent.index.values():
        yield entry.written_at + history_ms
    for deletion in agent.deletions.values():
        yield deletion.at + history_ms
    for record in agent.snapshots.values():
        yield record.written_at + history_ms
        if record.increments:
            yield record.written_at + grace_ms
    for name in {checkpoint.agent_id for checkpoint in agent.checkpoints.values()}:
        configured = policy.checkpoints.of(name)
        former = (each.policy for each in agent.deletions.values() if each.policy)
        for settings in {agent.policies.get(name, b""), *former}:
            own = with_own_policy(configured, settings) if settings else configured
            for checkpoint in agent.checkpoints.values():
                yield checkpoint.made_at + own.keep // _MS
                yield checkpoint.made_at + own.compress_after // _MS


def forgettable_at(agent: Followed, policy: RetentionPolicy) -> int | None:
    """From when on the head of a deleted agent is of no use; None if there is more than that.

    Not at once, because an index entry can be read a pass earlier than the snapshots before it.
    """
    has_records = agent.snapshots or agent.chunks or agent.checkpoints or agent.states
    entries = agent.index.values()
    exists = any(entry.updated_at is not None for entry in entries)
    if has_records or exists or agent.policies or agent.finished:
        return None
    return max((entry.written_at + policy.history_ms for entry in entries), default=0)


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpiryPolicy:
    """The settings ``finished_keep`` and ``idle_keep``."""

    finished: timedelta | None = None
    idle: timedelta | None = None

    def keep(self, name: str, finished: bool | None) -> timedelta | None:
        """How long an agent stays after its last record; ``finished`` is as from `has_finished`.
        Inboxes and pages only go with their owner.
        """
        if finished is not None:
            return self.finished if finished else None
        return None if is_inbox(name) or name.startswith(PAGE_PREFIX) else self.idle

    def expires_at(self, name: str, agent: Followed) -> int | None:
        """The earliest time at which an agent can expire, in ms since 1970; None for never."""
        entry, keep = agent.index.get(name), self.keep(name, agent.finished.get(name))
        if keep is None or entry is None or entry.updated_at is None:
            return None
        return entry.updated_at + keep // _MS
