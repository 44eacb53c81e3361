"""Finds the agents that crash their nodes. These functions are pure.

An agent gets a *strike* for each node that failed before the agent completed a step there. With
``limit`` strikes in a row it is quarantined.

Agents that moved along with the culprit get strikes, too. So agents that are one strike short of
the limit go on *trial*: they are started one at a time on each node. If that node fails, only one
of them can be the cause.

An agent needs twice as many strikes if the crash may have had another cause:

- Several agents have reached the limit together.
- A signal such as SIGSEGV killed the process, which may be a fault of the Kafka client.
- Another agent has reached the limit elsewhere since the process died. That agent may have been in
  this process, too, and crashed it before any record showed it there.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

LIMIT = 3

IN_NATIVE_CODE = frozenset({"SIGSEGV", "SIGBUS", "SIGABRT", "SIGILL", "SIGFPE"})
"""Signals that end a process after a fault in native code."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CrashVerdict:
    """What to do with the agents of a failed node. Agents that are neither quarantined nor on trial
    are started normally.
    """

    strikes: dict[str, int] = field(default_factory=dict)
    """The counts that have changed; 0 for an agent that has completed a step."""
    quarantined: tuple[str, ...] = ()
    """The agents that are not started again, if :func:`confirmed_crashers` confirms them."""
    trial: tuple[str, ...] = ()
    """The agents that are started one at a time."""


def count_strikes(
    agents: Iterable[str],
    completed: Mapping[str, int],
    strikes: Mapping[str, int],
    limit: int = LIMIT,
) -> CrashVerdict:
    """Judge the agents of a failed node by the steps that they ``completed`` there and by their
    ``strikes`` so far. With ``limit`` 0, none is quarantined.
    """
    counts = {}
    for agent in sorted(agents):
        has_completed_step = completed.get(agent, 0) > 0
        counts[agent] = 0 if has_completed_step else strikes.get(agent, 0) + 1
    changed = {agent: count for agent, count in counts.items() if count != strikes.get(agent, 0)}
    if not limit:
        return CrashVerdict(strikes=changed)
    at_limit = [agent for agent, count in counts.items() if count >= limit]
    if len(at_limit) == 1:
        quarantined = at_limit
    else:
        quarantined = [agent for agent in at_limit if counts[agent] >= 2 * limit]
    trial_from = max(1, limit - 1)
    suspects = [agent for agent, count in counts.items() if count >= trial_from]
    trial = [agent for agent in suspects if agent not in quarantined]
    return CrashVerdict(strikes=changed, quarantined=tuple(quarantined), trial=tuple(trial))


def confirmed_crashers(
    agents: Iterable[str],
    strikes: Mapping[str, int],
    limit: int,
    signal: str,
    *,
    other_suspect: bool = False,
) -> set[str]:
    """The agents that are still to be quarantined after other causes of the crash are considered.

    ``signal`` is the signal that killed the process, or empty. ``other_suspect`` says whether
    another agent has reached the limit since.
    """
    may_have_other_cause = other_suspect or signal in IN_NATIVE_CODE
    needed = 2 * limit if may_have_other_cause else limit
    return {agent for agent in agents if strikes.get(agent, 0) >= needed}
