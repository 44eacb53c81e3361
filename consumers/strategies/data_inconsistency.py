"""DATA_INCONSISTENCY: a node's copy of an agent's state differs from the log.

The agent is made read-only, rebuilt from the log, published again in full, and started; then its
owner's state is compared with the log.
"""

from __future__ import annotations

from collections import deque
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
from .actions.agent_steps import is_done, running, send_command, start, stop
from .context import RecoveryContext
from .strategy import StrategyResult

_ROUTE_S = 5.0


class NotProved(RetryableError):
    """The owner's state still differs from the log."""


def check_effects(failure: FailureEvent, context: RecoveryContext, agent_id: str) -> StrategyResult:
    """Whether all effects of an agent are decided by now. If not, a person has to."""
    try:
        found = context.client.recover(agent_id, upgrade=False)
    except AgentNotFound:
        return StrategyResult(success=True, message=f"{agent_id} was deleted in the meantime")
    except HeadwaterError as error:  # the alert must still name the effects
        return StrategyResult(success=False, message=failure.description, error=str(error))
    contexts = found.agent.document["tool_contexts"]
    if not any(recorded_effects(contexts, finished=False)):
        return StrategyResult(success=True, message=f"all effects of {agent_id} are decided")
    return StrategyResult(success=False, message=failure.description, again=False)


def _from_events(recovery: Recovery, found: Recovered, first: int) -> Recovered:
    """With the state that its kept events give, if these lead to its head."""
    key = found.agent_id.encode()
    replays = PartitionReplay(recovery, found.partition, [key], first)
    deque(replays.steps([key], found.next_offset), 0)
    replayed = replays.of(key)
    if isinstance(replayed.error, RetryableError):
        raise replayed.error
    if replayed.error is not None or replayed.agent.head.hash != found.head.hash:
        return found
    return replace(found, agent=FoldedAgent(found.head, replayed.agent.document))


class DataInconsistencyStrategy:
    """Rebuilds the agent from the log, publishes it again, and verifies its owner's state."""

    name = "data-inconsistency"
    priority = 2

    def can_handle(self, failure_type: FailureType) -> bool:
        """Handles DATA_INCONSISTENCY."""
        return failure_type is FailureType.DATA_INCONSISTENCY

    def recover(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        """Freeze, rebuild, publish, start, verify; undecided effects are for a person."""
        if (undecided := agent_with_effects(failure.component)) is not None:
            return check_effects(failure, context, undecided)
        if failure.subject == OPERATIONS:
            # The log is right, and a client was not: only a person can correct that.
            return StrategyResult(success=False, message=failure.description, again=False)
        agent = agent_of(failure.component)
        was_touched = context.journal.begun_before(context.attempt, "freeze", "replay")
        untouched = failure.subject == SNAPSHOTS and not was_touched
        if untouched and context.step("confirm", lambda _: self._verify(context, agent))["ok"]:
            return StrategyResult(
                success=True, message=f"{agent} was verified again, and is intact"
            )
        route = running(context, agent)
        if route is not None:
            send_command(context, "freeze", CommandKind.READ_ONLY, agent, route.node_id)
        try:
            replayed = context.step("replay", lambda _: self._replay(context, agent))
        except AgentNotFound:
            return StrategyResult(success=True, message=f"{agent} was deleted in the meantime")
        place = stop(context, agent)
        rebuilt = context.step("republish", lambda _: {"version": self._rewrite(context, agent)})
        item = start(context, agent, place)
        if place is not None and item.ok and item.node_id not in WITHOUT_NODE:
            self._prove(context, agent, item.node_id)
        context.measure(version=float(rebuilt["version"]))
        return StrategyResult(
            success=item.ok,
            message=f"{agent} was rebuilt from the log (version {replayed['version']}), verified "
            "and published again",
            error=item.error,
            items=(RecoveryItem(
                agent_id=agent, ok=item.ok, node_id=item.node_id, error=item.error
            ),),
        )  # fmt: skip

    @staticmethod
    def _verify(context: RecoveryContext, agent: str) -> dict[str, Any]:
        # With new connections: the detector may have read from a leader that was replaced.
        with closing(Recovery(context.config, context.client.partitions)) as recovery:
            return {"ok": all(isinstance(e, Verified) and e.ok for e in verify(recovery, [agent]))}

    @staticmethod
    def _replay(context: RecoveryContext, agent: str) -> dict[str, Any]:
        found = context.client.recover(agent, upgrade=False)
        return {"version": found.version, "hash": found.state_hash.hex()}

    @staticmethod
    def _rewrite(context: RecoveryContext, agent: str) -> int:
        client = context.client
        lifecycle, found = lifecycle_of(client), client.recover(agent, upgrade=False)
        if context.failure.subject == SNAPSHOTS:  # which a recovery reads
            replay = partial(_from_events, lifecycle.recovery, found)
            found = lifecycle.recovery.from_oldest_event(found.partition, replay)
        return lifecycle.repairer.rewrite(found)

    @staticmethod
    def _prove(context: RecoveryContext, agent: str, node_id: str) -> None:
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
