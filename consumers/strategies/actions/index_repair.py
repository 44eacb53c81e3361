"""STATE_CORRUPTION of a life entry, or of the index's pages and lists.

Only the compactor writes the index, so a note in the log asks it for the repair. No agent is
stopped and no state is changed. A repair has succeeded once the detector finds nothing wrong.

An agent's *life entry* is its record in the index with its start, labels, due time and outcome.
*Pages* and *lists* lead to these entries. A *note* is a record among an agent's events that does
not change its state.
"""

from __future__ import annotations

from itertools import count
from typing import Any

from headwater.client.internals import lifecycle_of
from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.diagnostics.text import suggested
from headwater.errors import Unavailable
from headwater.fleet.records import RouteStatus
from headwater.log.lifecycle.entry import LOST_LIFE, IndexRepair, LifeDamage, LifeEntry, LifeNote
from headwater.state.runtime.lifecycle import wait_of

from ..context import RecoveryContext
from ..strategy import StrategyResult

_PATIENCE_S = 120.0
"""How long to wait for the compactor's repair, and again for the detector's confirmation."""
_POLL_S = 1.0
_DERIVED = (LifeDamage.DERIVED, LifeDamage.PARTLY_DERIVED)


def repair_pages(context: RecoveryContext, partition: int) -> StrategyResult:
    """Ask the compactor to rebuild a partition's pages and lists, and to compare its routes."""
    recovery = lifecycle_of(context.client).recovery
    # A note is keyed by an agent's id, so make up an id that belongs to this partition.
    ids = (f"headwater.repair:{number}" for number in count())
    note_id = next(candidate for candidate in ids if recovery.partition_of(candidate) == partition)
    _request(context, note_id, IndexRepair.PAGES)
    message = f"partition {partition} of the index has new pages and lists"
    return _await_confirmation(context, message)


def repair_life(context: RecoveryContext, agent: str) -> StrategyResult:
    """Ask the compactor to derive an agent's life entry again, unless it has begun that itself."""
    recovery = lifecycle_of(context.client).recovery
    life = _read_life(context, agent)
    if life.kind:
        index_entry, _ = recovery.lookup(recovery.partition_of(agent), agent.encode())
        if index_entry is None:
            # Only a rebuild brings back the agent's own index entry.
            message = f"{context.failure.description}; see `headwater rebuild --help`"
            return StrategyResult(success=False, message=message, again=False)
    # The compactor marks an entry with its damage when it begins a repair. `LOST_LIFE` has that
    # mark, too, but only stands in for an entry that cannot be decoded.
    compactor_has_begun = life is not LOST_LIFE and life.damage
    if not compactor_has_begun:
        _request(context, agent, IndexRepair.ENTRY)
    message = context.step("derive", lambda _: _await_derived(context, agent))["message"]
    # The audit reports an entry for as long as it has the mark, which this note removes.
    _request(context, agent, IndexRepair.REPORTED)
    return _await_confirmation(context, message)


def _request(context: RecoveryContext, agent: str, repair: IndexRepair) -> None:
    """Write a note for the compactor into the agent's log, as a recorded step."""

    def write(_: dict[str, Any]) -> dict[str, Any]:
        note = LifeNote(at=wall_ms(), repair=repair)
        lifecycle_of(context.client).directory.write(agent, {}, note)
        return {}

    context.step(repair.value, write)


def _read_life(context: RecoveryContext, agent: str) -> LifeEntry:
    recovery = lifecycle_of(context.client).recovery
    key = agent.encode()
    return recovery.index_of(recovery.partition_of(agent), [key], lives=True).life(key)


def _await_derived(context: RecoveryContext, agent: str) -> dict[str, Any]:
    """Wait until the compactor has derived the agent's life entry. Returns the step's record."""
    deadline_s = suspended_clock() + context.patience_s(_PATIENCE_S)
    while (life := _read_life(context, agent)).damage not in _DERIVED:
        if context.cleared or suspended_clock() > deadline_s:
            raise _unrepaired(context)
        context.sleep(_POLL_S)
    message = f"the life entry of {agent} was derived again"
    if loss := _describe_loss(context, agent, life):
        message = f"{message}, but {loss}; see {suggested('status', agent)}"
        context.require_acknowledgement(message)
    return {"message": message}


def _describe_loss(context: RecoveryContext, agent: str, life: LifeEntry) -> str:
    """What the derived entry lacks that a person has to look into; empty if nothing."""
    recovered = lifecycle_of(context.client).recovery.recover_or_empty(agent)
    if not life.kind and wait_of(recovered.agent.document) is not None:
        return "its kind is lost, so it does not run until you start it again"
    if life.status == RouteStatus.DONE and not life.is_finished:
        return "it does not run until you start it again"
    if life.damage == LifeDamage.PARTLY_DERIVED and not recovered.head.deleted:
        return "labels that it was given before the oldest kept event may be lost"
    return ""


def _await_confirmation(context: RecoveryContext, message: str) -> StrategyResult:
    """Wait until the detector clears the failure. Raises :class:`Unavailable` if it does not."""
    context.sleep(context.patience_s(_PATIENCE_S))  # ends early when the failure clears
    if not context.cleared:
        raise _unrepaired(context)
    return StrategyResult(success=True, message=message)


def _unrepaired(context: RecoveryContext) -> Unavailable:
    return Unavailable(
        f"{context.failure.description}. No repair is confirmed: check that a compactor and a "
        "detector of this release run, and read their logs"
    )
