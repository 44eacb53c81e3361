"""STATE_CORRUPTION of a life entry, or of the index's pages and lists.

Only the compactor writes the index, so a note in the log asks it for the repair. No agent is
stopped and no state is changed. A repair has succeeded once the detector finds nothing wrong.
"""

from __future__ import annotations

from functools import partial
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
_LOOK_S = 1.0
_DERIVED = (LifeDamage.DERIVED, LifeDamage.PARTLY_DERIVED)


def repair_pages(context: RecoveryContext, partition: int) -> StrategyResult:
    """Have a partition's pages and lists built anew, and its agents' routes compared."""
    recovery = lifecycle_of(context.client).recovery
    names = (f"headwater.repair:{number}" for number in count())
    name = next(each for each in names if recovery.partition_of(each) == partition)
    _ask(context, name, IndexRepair.PAGES)
    return _confirmed(context, f"partition {partition} of the index has new pages and lists")


def repair_life(context: RecoveryContext, agent: str) -> StrategyResult:
    """Have an agent's life entry derived again, unless the compactor has begun that itself."""
    recovery, life = lifecycle_of(context.client).recovery, _stored(context, agent)
    if life.kind and recovery.lookup(recovery.partition_of(agent), agent.encode())[0] is None:
        said = f"{context.failure.description}; see `headwater rebuild --help`"
        return StrategyResult(success=False, message=said, again=False)
    if life is LOST_LIFE or not life.damage:
        _ask(context, agent, IndexRepair.ENTRY)
    said = context.step("derive", partial(_await_entry, context, agent))["message"]
    _ask(context, agent, IndexRepair.REPORTED)
    return _confirmed(context, said)


def _ask(context: RecoveryContext, agent: str, repair: IndexRepair) -> None:
    def write(_: dict[str, Any]) -> dict[str, Any]:
        note = LifeNote(at=wall_ms(), repair=repair)
        lifecycle_of(context.client).directory.write(agent, {}, note)
        return {}

    context.step(repair.value, write)


def _stored(context: RecoveryContext, agent: str) -> LifeEntry:
    recovery, key = lifecycle_of(context.client).recovery, agent.encode()
    return recovery.index_of(recovery.partition_of(agent), [key], lives=True).life(key)


def _await_entry(context: RecoveryContext, agent: str, _: dict[str, Any]) -> dict[str, Any]:
    until_s = suspended_clock() + context.patience_s(_PATIENCE_S)
    while (life := _stored(context, agent)).damage not in _DERIVED:
        if context.cleared or suspended_clock() > until_s:
            raise _unrepaired(context)
        context.sleep(_LOOK_S)
    said = f"the life entry of {agent} was derived again"
    if loss := _loss(context, agent, life):
        said = f"{said}, but {loss}; see {suggested('status', agent)}"
        context.require_acknowledgement(said)
    return {"message": said}


def _loss(context: RecoveryContext, agent: str, life: LifeEntry) -> str:
    """What a person has to look into."""
    found = lifecycle_of(context.client).recovery.recover_or_empty(agent)
    if not life.kind and wait_of(found.agent.document) is not None:
        return "its kind is lost, so it does not run until you start it again"
    if life.status == RouteStatus.DONE and not life.is_finished:
        return "it does not run until you start it again"
    if life.damage == LifeDamage.PARTLY_DERIVED and not found.head.deleted:
        return "labels that it was given before the oldest kept event may be lost"
    return ""


def _confirmed(context: RecoveryContext, said: str) -> StrategyResult:
    context.sleep(context.patience_s(_PATIENCE_S))
    if not context.cleared:
        raise _unrepaired(context)
    return StrategyResult(success=True, message=said)


def _unrepaired(context: RecoveryContext) -> Unavailable:
    return Unavailable(
        f"{context.failure.description}. No repair is confirmed: check that a compactor and a "
        "detector of this release run, and read their logs"
    )
