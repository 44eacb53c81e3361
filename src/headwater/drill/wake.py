"""Rehearses a wake: the shadows fall asleep, and each must take a step after a message."""

from __future__ import annotations

import time

from headwater.drill.sandbox import DrillSandbox
from headwater.drill.shadow_agent import SLEEP, request_fault
from headwater.drill.step_log import DONE, StepLogReader

PATIENCE_S = 30.0
"""For the next agent to fall asleep, or to wake."""


def rehearse_wake(sandbox: DrillSandbox) -> tuple[float | None, list[str]]:
    """The longest time in seconds from a message to its acknowledged step, or the problems."""
    agents, observer = sandbox.agents, sandbox.observer
    for agent_id in agents:
        request_fault(sandbox.directory, agent_id, SLEEP)

    def awake() -> int:
        return len(list(filter(observer.routes.get, agents)))

    if not observer.wait_for(lambda: not awake(), PATIENCE_S, awake):
        return None, [_problem("not every agent fell asleep")]
    log = StepLogReader(sandbox.directory)
    log.read()
    sent_s: dict[str, float] = {}
    for agent_id in agents:
        sent_s[agent_id] = time.monotonic()
        sandbox.client.send(agent_id, "wake")
    took_s: dict[str, float] = {}

    def have_woken() -> bool:
        for note in log.read():
            if note.what == DONE:
                took_s.setdefault(note.agent_id, note.at_s - sent_s[note.agent_id])
        return len(took_s) == len(agents)

    if not observer.wait_for(have_woken, PATIENCE_S, lambda: len(took_s)):
        return None, [_problem(f"{len(agents) - len(took_s)} of {len(agents)} agents did not wake")]
    return max(took_s.values()), []


def _problem(what: str) -> str:
    advice = "does a compactor run (headwater compact)?"
    return f"{what} after {PATIENCE_S:g} s without progress: {advice}"
