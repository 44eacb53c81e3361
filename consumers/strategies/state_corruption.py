"""STATE_CORRUPTION: stops the agent, restores the best state that can be verified, and starts it.

The sources are, in this order: the log with its snapshots and checkpoints, the warm replica on
another node, and the backup. If the owner's memory holds the last known copy, the owner writes that
copy to the log before it stops the agent.

State is discarded only after all sources have answered that they cannot verify it, and a person has
to acknowledge the loss. The agent then stays stopped, because it may have forgotten its effects.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

from headwater.client.internals import lifecycle_of
from headwater.diagnostics.text import suggested
from headwater.errors import (
    AgentNotFound,
    Unprovable,
)
from headwater.fleet.components import agent_of
from headwater.fleet.records import CommandKind, FailureEvent, FailureType
from headwater.lifecycle.repair import Repaired
from headwater.recovery.fallbacks import (
    BACKUP,
    LOG,
    LOG_LAYERS,
    OTHER_LAYERS,
    REPLICA,
    SourceUnanswered,
)

from ..detectors.audit import derived
from .actions.agent_steps import (
    keep_stopped,
    live_route,
    replica_nodes,
    send_command,
    start,
    stop,
)
from .actions.index_repair import repair_life, repair_pages
from .context import RecoveryContext
from .runs.journal import TO_ACKNOWLEDGE
from .strategy import StrategyResult

LOST = "lost"
"""In the context of a drill's failure: the layers that it treats as lost."""
_CLAIM_TIMEOUT = timedelta(seconds=20)
_STOP_REASON = "a repair has discarded versions"
_REMEDIES = {
    derived.CHECKPOINTS: "make a new checkpoint, and delete this one",
    derived.BACKUP: "`headwater backup verify` lists the agents that this affects",
}
"""What a person has to do about damage that no strategy repairs, by the failure's subject."""

_Restore = Callable[[], dict[str, Any] | None]
"""Restores an agent from one source. Returns the step's record, or None if the source has no state
that can be verified.
"""


class StateCorruptionStrategy:
    """Stops the agent, restores its state, and starts it."""

    name = "state-corruption"
    priority = 1

    def can_handle(self, failure_type: FailureType) -> bool:
        """Handles STATE_CORRUPTION."""
        return failure_type is FailureType.STATE_CORRUPTION

    def recover(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        """Stop the agent, restore its state, and start it. Damage to the index or to routes, which
        are derived from the log, is repaired without stopping any agent.
        """
        if failure.subject in (derived.INDEX, derived.ROUTES):
            return repair_pages(context, failure.context["partition"])
        if failure.subject in _REMEDIES:
            message = f"{failure.description}; {_REMEDIES[failure.subject]}"
            return StrategyResult(success=False, message=message, again=False)
        agent = agent_of(failure.component)
        if failure.subject == derived.LIFE:
            return repair_life(context, agent)
        if failure.context.get("check") == "transitions":
            # A forbidden transition is not undone: the state is verified, and an effect may already
            # depend on it.
            message = (
                f"{failure.description}; only reported: the change stays and the agent is not "
                f"stopped, see {suggested('history', agent)}"
            )
            context.require_acknowledgement(message)
            return StrategyResult(success=True, message=message)
        # Once the stop has begun, the last copy was dealt with, and the owner may have dropped it.
        if not context.begun("stop"):
            _save_last_copy(context, agent)
        origin = stop(context, agent)
        restored = context.step("restore", lambda _: _restore(context, agent, failure))
        if restored["lost"]:
            context.note("state.lost", f"WARNING: {restored['message']}", agent_id=agent)
        if _may_have_discarded(context):
            item = keep_stopped(context, agent, _STOP_REASON)
        else:
            item = start(context, agent, origin)
        context.measure(version=restored["version"], versions_lost=restored["lost"])
        return StrategyResult(
            success=item.ok,
            message=restored["message"],
            error=item.error,
            items=(item,),
        )


def _may_have_discarded(context: RecoveryContext) -> bool:
    """Whether a repair has lost versions, or was interrupted before it could tell."""
    notice = context.journal.step(TO_ACKNOWLEDGE)
    return notice is not None and notice.detail.get("message") != ""


def _save_last_copy(context: RecoveryContext, agent: str) -> None:
    """Make the owner write its state to the log if no other copy is known. Stopping the agent would
    destroy the copy in the owner's memory.
    """
    route = live_route(context, agent)
    if route is None or not _may_be_lost(context, agent):
        return
    # A warm replica survives the stop. Only the most likely holder is asked for one.
    if holders := replica_nodes(context, agent):
        reply = send_command(context, "ask", CommandKind.VERIFY, agent, holders[0])
        if reply.get("replica"):
            return
    _write_copy(context, "owner", agent, route.node_id)


def _may_be_lost(context: RecoveryContext, agent: str) -> bool:
    """Whether no stored source returns a verified state now, although the agent exists."""
    try:
        with suppress(AgentNotFound):
            context.client.recover(agent, upgrade=False)
    except Unprovable, SourceUnanswered:
        return True
    return False


def _restore(context: RecoveryContext, agent: str, failure: FailureEvent) -> dict[str, Any]:
    """Restore the agent from the first source that can verify its state, or else repair it. Returns
    the step's record.
    """
    holders = replica_nodes(context, agent)
    sources: list[tuple[str, _Restore]] = [
        (LOG, partial(_from_layers, context, agent, LOG, LOG_LAYERS)),
        *((REPLICA, partial(_from_replica, context, agent, node_id)) for node_id in holders),
        (BACKUP, partial(_from_layers, context, agent, BACKUP, OTHER_LAYERS)),
    ]
    unanswered = []
    for source, restore in sources:
        if source in failure.context.get(LOST, ()):
            continue
        try:
            if record := restore():
                return record
        except SourceUnanswered as error:
            unanswered.append(str(error))
    if unanswered:
        # A source that has not answered may still have the state, so nothing may be discarded.
        raise SourceUnanswered("; ".join(unanswered))
    return _repair(context, agent)


def _from_layers(
    context: RecoveryContext, agent: str, source: str, layers: Collection[str]
) -> dict[str, Any] | None:
    """Restore the agent from the ``layers`` of a source; None if they cannot verify its state."""
    try:
        recovered = context.client.recover(agent, upgrade=False, layers=layers)
    except AgentNotFound:
        return _restore_record("gone", f"{agent} was deleted in the meantime", version=0)
    except Unprovable as error:
        context.note("layer.failed", str(error), layer=source)
        return None
    # Once the state is written in full, it depends on no earlier record.
    version = lifecycle_of(context.client).repairer.rewrite(recovered, _CLAIM_TIMEOUT)
    message = (
        f"{agent}: recovered version {recovered.version} from the {source}, and wrote it in full"
    )
    return _restore_record(source, message, version=version)


def _from_replica(context: RecoveryContext, agent: str, node_id: str) -> dict[str, Any] | None:
    """Make a node write its warm replica to the log; None if it has no valid replica."""
    reply = _write_copy(context, f"replica.{node_id}", agent, node_id)
    if not reply["ok"]:
        context.note("layer.failed", reply["error"], layer=REPLICA)
        return None
    message = f"{agent}: node {node_id} wrote its warm replica of the state in full"
    return _restore_record(REPLICA, message, version=reply["version"])


def _repair(context: RecoveryContext, agent: str) -> dict[str, Any]:
    """Derive the state again, or go back to the last verified version and lose the later ones."""
    # This comes before the repair. An instance that continues after a crash would find an agent
    # that looks intact, and so would report no loss.
    context.require_acknowledgement(
        f"a repair of {agent} was interrupted, and may have discarded state, so the agent is not "
        f"started again; see {suggested('history', agent)} and `headwater dead-letters`"
    )
    lifecycle = lifecycle_of(context.client)
    repaired = lifecycle.repairer.repair(
        agent,
        dry_run=False,
        reason=f"failure {context.failure.failure_id}",
        timeout=_CLAIM_TIMEOUT,
        # A stop afterwards could come too late, since the repair wakes a sleeping agent.
        before_loss=partial(lifecycle.lives.stop_owned, reason=_STOP_REASON),
    )
    record = _report_repair(context, repaired)
    # Replace the provisional message, or withdraw it if nothing was lost.
    notice = record["message"] + _how_to_start(context, agent) if record["lost"] else ""
    context.require_acknowledgement(notice)
    return record


def _how_to_start(context: RecoveryContext, agent: str) -> str:
    """A further sentence about a loss; empty for an agent that has finished, or is not hosted."""
    if context.client.status(agent) != "stopped":
        return ""
    command = suggested("start", agent)
    return f". It stays stopped: check which calls it would repeat, and then run {command}"


def _report_repair(context: RecoveryContext, repaired: Repaired) -> dict[str, Any]:
    """Write the result of a repair to the audit, and return it as the step's record."""
    agent = repaired.agent_id
    if repaired.derived_from:
        message = f"{agent} was derived again from {', '.join(repaired.derived_from)}"
        context.note("state.repaired", message, sources=list(repaired.derived_from))
        return _restore_record("dependencies", message, version=repaired.version)
    lost = repaired.head - repaired.version
    layer = repaired.tried[-1].layer if repaired.tried else "log"
    context.note(
        "state.repaired",
        f"{agent} continues from version {repaired.version} ({layer})",
        tried=[f"{tried.layer} {tried.version}: {tried.refused}" for tried in repaired.tried],
    )
    restore_command = suggested("restore", agent, repaired.head, dry_run=True)
    hint = f"; if a backup appears, see {restore_command}"
    if repaired.version == 0 and repaired.head:
        message = (
            f"{agent} has no recoverable state: it starts empty, and {lost} versions are "
            f"lost; its events are in dead-letters{hint}"
        )
        return _restore_record("new", message, version=0, lost=lost)
    message = f"{agent} continues from version {repaired.version}"
    if lost:
        message += f", and the {lost} after it are lost; their events are in dead-letters{hint}"
    return _restore_record(layer, message, version=repaired.version, lost=lost)


def _write_copy(context: RecoveryContext, step: str, agent: str, node_id: str) -> dict[str, Any]:
    """Make a node write its copy of a state in full, as a recorded step.

    Raises :class:`SourceUnanswered` unless the node has written the copy, or has replied that it
    has no valid one.
    """
    reply = send_command(context, step, CommandKind.REPAIR, agent, node_id)
    if not (reply["ok"] or reply.get("absent")):
        raise SourceUnanswered(f"node {node_id} may have the state of {agent}: {reply['error']}")
    return reply


def _restore_record(layer: str, message: str, *, version: int, lost: int = 0) -> dict[str, Any]:
    """The record of the step "restore". ``lost`` is the number of versions that were discarded."""
    return {"layer": layer, "version": version, "lost": max(0, lost), "message": message}
