"""The check of ``doctor`` for conversations that have outlived their agents."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from headwater.recovery import Recovery

CHECKED_BY_DEFAULT = 2000
"""Conversations of each adapter, so that the check's cost does not grow with the fleet."""


class LeftConversations(NamedTuple):
    """The ids of the conversations' own agents, and whether all conversations were checked."""

    agent_ids: list[str]
    is_complete: bool


def find_left_conversations(recovery: Recovery, limit: int | None) -> LeftConversations:
    """The conversations that have the id of a deleted agent, among the first ``limit`` of each
    adapter. Reads the index, and no state. Only a person can tell whether one is still in use.
    """
    from headwater.lifecycle.queries.finder import AgentFinder, Selection, in_batches
    from headwater.state.conversations import CONVERSATION_PREFIXES

    finder, found, is_complete = AgentFinder.of(recovery), [], True
    for prefix in CONVERSATION_PREFIXES:
        ids = finder.sorted(Selection(prefix=prefix))
        for batch in in_batches(islice(ids, limit)):
            names = [each.removeprefix(prefix) for each in batch if each != prefix]
            found += [prefix + name for name in _deleted(recovery, names)]
        if next(ids, None) is not None:
            is_complete = False
    return LeftConversations(sorted(found), is_complete)


def _deleted(recovery: Recovery, agent_ids: list[str]) -> Iterator[str]:
    from headwater.recovery.bulk import agent_lives

    # The index has records of its own under ids that no agent can have.
    possible = (name for name in agent_ids if not name.startswith("!"))
    for partition, keys in recovery.by_partition(possible):
        for entry, _ in agent_lives(recovery, partition, keys, missing_ok=True):
            if entry.head.deleted:
                yield entry.head.agent_id
