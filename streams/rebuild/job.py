"""The steps of a rebuild. Every run begins anew, from the events and the backup.

A partial one appends its mends to the events, and then replays them as any later run will.

So another rebuild from the same or a newer backup keeps all repairs and later changes, and an
unrepaired agent stays unprovable. Once the services run, ``heal`` repairs such agents within about
a minute. A repair undoes reactions to messages but not their effects, so the messages stay taken.
An inbox keeps the messages that were sent after the missing events. An unfinished hosted agent
whose start is missing counts as lost.

If a backup with the missing events turns up, pass it with ``--from``. Agents that have not changed
since the first rebuild get their lost changes back, and repaired ones keep their present state. Any
other agent that continued without its lost changes is unprovable, and its repair undoes its work
since the first rebuild.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field

from headwater.backup.pin import read_pin
from headwater.backup.restore.losses import Losses
from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.diagnostics.crash_points import crash_point
from headwater.kafka.topics.restore_mark import write_mark
from headwater.log.messages.inboxes import is_inbox
from headwater.upgrade.lock import UpgradeLock, locked
from headwater.upgrade.stopped import abort_transactions

from .derivation import DerivedPartition
from .installation import Installation, paced_check
from .mend_plan import MendingPlan
from .notes import append_events
from .sources import BackupSearch, backup_of, last_location, mark_backups
from .workers import started_workers

LEASE_S = 2.0
"""Of the lock that lets one rebuild run at a time."""


@dataclass(slots=True, kw_only=True)
class RebuiltTables:
    """What a rebuild has found, and whether it has ``replaced`` the tables.

    ``agents`` were verified, by replaying ``events``. The partitions ``from_backup`` started from
    the backup. ``gaps`` describe events that neither Kafka nor the backup has, in which the agents
    that are ``uncertain`` may have changed, and the ones in ``uncertain_inboxes`` may have got
    messages. ``unprovable`` has reasons by agent id. ``losses`` are known from other records. If it
    ``is_whole``, every state was verified at its newest version. ``refused`` says why the tables
    were not replaced, or would not be.
    """

    partitions: int
    agents: int = 0
    events: int = 0
    snapshots: int = 0
    from_backup: list[int] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)
    uncertain: list[str] = field(default_factory=list)
    uncertain_inboxes: list[str] = field(default_factory=list)
    unprovable: dict[str, str] = field(default_factory=dict)
    losses: Losses = field(default_factory=Losses)
    warnings: list[str] = field(default_factory=list)
    is_whole: bool = True
    refused: str | None = None
    replaced: bool = False
    seconds: float = 0.0


def rebuild(
    config: Config,
    *,
    dry_run: bool = False,
    partial: bool = False,
    with_backup: bool = True,
    doubts_effects: bool = False,
    workers: int = 1,
    advance: Callable[[str], None] = lambda text: None,
) -> RebuiltTables:
    """Derive and verify both tables, and replace them if they are whole or ``partial`` is set.

    ``workers`` is the number of processes that replay partitions. With 1, this process does.
    If it ``doubts_effects`` and events are missing, it sets the mark of
    :mod:`headwater.kafka.topics.restore_mark`, since those events may have recorded effects.

    Raises :class:`Conflict` if another process runs, :class:`TopicsReplaced` if more than the
    tables was lost, :class:`ConfigError` if the brokers would refuse the new tables, and the errors
    of a backup that is needed and cannot be read.
    """
    began_s = time.monotonic()
    with ExitStack() as stack:
        target = stack.enter_context(closing(Installation(config)))
        advance("checking that all processes have stopped")
        target.check_stopped()
        # They import their modules while this process waits for the lock.
        pool = stack.enter_context(started_workers(config, min(workers, target.partitions)))
        lock = None if dry_run else stack.enter_context(locked(config, LEASE_S, "rebuild"))
        if lock is not None:
            abort_transactions(config, target.partitions)
            target.close()  # another rebuild may have ended meanwhile
            target = stack.enter_context(closing(Installation(config)))
        pins = {p: pin for p in range(target.partitions) if (pin := read_pin(target.undecided, p))}
        search = BackupSearch(list(pins.values()), target.cluster, set(target.identities))
        needs_backup = with_backup and any(target.firsts)
        archive = stack.enter_context(backup_of(config, search)) if needs_backup else None
        derive = functools.partial(
            pool.derive, target, archive, search, _while_locked(lock, advance)
        )
        parts, plan = derive(), None
        if any(part.is_damaged for part in parts):
            advance("looking for what is lost")
            plan = MendingPlan(target, archive, parts)
        result = _findings(target, parts, plan, has_backup=archive is not None)
        result.refused = _refusal(target, result, partial, last_location(pins.values()))
        if partial or result.refused is None:  # also before it advises deleting a table
            staged, mend_bytes = [part.staged for part in parts], plan.largest_bytes if plan else 0
            target.check_limits(staged, result.warnings.append, mend_bytes)
        if lock is not None and result.refused is None:
            target.check_unchanged()
            crash_point("rebuild.proved")
            if doubts_effects and result.gaps:
                write_mark(config, wall_ms())
            if target.forks or not result.is_whole:
                target.forks.add(tuple(part.end for part in parts))
            for events in plan.steps() if plan else ():
                target.begin(lock)
                append_events(target.config, events, lock.check)
            if plan and plan.events:
                parts = derive()
                result.unprovable = {n: why for p in parts for n, why in p.unprovable.items()}
                target.check_limits([part.staged for part in parts], lambda _: None)
            target.replace_tables([part.staged for part in parts], pins, lock, advance)
            result.replaced = True
            result.warnings += mark_backups(config, search)
    result.seconds = time.monotonic() - began_s
    return result


def _while_locked(
    lock: UpgradeLock | None, advance: Callable[[str], None]
) -> Callable[[str], None]:
    """Like ``advance``, but it raises once the lock is lost, which ends a replay early."""
    if lock is None:
        return advance
    check = paced_check(lock)

    def checked(text: str) -> None:
        advance(text)
        check()

    return checked


def _findings(
    target: Installation,
    parts: Sequence[DerivedPartition],
    plan: MendingPlan | None,
    *,
    has_backup: bool,
) -> RebuiltTables:
    result = RebuiltTables(partitions=len(parts), losses=plan.losses if plan else Losses())
    why = "this backup lacks them" if has_backup else "no backup was read"
    for number, part in enumerate(parts):
        result.agents += part.agents
        result.events += part.replayed
        result.snapshots += part.staged.snapshots.end - 1
        if has_backup and target.firsts[number] > 0:
            result.from_backup.append(number)
        result.warnings += part.warnings
        result.uncertain += [name for name in part.uncertain if not is_inbox(name)]
        result.uncertain_inboxes += plan.owners(part.uncertain) if plan else []
        result.unprovable |= {n: text for n, text in part.unprovable.items() if not is_inbox(n)}
        if part.gap is not None:
            offsets = f"offsets {part.gap[0]} to {part.gap[1] - 1}"
            result.gaps.append(
                f"{target.config.topic('events')}[{number}]: {offsets} were deleted, and {why}"
            )
    for name in result.losses.lost:
        result.unprovable.pop(name, None)
    result.is_whole = not (result.gaps or result.unprovable or (plan and plan.events))
    return result


def _refusal(target: Installation, result: RebuiltTables, partial: bool, hint: str) -> str | None:
    if result.is_whole:
        return None
    if not partial:
        return (
            "not every agent can be proved. Pass a newer backup with --from URL, or accept the "
            f"loss with --partial.{hint}"
        )
    if target.has_records("snapshots") and not target.was_interrupted:
        earlier = "an earlier rebuild has accepted a loss, so the tables may need no other. "
        advice = (
            f"{target.config.topic('snapshots')} may have the only copy of the states that cannot "
            "be proved. To accept their loss, delete that topic, and run the command again"
        )
        return earlier + advice if target.forks else advice
    return None
