"""A detector that finds agents that repeat themselves, and the strategy that it names."""

import sys

import headwater
from headwater.consumers.strategies import (
    FailureEvent,
    FailureType,
    RecoveryContext,
    StrategyResult,
)


def check(hw: headwater.Client, agent_id: str, state: headwater.AgentState) -> None:
    """The detector. A report lasts until it is cleared, so call this as often as you like."""
    last = state.messages[-3:]
    if len(last) == 3 and all(message == last[0] for message in last):
        hw.report_failure(agent_id, "repeats", f"it keeps saying {last[0]!r}", strategy="nudge")
    else:
        hw.clear_failure(agent_id, "repeats")


class Nudge:
    """Sends the agent a hint, and waits until the detector clears its report."""

    name = "nudge"
    priority = 10

    def can_handle(self, failure_type: FailureType) -> bool:
        """It handles only the reports that name it."""
        return False

    def recover(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        """The failure's id is the message's key, so a crash causes no second hint."""
        agent_id, key = failure.context["agent_id"], failure.failure_id
        context.step("hint", lambda _: {"id": context.client.send(agent_id, "try docs", key=key)})
        if context.wait_for(lambda: context.cleared, 30.0):
            return StrategyResult(success=True, message="the hint helped")
        return StrategyResult(success=False, message="the hint did not help", again=False)


if __name__ == "__main__":
    with headwater.connect() as hw:
        for seen in hw.watch(sys.argv[1], until_finished=True):
            check(hw, sys.argv[1], seen.state)
