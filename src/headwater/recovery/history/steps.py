"""Finds the version at which ``state.step`` became a number.

A restore or the agent itself can lower the step, so the search cannot bisect. It goes back from the
newest version, and ends at the first match. A recent step therefore costs about as much as a
recovery, however long the history is.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import dropwhile

from headwater.recovery.history.past import Missing, Past
from headwater.state.model import Document


@dataclass(frozen=True, slots=True, kw_only=True)
class SearchBounds:
    """The versions of an id that belong to its newest agent."""

    oldest: int = 1
    deletion: int = 0
    """The version of a deletion that the search may pass, since it is the end of that agent or was
    undone. Below it, any missing version might be the deletion of an earlier agent.
    """


def find_step(past: Past, step: int, bounds: SearchBounds) -> int:
    """The newest kept version at which the step became ``step``. Raises :class:`Missing`, which
    names the nearest steps that are kept.

    Adds a warning to ``past`` if the agent went back behind that step later, or if the step may
    have begun at a version that is not kept.
    """
    # For each other step, the oldest version of its newest run of versions.
    others: dict[int, int] = {}
    found = None
    oldest = None
    for version, number in _own_steps(past, bounds):
        if found is not None and (number != step or version != found - 1):
            oldest = version
            break
        oldest = version
        if number == step:
            found = version
        elif number is not None and others.get(number, version + 1) == version + 1:
            others[number] = version
    if found is None:
        raise Missing(_describe_nearest(step, others, oldest, bounds))
    if found > bounds.oldest and oldest != found - 1:
        past.warnings.append(
            f"step {step} may have begun before version {found}, but version {found - 1} is not "
            "kept"
        )
    if lower := [(version, number) for number, version in others.items() if number < step]:
        version, number = min(lower)
        past.warnings.append(
            f"step {step} is from version {found}; the agent went back later, and was at step "
            f"{number} at version {version}"
        )
    return found


def is_of_earlier_agent(past: Past, version: int, deletion: int) -> bool:
    """Whether the kept versions show a further deletion between ``version`` and ``deletion``."""
    steps = (step for each, step in past.versions_back(_step_of, version + 1) if each < deletion)
    return None in dropwhile(lambda step: step is None, steps)


def _own_steps(past: Past, bounds: SearchBounds) -> Iterator[tuple[int, int | None]]:
    """The kept versions within the bounds and their steps, newest first. A deletion has None."""
    newer, newer_has_state = bounds.deletion, False
    for version, number in past.versions_back(_step_of, bounds.oldest):
        if version < min(newer, bounds.deletion) - 1:
            return
        yield version, number
        # A deleted id can be deleted again, so only a deletion before a state ends the search.
        if number is None and newer_has_state and version != bounds.deletion:
            return
        newer, newer_has_state = version, number is not None


def _step_of(document: Document) -> int | None:
    return document["step"] if document["session_id"] else None  # a deletion leaves no session


def _describe_nearest(
    step: int, kept: dict[int, int], oldest: int | None, bounds: SearchBounds
) -> str:
    """Why a step was not found. ``kept`` has the version of each step, and ``oldest`` is the last
    version that was searched.
    """
    if not kept:
        return "none of its kept versions has a state"
    below = max((number for number in kept if number < step), default=None)
    above = min((number for number in kept if number > step), default=None)
    nearest = [f"{n} (version {kept[n]})" for n in (below, above) if n is not None]
    are = "steps are" if len(nearest) > 1 else "step is"
    text = f"no kept version has it, and the nearest {are} {' and '.join(nearest)}"
    if bounds.oldest > 1 or (bounds.deletion and oldest != 1):
        text += f". The id was deleted, so versions before {oldest} can only be read by number"
    return text
