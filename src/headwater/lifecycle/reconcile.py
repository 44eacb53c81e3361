"""Does what one agent's life entry owes: the reconciler's work, by the code that callers run."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from headwater.errors import AgentOwned, Conflict, Unprovable
from headwater.fleet.records import RouteStatus
from headwater.fleet.routes.derivation import RecordedRoutes
from headwater.lifecycle.cancel import CallerProgress, complete_cancellation
from headwater.lifecycle.lifecycle import Lifecycle
from headwater.lifecycle.repair_entry import rederive_life, without_doubtful_status
from headwater.lifecycle.restore import complete_undo
from headwater.log.fold import Head
from headwater.log.lifecycle.deletions import Deletion
from headwater.log.lifecycle.entry import (
    Duty,
    LifeDamage,
    LifeEntry,
    after_missed_deletion,
    after_release,
    with_runtime,
)
from headwater.producer.ownership.claim import Claimant
from headwater.producer.sessions.lifetime import releasing
from headwater.producer.sessions.unclaimed import UnclaimedSession
from headwater.producer.steps.cycle import complete_step
from headwater.recovery import Recovered
from headwater.recovery.bulk import read_life
from headwater.recovery.history.checkpoints import head_of
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.spawns import OUTBOX


def settle_life(
    lifecycle: Lifecycle,
    agent_id: str,
    life: LifeEntry,
    recorded: RecordedRoutes,
    propose: Callable[[LifeEntry, int], None],
    *,
    leave_to_owner: Callable[[int], bool] = lambda _: False,
    progress: CallerProgress | None = None,
) -> None:
    """Take the next steps towards an entry that owes nothing and agrees with ``recorded``.

    The entry may lack what a compactor of format 3 has passed over, so it is checked against the
    state. ``propose`` gets the new one, and the offset below which it has seen the log.
    ``leave_to_owner`` gets the number of children that an owner has yet to start. ``progress`` is
    as in `Cancellation.resume`.
    """
    recovery, directory = lifecycle.recovery, lifecycle.directory
    try:
        found = recovery.recover_or_empty(agent_id)
    except Unprovable:  # its duties wait for a repair; its routes need not
        _derive(lifecycle, life, head_of(recovery, agent_id), recorded)
        raise
    head, last = found.head, recovery.deletions.last(agent_id)
    if last is not None and last.version > head.version:
        return  # it is changing right now
    life = _trusted(life, last)
    if notes := recorded.unseen(life, head):
        propose(life, found.next_offset)
        directory.write(agent_id, {}, *notes)
        return
    if life.damage == LifeDamage.FOUND:
        propose(rederive_life(recovery, found, life, last), found.next_offset)
        return
    life = with_runtime(life, runtime := runtime_of(found.agent.document))
    life = life if head.owned else after_release(life)
    if Duty.UNDO in life.owed and life.undo is not None:
        if found.version > life.undo.version:
            lifecycle.deleter.delete_returned(found, life.undo.version)
        complete_undo(lifecycle.context, found, life.undo)
        if recovery.recover_or_empty(agent_id).version != found.version:
            return
    if life.deletion is not None and lifecycle.deleter.complete(found, life.deletion, life):
        return
    if not _write_routes(lifecycle, life, head, recorded):
        return
    if life.cancel is not None:
        complete_cancellation(lifecycle, found, life.cancel, progress)
    elif not (head.owned and leave_to_owner(len(runtime.get(OUTBOX, ())))):
        _do_duties(lifecycle, found, life, last)
        propose(life.without(*Duty), found.next_offset)


def _trusted(life: LifeEntry, last: Deletion | None) -> LifeEntry:
    if last is not None:
        life = after_missed_deletion(life, last.version, last.epoch, last.at)
    return without_doubtful_status(life) if life.damage == LifeDamage.FOUND else life


def _derive(lifecycle: Lifecycle, life: LifeEntry, head: Head, recorded: RecordedRoutes) -> None:
    if notes := recorded.unseen(life, head):
        lifecycle.directory.write(head.agent_id, {}, *notes)
    else:
        _write_routes(lifecycle, life, head, recorded)


def _write_routes(
    lifecycle: Lifecycle, life: LifeEntry, head: Head, recorded: RecordedRoutes
) -> bool:
    """False if the log has moved on from the entry."""
    agent_id = head.agent_id
    if life.sleep is not None and not life.sleep.holds(head):
        return False
    records = recorded.corrections(life, head)
    if (route := records.get(agent_id)) and route.status is not RouteStatus.DONE:
        # The route has the head's epoch, so it would outrank a stop or start that the entry lacks.
        latest = read_life(lifecycle.recovery, agent_id)
        # An undone deletion stops an agent without a note, and so without an epoch.
        is_stopped = latest.status == RouteStatus.STOPPED
        is_undone = is_stopped and latest.born_version >= life.born_version
        is_later = latest.epoch > life.epoch or latest.status_at > life.status_at
        if (is_later or is_undone) and latest.status != life.status:
            return False
    lifecycle.directory.write(agent_id, records)
    return True


def _do_duties(
    lifecycle: Lifecycle, found: Recovered, life: LifeEntry, last: Deletion | None
) -> None:
    context, document = lifecycle.context, found.agent.document
    if Duty.INBOX in life.owed and (last is not None or found.head.deleted):
        version = found.version if last is None else last.version
        context.inboxes.delete(found.agent_id, version, erase=last is not None and last.erases)
    if not (found.head.exists and set(life.owed) - {Duty.INBOX}):
        return
    lifecycle.lives.children.complete(found)
    if Duty.REPORT in life.owed and life.status == RouteStatus.QUARANTINED and not life.outcome:
        lifecycle.lives.report(found.agent_id, document, f"it is quarantined: {life.reason}")
    if not found.head.owned and document["session_id"]:  # no owner would note that this is done
        ids = {name: document[name] for name in ("session_id", "request_id")}
        session = UnclaimedSession(context, Claimant(agent_id=found.agent_id, **ids), found)
        with suppress(Conflict, AgentOwned), releasing(session):
            complete_step(session)
    if life.kind and life.outcome and {Duty.REOPEN, Duty.REVIEW} & set(life.owed):
        lifecycle.deliveries.reopen(found.agent_id, life.kind)
    elif life.is_finished and Duty.REOPEN in life.owed:
        lifecycle.deliveries.reopen_by_status(found.agent_id, life.kind, waits=True)
