"""The members of stored sets. A set takes ``1`` and ``1.0`` for one value, but a state does not."""

from __future__ import annotations

from collections.abc import Set
from typing import Any

from headwater.state.values.codec import decode, pack


class _Probe:
    """Equals what ``element`` equals, and notes the member with which a set has compared it."""

    __slots__ = ("element", "member")

    def __init__(self, element: Any) -> None:
        self.element = self.member = element

    def __hash__(self) -> int:
        return hash(self.element)

    def __eq__(self, member: object) -> bool:
        self.member = member
        return member is self.element or bool(member == self.element)


def member_of(members: Set[Any], element: Any) -> Any:
    """The set's own member that equals ``element``, in constant time. Raises `KeyError`."""
    probe = _Probe(element)
    if probe not in members:
        raise KeyError(element)
    return probe.member


def can_be_named(members: set[Any]) -> bool:
    """Whether a reader finds these members in its own set. It cannot find one with a NaN."""
    return bool(decode(pack(members)) == members)
