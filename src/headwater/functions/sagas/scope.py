"""One ``with ctx.saga()`` block, and the blocks around it."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass, field
from types import FrameType
from typing import NamedTuple

from headwater.functions.call_sites import CallSite, may_return
from headwater.functions.calls.planned import PlannedCall
from headwater.functions.sagas.names import SagaNames

Undos = dict[int, PlannedCall]
"""By the order of their registration."""


class WithBlock(NamedTuple):
    """A ``with`` statement, and whether it has a ``return`` or ``yield``."""

    frame: FrameType
    line: int
    may_return: bool


def blocks_at(frame: FrameType) -> list[WithBlock]:
    """The statement that a frame is at. In a ``contextmanager``, those that enter it follow."""
    line, caller = frame.f_lineno, frame.f_back
    block = WithBlock(frame, line, may_return(frame.f_code.co_filename, line))
    if caller and caller.f_back and caller.f_globals.get("__name__") == "contextlib":
        return [block, *blocks_at(caller.f_back)]
    return [block]


@dataclass(slots=True, eq=False)
class SagaScope:
    """One ``with ctx.saga()`` block."""

    place: str
    names: SagaNames
    outer: SagaScope | None
    is_clean_up: bool
    is_inherited: bool
    """In a fork: whether the original has entered it too."""
    site: CallSite
    blocks: list[WithBlock]
    undos: Undos = field(default_factory=dict)
    is_open: bool = True
    has_failed: bool = False

    @property
    def name(self) -> str:
        """Its name in the journal."""
        return self.names.at(self.place)

    def places(self) -> list[str]:
        """Its place, and the places of the blocks around it."""
        return [each.place for each in outwards(self)]

    def is_aborted(self) -> bool:
        """Whether it has failed, or a block around it."""
        return any(each.has_failed for each in outwards(self))

    def contains(self, other: SagaScope | None) -> bool:
        """Whether ``other`` is this block, or one within it."""
        return self in outwards(other)


def undecided(scope: SagaScope | None) -> SagaScope | None:
    """The nearest block that has not completed. A task may outlive the one that started it."""
    while scope is not None and not (scope.is_open or scope.has_failed):
        scope = scope.outer
    return scope


def outwards(scope: SagaScope | None) -> list[SagaScope]:
    """A block, and those around it."""
    return [scope, *outwards(scope.outer)] if scope else []


def outermost(scope: SagaScope | None) -> SagaScope | None:
    """The last of :func:`outwards`."""
    return next(reversed(outwards(scope)), None)


current_saga: ContextVar[SagaScope | None] = ContextVar("headwater_saga", default=None)
