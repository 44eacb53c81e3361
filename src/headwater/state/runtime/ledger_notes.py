"""The notes that the effect ledger keeps beside its effects; `ledger.py` stores them.

Add fields only at the end, with defaults. Earlier releases reject more fields in `StepCall`,
`Rounds` and `FailedCall`.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, NamedTuple

Token = tuple[int, int]
"""A fencing token: the epoch of the owner, and the version of the agent."""
StepPosition = tuple[int, int]
"""Round and step. It decreases only by a restore: a change that lowers the step begins a round."""


class StepCall(NamedTuple):
    """The note on an effect without a key, which distinguishes a repetition from another call."""

    round: int
    idempotent: bool = False
    inputs: bytes | None = None
    """The digest of the call's inputs; None matches any."""
    outputs: tuple[str, ...] = ()
    """The values that are not in that digest, because they changed during the call."""
    spent: bool = False
    """Whether the program has continued past the effect. A further request for it is then an error,
    and does not get the recorded result.
    """


class Rounds(NamedTuple):
    """The note on the agent's rounds. A round is the steps between two changes that lower
    ``state.step``.
    """

    current: int = 0
    forgotten: StepPosition = (0, -1)
    """The last position from which a non-idempotent effect was removed."""
    highest_step: int = -1
    """The highest step, in any round, from which such an effect was removed."""

    def has_forgotten(self, position: StepPosition) -> bool:
        """Whether a non-idempotent effect of this position may have been removed."""
        _round, step = position
        return position <= self.forgotten and step <= self.highest_step


class FailedCall(NamedTuple):
    """A call that raised, with its token and, as in `StepCall`, its inputs."""

    epoch: int
    version: int
    inputs: bytes | None
    outputs: tuple[str, ...]
    error: str
    """The exception, as `dump_error` stores it."""

    @property
    def token(self) -> Token:
        """The fencing token of the call."""
        return self.epoch, self.version


class Reliance(IntEnum):
    """How much a step has built on a recorded failure."""

    NONE = 0
    """No call relies on the failure. It is forgotten if the step fails again after replaying it."""
    ACTED = 1
    """A later call may have changed something outside, so every repetition gets the failure."""
    ACTED_ELSEWHERE = 2
    """That later call had another key. The failure is then replayed even if its own key has got a
    result since.
    """


class AttemptNote(NamedTuple):
    """What a repetition of the step needs to know about the calls of one key."""

    position: StepPosition
    token: Token | None = None
    """The token of a non-idempotent call, until a change of the program has followed the call."""
    in_branch: bool = False
    """Whether a thread or task other than the step's own made that call."""
    within: tuple[str, ...] = ()
    """The keys of the effects inside whose calls that call was made."""
    unused: tuple[tuple[str, str], ...] = ()
    """See `RecordedEffect.unused`."""
    failures: tuple[FailedCall, ...] = ()
    reliance: tuple[int, ...] = ()
    """The `Reliance` on each failure. Releases up to 0.10.0 write none."""
    is_recalled: bool = False
    """Whether a restore has brought back these failures, after the agent had forgotten them."""

    def with_(self, **fields: Any) -> AttemptNote | None:
        """A changed copy; None if it has neither a token nor failures, and so is not stored."""
        note = self._replace(**fields)
        return note if note.token is not None or note.failures else None


class CancelledStep(NamedTuple):
    """The note on the step that a clean-up has interrupted, and that a fork continues."""

    position: StepPosition
    attempts: tuple[tuple[str, tuple[Any, ...]], ...] = ()
    """The keys and ledger entries of the step's attempt notes, which a clean-up drops."""


class CleanUpNote(NamedTuple):
    """The note on the last ``on_failure`` that made effects. Like them, it outlasts restores."""

    token: Token
    """The token of the clean-up's first effect."""
    effects: tuple[tuple[str, str], ...]
    """The key and name of each of its first few effects."""
    is_open: bool = True
    """True until it is decided that the agent may take steps again."""
    is_complete: bool = False
    """Whether the clean-up has ended without failing."""
    is_rewound: bool = False
    """Whether the state was restored to a version from before the clean-up."""
    number: int = 0
    """Counts the clean-ups, since a fork's token can equal the token that it has inherited."""
