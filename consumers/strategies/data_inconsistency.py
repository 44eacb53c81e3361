"""DATA_INCONSISTENCY: a node's copy of an agent's state differs from the log.

The agent is made read-only, rebuilt from the log, published again in full, and started. Then its
owner's state is compared with the log. Undecided effects and contradictory operations of clients
are left to a person.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any

from headwater.client.internals import lifecycle_of
from headwater.errors import AgentNotFound, HeadwaterError, RetryableError
from headwater.fleet.components import agent_of, agent_with_effects
from headwater.fleet.records import CommandKind, FailureEvent, FailureType, RecoveryItem
from headwater.log.fold import FoldedAgent
from headwater.recovery import Recovered, Recovery
from headwater.recovery.replay import PartitionReplay
from headwater.recovery.verify import Verified, verify
from headwater.state.runtime.ledger import recorded_effects

from ..detectors.data_inconsistency import SNAPSHOTS
from ..detectors.operations import OPERATIONS
from .actions.agent_mover import WITHOUT_NODE
from .actions.agent_steps import is_done, live_route, send_command, start, stop
from .context import RecoveryContext
from .strategy import StrategyResult

_ROUTE_S = 5.0
"""How long to wait for the route of an agent that may just have finished."""


class NotProved(RetryableError):
    """The owner's state still differs from the log."""


class DataInconsistencyStrategy:
    """Rebuilds the agent from the log, publishes it again, and verifies its owner's state."""

    name = "data-inconsistency"
    priority = 2

    def can_handle(self, failure_type: FailureType) -> bool:
        """Handles DATA_INCONSISTENCY."""
        return failure_type is FailureType.DATA_INCONSISTENCY

    def recover(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        """Freeze the agent, rebuild and publish its state, start it, and verify the new owner."""
        with_effects = agent_with_effects(failure.component)
        if with_effects is not None:
            return _check_effects(failure, context, with_effects)
        if failure.subject == OPERATIONS:
            # The log is right, and a client was not: only a person can correct that.
            return StrategyResult(success=False, message=failure.description, again=False)
        agent = agent_of(failure.component)
        # A rebuild that an earlier attempt has begun is finished: the agent may be frozen.
        was_begun = context.journal.begun_before(context.attempt, "freeze", "replay")
        if failure.subject == SNAPSHOTS and not was_begun:
            verified = context.step("confirm", lambda _: self._verify(context, agent))
            if verified["ok"]:
                message = f"{agent} was verified again, and is intact"
                return StrategyResult(success=True, message=message)
        route = live_route(context, agent)
        if route is not None:
            send_command(context, "freeze", CommandKind.READ_ONLY, agent, route.node_id)
        try:
            replayed = context.step("replay", lambda _: self._replay(context, agent))
        except AgentNotFound:
            return StrategyResult(success=True, message=f"{agent} was deleted in the meantime")
        origin = stop(context, agent)
        rebuilt = context.step("republish", lambda _: {"version": self._rewrite(context, agent)})
        item = start(context, agent, origin)
        was_started = origin is not None and item.ok
        if was_started and item.node_id not in WITHOUT_NODE:
            self._verify_owner(context, agent, item.node_id)
        context.measure(version=float(rebuilt["version"]))
        result = RecoveryItem(agent_id=agent, ok=item.ok, node_id=item.node_id, error=item.error)
        return StrategyResult(
            success=item.ok,
            message=f"{agent} was rebuilt from the log (version {replayed['version']}), verified "
            "and published again",
            error=item.error,
            items=(result,),
        )

    @staticmethod
    def _verify(context: RecoveryContext, agent: str) -> dict[str, Any]:
        """Verify the agent's snapshots once more. Returns the step's record."""
        # Use new connections: the detector may have read from a leader that was replaced.
        with closing(Recovery(context.config, context.client.partitions)) as recovery:
            results = verify(recovery, [agent])
            return {"ok": all(isinstance(result, Verified) and result.ok for result in results)}

    @staticmethod
    def _replay(context: RecoveryContext, agent: str) -> dict[str, Any]:
        """Read the agent's state from the log. Returns the step's record. This comes before the
        agent is stopped, so an agent whose log cannot be read keeps its owner.
        """
        recovered = context.client.recover(agent, upgrade=False)
        return {"version": recovered.version, "hash": recovered.state_hash.hex()}

    @staticmethod
    def _rewrite(context: RecoveryContext, agent: str) -> int:
        """Write the agent's state to the log in full. Returns its version."""
        lifecycle = lifecycle_of(context.client)
        recovered = context.client.recover(agent, upgrade=False)
        if context.failure.subject == SNAPSHOTS:
            # That state came from the suspect snapshots, so derive it from the events instead.
            replay = partial(_from_events, lifecycle.recovery, recovered)
            recovered = lifecycle.recovery.from_oldest_event(recovered.partition, replay)
        return lifecycle.repairer.rewrite(recovered)

    @staticmethod
    def _verify_owner(context: RecoveryContext, agent: str, node_id: str) -> None:
        """Raise :class:`NotProved` unless the state on the agent's node has the log's hash. An
        agent that has left its node and needs none passes without a comparison.
        """
        reported = send_command(context, "verify", CommandKind.VERIFY, agent, node_id)
        if not reported["ok"]:
            if context.wait_for(lambda: is_done(context, agent), _ROUTE_S):
                return  # no node has a copy any more
            raise NotProved(f"{node_id} did not report its state: {reported['error']}")
        version = int(reported["version"])
        expected = context.client.at(agent, version).state_hash.hex()
        if reported.get("state_hash") != expected:
            raise NotProved(
                f"agent {agent!r}: the state on {node_id} has hash {reported.get('state_hash')} at "
                f"version {version}, but {expected} in the log"
            )


def _check_effects(
    failure: FailureEvent, context: RecoveryContext, agent_id: str
) -> StrategyResult:
    """Succeed if all effects of an agent are decided by now. Otherwise a person has to decide. An
    effect is undecided while it is unknown whether its call took place.
    """
    try:
        recovered = context.client.recover(agent_id, upgrade=False)
    except AgentNotFound:
        return StrategyResult(success=True, message=f"{agent_id} was deleted in the meantime")
    except HeadwaterError as error:
        # Keep the failure's description, because the alert must still name the effects.
        return StrategyResult(success=False, message=failure.description, error=str(error))
    contexts = recovered.agent.document["tool_contexts"]
    if not any(recorded_effects(contexts, finished=False)):
        return StrategyResult(success=True, message=f"all effects of {agent_id} are decided")
    return StrategyResult(success=False, message=failure.description, again=False)


def _from_events(recovery: Recovery, recovered: Recovered, first_offset: int) -> Recovered:
    """Replace a recovered state with the one that the agent's kept events give. If these events do
    not lead to the same head, ``recovered`` is returned unchanged.
    """
    key = recovered.agent_id.encode()
    replay = PartitionReplay(recovery, recovered.partition, [key], first_offset)
    for _ in replay.steps([key], recovered.next_offset):
        pass  # only the last state is needed
    replayed = replay.of(key)
    if isinstance(replayed.error, RetryableError):
        raise replayed.error
    if replayed.error is not None or replayed.agent.head.hash != recovered.head.hash:
        return recovered
    return replace(recovered, agent=FoldedAgent(recovered.head, replayed.agent.document))
