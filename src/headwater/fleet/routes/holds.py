"""Holds: records of ``routes`` that keep agents from beginning a step on any node. Pure.

A hold is derived from a cancellation or a deletion that the log owes, and is void without it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from hashlib import sha256

import msgspec

from headwater.fleet.records import HOLDS, Route, RouteStatus
from headwater.fleet.routes.derivation import route_without_node
from headwater.fleet.sizes import pieces
from headwater.log.fold import Head
from headwater.log.lifecycle.entry import LifeEntry

_ANY_EPOCH = 2**53


class StepHold(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the ``agents`` and their children while the life of ``root`` :func:`needs_hold`. Each
    has its :func:`end_epoch`.
    """

    root: str
    agents: dict[str, int]


def end_epoch(head: Head) -> int:
    """The first epoch in which an agent can be deleted. Its life began in an earlier one, and no
    later life of its id does.
    """
    return head.epoch if head.owned else head.epoch + 1


def needs_hold(life: LifeEntry) -> bool:
    """Whether it owes a cancellation or a deletion."""
    return life.cancel is not None or life.deletion is not None


def hold_records(root: str, act_id: str, agents: Mapping[str, int]) -> dict[str, Route]:
    """The records of a hold, by key. A repeated attempt at the same act makes the same keys."""
    records = {}
    for piece in pieces(sorted(agents.items())):
        text = msgspec.json.encode(StepHold(root=root, agents=dict(piece))).decode()
        key = HOLDS + sha256((act_id + text).encode()).hexdigest()[:32]
        records[key] = route_without_node(key, "", RouteStatus.STOPPED, 0, text)
    return records


def restored_holds(agent_id: str, life: LifeEntry) -> Iterable[Route]:
    """For a restored cluster, whose nodes may start before a compactor resumes a cancellation."""
    if (note := life.cancel) is None:
        return ()
    roots = dict.fromkeys(note.members or [agent_id], _ANY_EPOCH)
    return hold_records(agent_id, note.id, roots).values()


def hold_in(record: Route) -> StepHold | None:
    """The hold in a record; None if it is undecodable."""
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode(record.reason, type=StepHold)
    return None
