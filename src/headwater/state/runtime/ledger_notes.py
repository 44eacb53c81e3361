"""The notes that the effect ledger keeps beside its effects; `ledger.py` stores them.

Add fields only at the end, with defaults. Earlier releases reject more fields in `StepCall`,
`Rounds` and `FailedCall`.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, NamedTuple

Token = tuple[int, int]
StepPosition = tuple[int, int]
"""Round and step. It decreases only by a restore: a change that lowers the step begins a round."""


class StepCall(NamedTuple):
    """The note on an effect without a key, which tells its repetition from another call."""

    round: int
    idempotent: bool = False
    inputs: bytes | None = None
    """The digest of the call's inputs; None matches any."""
    outputs: tuple[str, ...] = ()
    """The values that are not in that digest, because they changed during the call."""
    spent: bool = False
    """Whether the program has continued past it: asking for it again is no repetition."""


class Rounds(NamedTuple):
    """The note on the agent's steps."""

    current: int = 0
    forgotten: StepPosition = (0, -1)
    """The last step of which an effect was removed that must not be repeated."""
    highest_step: int = -1
    """The highest such step of any round."""

    def has_forgotten(self, position: StepPosition) -> bool:
        """Whether such an effect of this step may have been removed."""
        return position <= self.forgotten and position[1] <= self.highest_step


class FailedCall(NamedTuple):
    """A call that raised, with its token and, as in `StepCall`, its inputs."""

    epoch: int
    version: int
    inputs: bytes | None
    outputs: tuple[str, ...]
    error: str


class Reliance(IntEnum):
    """How much a step has built on a recorded failure."""

    NONE = 0
    """It is forgotten if its replay fails the step again."""
    ACTED = 1
    """A later call may have changed something outside, so every repetition gets the failure."""
    ACTED_ELSEWHERE = 2
    """That call had another key: the failure also precedes a later result of its own key."""


class AttemptNote(NamedTuple):
    """What a repetition of the step needs to know about the calls of one key."""

    position: StepPosition
    token: Token | None = None
    """Of a call that must not be repeated, until a change of the program has followed it."""
    in_branch: bool = False
    """Whether a thread or task other than the step's own made that call."""
    within: tuple[str, ...] = ()
    """The keys of the effects whose calls made it."""
    unused: tuple[tuple[str, str], ...] = ()
    """See `RecordedEffect.unused`."""
    failures: tuple[FailedCall, ...] = ()
    reliance: tuple[int, ...] = ()
    """The `Reliance` on each failure. Releases up to 0.10.0 write none."""
    is_recalled: bool = False
    """Whether a restore has brought back these failures, after the agent had forgotten them."""

    def with_(self, **fields: Any) -> AttemptNote | None:
        """A changed copy; None if that has nothing to tell."""
        note = self._replace(**fields)
        return note if note.token is not None or note.failures else None


class CancelledStep(NamedTuple):
    """The note on the step that a clean-up has interrupted, and that a fork continues."""

    position: StepPosition
    attempts: tuple[tuple[str, tuple[Any, ...]], ...] = ()
    """Keys and entries of its attempt notes, which a clean-up drops."""


class CleanUpNote(NamedTuple):
    """The note on the last ``on_failure`` that made effects. It outlasts restores, as they do."""

    token: Token
    """Of its first effect."""
    effects: tuple[tuple[str, str], ...]
    """Key and name of the first few."""
    is_open: bool = True
    """Whether it has yet to be decided that the agent may take steps again."""
    is_complete: bool = False
    """Whether it has ended, and has not failed."""
    is_rewound: bool = False
    """Whether the state was restored to one from before it."""
    number: int = 0
    """Counts the clean-ups, since a fork's token can equal the one that it has inherited."""
