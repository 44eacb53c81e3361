"""STATE_CORRUPTION: stops the agent, restores the best state that can be proved, and starts it.

The sources, in this order: the log with its snapshots and checkpoints, the warm replica on another
node, the backup, and the owner's memory. State is discarded only after all of them have answered
that they cannot prove it, and a person has to acknowledge that.
"""

from __future__ import annotations

from collections.abc import Collection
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
from .actions.agent_steps import replica_nodes, running, send_command, start, stop
from .actions.index_repair import repair_life, repair_pages
from .context import RecoveryContext
from .strategy import StrategyResult

LOST = "lost"
"""In the context of a drill's failure: the layers that it treats as lost."""
_CLAIM = timedelta(seconds=20)
_REMEDIES = {
    derived.CHECKPOINTS: "make a new checkpoint, and delete this one",
    derived.BACKUP: "`headwater backup verify` lists the agents that this affects",
}


class StateCorruptionStrategy:
    """Stops the agent, restores its state, and starts it."""

    name = "state-corruption"
    priority = 1

    def can_handle(self, failure_type: FailureType) -> bool:
        """Handles STATE_CORRUPTION."""
        return failure_type is FailureType.STATE_CORRUPTION

    def recover(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        """Stop, restore, start. What is only derived from the log is repaired without that."""
        if failure.subject in (derived.INDEX, derived.ROUTES):
            return repair_pages(context, failure.context["partition"])
        if failure.subject in _REMEDIES:
            said = f"{failure.description}; {_REMEDIES[failure.subject]}"
            return StrategyResult(success=False, message=said, again=False)
        agent = agent_of(failure.component)
        if failure.subject == derived.LIFE:
            return repair_life(context, agent)
        if failure.context.get("check") == "transitions":
            # The state is proved, and others may have acted on it.
            said = (
                f"{failure.description}; only reported: the change stays and the agent is not "
                f"stopped, see {suggested('history', agent)}"
            )
            context.require_acknowledgement(said)
            return StrategyResult(success=True, message=said)
        if not context.begun("stop"):
            self._save_last_copy(context, agent)
        place = stop(context, agent)
        restored = context.step("restore", lambda _: self._restore(context, agent, failure))
        if restored["lost"]:
            context.note("state.lost", f"WARNING: {restored['message']}", agent_id=agent)
        item = start(context, agent, place)
        context.measure(version=restored["version"], versions_lost=restored["lost"])
        return StrategyResult(
            success=item.ok,
            message=restored["message"],
            error=item.error,
            items=(item,),
        )

    def _save_last_copy(self, context: RecoveryContext, agent: str) -> None:
        """Have the owner write its state if no other copy is known: stopping it would end that."""
        route = running(context, agent)
        if route is None:
            return
        with suppress(Unprovable, SourceUnanswered):
            with suppress(AgentNotFound):
                context.client.recover(agent, upgrade=False)
            return
        for node_id in replica_nodes(context, agent)[:1]:
            if send_command(context, "ask", CommandKind.VERIFY, agent, node_id).get("replica"):
                return
        _write_copy(context, "owner", agent, route.node_id)

    def _restore(
        self, context: RecoveryContext, agent: str, failure: FailureEvent
    ) -> dict[str, Any]:
        sources = [
            (LOG, partial(self._from, LOG, LOG_LAYERS)),
            *((REPLICA, partial(self._from_replica, n)) for n in replica_nodes(context, agent)),
            (BACKUP, partial(self._from, BACKUP, OTHER_LAYERS)),
        ]
        unanswered = []
        for layer, restore in sources:
            try:
                if layer not in failure.context.get(LOST, ()) and (done := restore(context, agent)):
                    return done
            except SourceUnanswered as error:
                unanswered.append(str(error))
        if unanswered:
            raise SourceUnanswered("; ".join(unanswered))
        return self._repair(context, agent)

    def _from(
        self, name: str, searched: Collection[str], context: RecoveryContext, agent: str
    ) -> dict[str, Any] | None:
        """Restore the agent from these layers; None if they do not prove its state."""
        try:
            found = context.client.recover(agent, upgrade=False, layers=searched)
        except AgentNotFound:
            return _outcome("gone", 0, 0, f"{agent} was deleted in the meantime")
        except Unprovable as error:
            context.note("layer.failed", str(error), layer=name)
            return None
        # In full, it does not depend on anything before it.
        version = lifecycle_of(context.client).repairer.rewrite(found, _CLAIM)
        said = f"{agent}: recovered version {found.version} from the {name}, and wrote it in full"
        return _outcome(name, version, 0, said)

    def _from_replica(
        self, node_id: str, context: RecoveryContext, agent: str
    ) -> dict[str, Any] | None:
        """Have a node write its warm replica to the log; None if it has none that is right."""
        result = _write_copy(context, f"replica.{node_id}", agent, node_id)
        if not result["ok"]:
            context.note("layer.failed", result["error"], layer=REPLICA)
            return None
        said = f"{agent}: node {node_id} wrote its warm replica of the state in full"
        return _outcome(REPLICA, result["version"], 0, said)

    def _repair(self, context: RecoveryContext, agent: str) -> dict[str, Any]:
        # Before: an instance that continues after a crash finds an agent that looks intact.
        context.require_acknowledgement(
            f"a repair of {agent} was interrupted, and may have discarded state; see "
            f"{suggested('history', agent)} and `headwater dead-letters`"
        )
        repaired = context.client.repair(
            agent, reason=f"failure {context.failure.failure_id}", timeout=_CLAIM
        )
        outcome = self._describe(context, repaired)
        context.require_acknowledgement(outcome["message"] if outcome["lost"] else "")
        return outcome

    def _describe(self, context: RecoveryContext, repaired: Repaired) -> dict[str, Any]:
        agent = repaired.agent_id
        if repaired.derived_from:
            said = f"{agent} was derived again from {', '.join(repaired.derived_from)}"
            context.note("state.repaired", said, sources=list(repaired.derived_from))
            return _outcome("dependencies", repaired.version, 0, said)
        lost = repaired.head - repaired.version
        layer = repaired.tried[-1].layer if repaired.tried else "log"
        context.note(
            "state.repaired",
            f"{agent} continues from version {repaired.version} ({layer})",
            tried=[f"{a.layer} {a.version}: {a.refused}" for a in repaired.tried],
        )
        restore = suggested("restore", agent, repaired.head, dry_run=True)
        undo = f"; if a backup appears, see {restore}"
        if repaired.version == 0 and repaired.head:
            said = (
                f"{agent} has no recoverable state: it starts empty, and {lost} versions are "
                "lost; its events are in dead-letters"
            )
            return _outcome("new", 0, lost, said + undo)
        said = f"{agent} continues from version {repaired.version}"
        if lost:
            said += f", and the {lost} after it are lost; their events are in dead-letters{undo}"
        return _outcome(layer, repaired.version, lost, said)


def _write_copy(context: RecoveryContext, step: str, agent: str, node_id: str) -> dict[str, Any]:
    """A step: have a node write its copy of a state in full. Raises :class:`SourceUnanswered`
    unless it does, or replies that it has no copy that is right.
    """
    result = send_command(context, step, CommandKind.REPAIR, agent, node_id)
    if not (result["ok"] or result.get("absent")):
        raise SourceUnanswered(f"node {node_id} may have the state of {agent}: {result['error']}")
    return result


def _outcome(layer: str, version: int, lost: int, message: str) -> dict[str, Any]:
    return {"layer": layer, "version": version, "lost": max(0, lost), "message": message}
