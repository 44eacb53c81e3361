"""The alignment of two sequences: which of their items are the same, in the same order.

A patch is correct with any alignment. A poor one only makes it larger.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from operator import eq
from typing import Any

Match = tuple[int, int]
"""The indexes of one item in the old sequence and in the new one."""
Keys = Sequence[Hashable]

_STEPS = 20_000
_STEPS_PER_ITEM = 4
"""With `_STEPS`, this bounds the search for the fewest edits. It finds about 200 in any list."""


def equal_ends(
    old: Sequence[Any], new: Sequence[Any], is_same: Callable[[Any, Any], bool] = eq
) -> tuple[int, int]:
    """The number of equal items at the start, and of the remaining ones at the end."""
    limit = min(len(old), len(new))
    head = 0
    while head < limit and is_same(old[head], new[head]):
        head += 1
    limit -= head
    tail = 0
    while tail < limit and is_same(old[-1 - tail], new[-1 - tail]):
        tail += 1
    return head, tail


def aligned(old: Keys, new: Keys) -> list[Match]:
    """Matches of equal keys, whose indexes increase on both sides. It takes O(n log n)."""
    # A key that only one side has matches nothing. Most edits leave no other difference.
    common = set(old).intersection(new)
    old_indexes = [index for index, key in enumerate(old) if key in common]
    new_indexes = [index for index, key in enumerate(new) if key in common]
    old_rest = [old[index] for index in old_indexes]
    new_rest = [new[index] for index in new_indexes]
    if old_rest == new_rest:
        return list(zip(old_indexes, new_indexes, strict=True))
    has_repeats = len(old_rest) + len(new_rest) > 2 * len(common)
    matches = _with_fewest_edits(old_rest, new_rest) if has_repeats else []
    matches = matches or _by_unique_keys(old_rest, new_rest)
    return [(old_indexes[left], new_indexes[right]) for left, right in matches]


def moved(old: Keys, new: Keys, matches: Sequence[Match]) -> list[Match]:
    """Matches of the equal keys that an alignment has left over, in the order of ``new``."""
    old_matched = {index for index, _ in matches}
    new_matched = {index for _, index in matches}
    unmatched: dict[Hashable, list[int]] = {}
    for index in reversed(range(len(old))):
        if index not in old_matched:
            unmatched.setdefault(old[index], []).append(index)
    return [
        (unmatched[key].pop(), index)
        for index, key in enumerate(new)
        if index not in new_matched and unmatched.get(key)
    ]


def _with_fewest_edits(old: Keys, new: Keys) -> list[Match]:
    """The longest alignment, by Myers' algorithm; none if it takes too many steps.

    Unlike `_by_unique_keys`, it also aligns a window over values that repeat.
    """
    steps_left = _STEPS + _STEPS_PER_ITEM * (len(old) + len(new))
    # For each diagonal (old index minus new index), the furthest path with this many edits: the old
    # index at its end, the one at which its last matches begin, its diagonal, and the path before.
    paths: dict[int, Any] = {1: (0, 0, 0, None)}
    edits = 0
    while steps_left > 0:
        for diagonal in range(-edits, edits + 1, 2):
            inserts = diagonal == -edits or (
                diagonal != edits and paths[diagonal - 1][0] < paths[diagonal + 1][0]
            )
            before = paths[diagonal + 1] if inserts else paths[diagonal - 1]
            start = end = before[0] if inserts else before[0] + 1
            limit = min(len(old), len(new) + diagonal)
            while end < limit and old[end] == new[end - diagonal]:
                end += 1
            paths[diagonal] = (end, start, diagonal, before)
            if end >= len(old) and end - diagonal >= len(new):
                return _matches_on(paths[diagonal])
            steps_left -= 1 + end - start
        edits += 1
    return []


def _matches_on(path: Any) -> list[Match]:
    backwards: list[Match] = []
    while path is not None:
        end, start, diagonal, path = path
        backwards += ((index, index - diagonal) for index in reversed(range(start, end)))
    return backwards[::-1]


def _by_unique_keys(old: Keys, new: Keys) -> list[Match]:
    """The longest alignment of the keys that occur once on each side (patience diff)."""
    old_counts, new_counts = Counter(old), Counter(new)
    new_indexes = {key: index for index, key in enumerate(new)}
    matches = [
        (index, new_indexes[key])
        for index, key in enumerate(old)
        if old_counts[key] == new_counts[key] == 1
    ]
    return _longest_increasing(matches)


def _longest_increasing(matches: list[Match]) -> list[Match]:
    """The longest subsequence whose new indexes increase, found by patience sorting."""
    top_indexes: list[int] = []  # the new index at the top of each pile; always sorted
    top_matches: list[int] = []  # the position in `matches` of the top of each pile
    predecessors: list[int] = []  # for each match, the top of the pile before its own, or -1
    for position, (_, new_index) in enumerate(matches):
        pile = bisect_left(top_indexes, new_index)
        predecessors.append(top_matches[pile - 1] if pile else -1)
        if pile == len(top_indexes):
            top_indexes.append(new_index)
            top_matches.append(position)
        else:
            top_indexes[pile] = new_index
            top_matches[pile] = position

    backwards = []
    position = top_matches[-1] if top_matches else -1
    while position >= 0:
        backwards.append(matches[position])
        position = predecessors[position]
    return backwards[::-1]
