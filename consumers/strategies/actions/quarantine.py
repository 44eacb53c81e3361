"""Finds agents that crash their nodes. Pure.

An agent gets a strike for each node that failed before the agent completed a step there. With
``limit`` strikes in a row it is quarantined. Agents that moved along with it get strikes, too, so
agents with one strike fewer are started one at a time on each node: if that node fails, only one of
them can be the cause. If several agents reach the limit together, none is quarantined until it has
twice as many strikes.

The same holds if a signal like SIGSEGV killed the process: that may be a fault of the Kafka client.
And it holds if another agent has reached the limit elsewhere since the process died: that one may
have been there, too, and crashed it before any record said so.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

LIMIT = 3

IN_NATIVE_CODE = frozenset({"SIGSEGV", "SIGBUS", "SIGABRT", "SIGILL", "SIGFPE"})
"""Signals that end a process after a fault in native code."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CrashVerdict:
    """What to do with the agents of a failed node.

    ``strikes`` has the counts that changed; 0 for an agent that has completed a step. Agents in
    ``quarantined`` are not started again, those in ``trial`` one at a time, and all others
    normally.
    """

    strikes: dict[str, int] = field(default_factory=dict)
    quarantined: tuple[str, ...] = ()
    trial: tuple[str, ...] = ()


def count_strikes(
    agents: Iterable[str],
    completed: Mapping[str, int],
    strikes: Mapping[str, int],
    limit: int = LIMIT,
) -> CrashVerdict:
    """Judge the agents of a failed node by the steps that they ``completed`` there and by their
    ``strikes`` so far. With ``limit`` 0, none is quarantined.
    """
    now = {a: 0 if completed.get(a, 0) > 0 else strikes.get(a, 0) + 1 for a in sorted(agents)}
    verdict = {a: count for a, count in now.items() if count != strikes.get(a, 0)}
    if not limit:
        return CrashVerdict(strikes=verdict)
    confirmed_crashers = [agent for agent, count in now.items() if count >= limit]
    out = [a for a in confirmed_crashers if len(confirmed_crashers) == 1 or now[a] >= 2 * limit]
    short = [a for a, count in now.items() if count >= max(1, limit - 1) and a not in out]
    return CrashVerdict(strikes=verdict, quarantined=tuple(out), trial=tuple(short))


def confirmed_crashers(
    agents: Iterable[str],
    strikes: Mapping[str, int],
    limit: int,
    signal: str,
    *,
    other_suspect: bool = False,
) -> set[str]:
    """Which agents to quarantine, once it is known which signal, if any, killed the process, and
    whether another agent has reached the limit since.
    """
    enough = 2 * limit if other_suspect or signal in IN_NATIVE_CODE else limit
    return {agent for agent in agents if strikes.get(agent, 0) >= enough}
