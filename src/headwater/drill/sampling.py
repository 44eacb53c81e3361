"""Chooses the agents that a drill copies: at random, and from each stage of a life in turn."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice, zip_longest
from random import Random

from headwater.drill.shadow_agent import is_shadow
from headwater.lifecycle.queries.finder import AgentFinder, Selection
from headwater.log.snapshots.index_lists import LifeStage, ListRun, key_in, stage_prefix
from headwater.recovery import Recovery
from headwater.recovery.pages import IndexLists, PagesOutdated
from headwater.state.ids import is_built_in

_STAGES = sorted(LifeStage, key=lambda stage: stage is not LifeStage.ASLEEP)
_DRAWS = 4
"""For each wanted agent, since a draw may find a shadow, or an agent for the second time."""
_FIRST_IDS = 2000


def sample_agents(recovery: Recovery, count: int, rng: Random) -> list[str]:
    """Up to ``count`` of the application's agents, a sleeping one first. Reads a few pages of the
    index for each.
    """
    lists = [found[0] for found in map(recovery.lists, range(recovery.partitions)) if found]
    draws = (_draw(lists, stage, _DRAWS * count, rng) for stage in _STAGES)
    chosen: dict[str, None] = {}
    for name in chain(chain.from_iterable(zip_longest(*draws)), _first_agents(recovery, rng)):
        if name is not None:
            chosen[name] = None
        if len(chosen) >= count:
            break
    return list(chosen)


def _draw(lists: Sequence[IndexLists], stage: LifeStage, times: int, rng: Random) -> Iterator[str]:
    weights = [max(0, each.counts().get(stage.value, 0)) for each in lists]
    for partition in rng.choices(lists, weights, k=times) if any(weights) else ():
        with suppress(PagesOutdated):
            row = _random_row(partition, stage_prefix(stage), rng)
            if row is not None and _is_original(name := key_in(row).decode()):
                yield name


def _random_row(lists: IndexLists, prefix: bytes, rng: Random) -> bytes | None:
    drawn = [_descend(lists, run, prefix, rng) for run in lists.root.lists if run.rows]
    drawn += [(row, 1) for row in (prefix, *lists.changes) if row.startswith(prefix)]
    (start,) = rng.choices([row for row, _ in drawn], [weight for _, weight in drawn])
    # A newer run may have removed that row.
    return next(iter(lists.rows(prefix, start, 1) or lists.rows(prefix, limit=1)), None)


def _descend(lists: IndexLists, run: ListRun, prefix: bytes, rng: Random) -> tuple[bytes, int]:
    """A row with a prefix, by a random path through a run's tree, and an estimate of their number;
    0 if the path leads to none.
    """
    row, offset, estimate = prefix, run.top, 1
    for height in range(run.height, -1, -1):
        page = list(lists.pages.rows(ListRun(top=offset, rows=run.rows)))
        within = [each for each in page if each[0].startswith(prefix)]
        if height:  # the rows may begin within the child before
            within += [each for each in page if each[0] < prefix][-1:]
        if not within:
            return prefix, 0
        (row, offset), estimate = rng.choice(within), estimate * len(within)
    return row, estimate


def _first_agents(recovery: Recovery, rng: Random) -> Iterator[str]:
    """For a fleet that is hardly larger than the sample, or not in the index yet."""
    ids = AgentFinder.of(recovery).sorted(Selection())
    found = list(islice(filter(_is_original, ids), _FIRST_IDS))
    yield from rng.sample(found, len(found))


def _is_original(agent_id: str) -> bool:
    return not (is_shadow(agent_id) or is_built_in(agent_id))
