"""The patch that turns one document into another, for callers who only have whole states.

Two lists are aligned by the elements that occur exactly once in each (patience diff). This finds
additions, removals at the front and edits in place in O(n log n), without comparing all pairs of
elements. The patch is correct with any alignment. A poor one only makes it larger.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from itertools import pairwise
from typing import Any

from headwater.errors import UnsupportedValue
from headwater.state.model import FIELDS, Document, wrong_type
from headwater.state.patch import APPEND, REMOVE, SET, SPLICE, TEXT, TEXT_FROM, Op, keys_in_place
from headwater.state.values.codec import canonical, pack, same

Place = tuple[Any, ...]
Match = tuple[int, int]
"""The indexes of one element in the old list and in the new list."""
Form = Callable[..., bytes]
"""`pack` or `canonical`. Two values count as equal if this gives the same bytes for both."""


def diff(base: Document, current: Document, *, ordered: bool = True) -> list[Op]:
    """Operations that turn ``base`` into ``current``.

    The result is exact in every value and type and, if ``ordered``, in the order of keys. The
    operations refer to the values of ``current``, so encode them before you change it. Raises
    `UnsupportedValue`, naming the place, if ``current`` contains an unsupported value.
    """
    ops: list[Op] = []
    form = pack if ordered else canonical
    for name in FIELDS:
        if reason := wrong_type(name, current[name]):
            raise UnsupportedValue(reason, (name,))
        if form(current[name], (name,)) != form(base[name], (name,)):
            _diff(ops, form, (name,), base[name], current[name])
    return ops


def diff_values(path: Place, old: Any, new: Any, *, ordered: bool = True) -> list[Op]:
    """Operations that turn the value ``old``, which stands at ``path``, into ``new``."""
    ops: list[Op] = []
    _diff(ops, pack if ordered else canonical, path, old, new)
    return ops


def _diff(ops: list[Op], form: Form, path: Place, old: Any, new: Any) -> None:
    value_type = type(old)
    if value_type is not type(new):
        ops.append((SET, path, new))
    elif value_type is dict:
        _diff_dict(ops, form, path, old, new)
    elif value_type is list:
        _diff_list(ops, form, path, old, new)
    elif value_type is str and _extends(old, new):
        if len(new) > len(old):
            ops.append((TEXT, path, new[len(old) :]))
    elif value_type is tuple:  # `same` would ignore the order of the keys of a dict inside it
        if form(old) != form(new):
            ops.append((SET, path, new))
    elif not same(old, new):
        ops.append((SET, path, new))


def _extends(old: str, new: str) -> bool:
    """Whether ``new`` starts with ``old``, and ``old`` is long enough for a TEXT operation."""
    return len(old) >= TEXT_FROM and new.startswith(old)


def _diff_dict(
    ops: list[Op], form: Form, path: Place, old: dict[str, Any], new: dict[str, Any]
) -> None:
    kept = keys_in_place(old, new) if form is pack else old.keys() & new.keys()
    if not kept:  # one SET replaces the whole dict
        if old or new:
            ops.append((SET, path, new))
        return
    ops.extend((REMOVE, (*path, key)) for key in old if key not in kept)
    for key, value in new.items():
        if key in kept:
            _diff(ops, form, (*path, key), old[key], value)
        else:
            ops.append((SET, (*path, key), value))


def _diff_list(ops: list[Op], form: Form, path: Place, old: list[Any], new: list[Any]) -> None:
    """Add the operations for a list. They go from its end to its start, so that each can use the
    indexes of ``old``.
    """
    old_keys = list(map(form, old))
    new_keys = list(map(form, new))
    head, tail = _equal_ends(old_keys, new_keys)
    old_end = len(old) - tail
    new_end = len(new) - tail

    # The anchors divide the middle into gaps. Their indexes are relative to `head`, and there is
    # an artificial one just outside each end.
    anchors = _anchors(old_keys[head:old_end], new_keys[head:new_end])
    bounds = [(-1, -1), *anchors, (old_end - head, new_end - head)]
    for (old_left, new_left), (old_right, new_right) in reversed(list(pairwise(bounds))):
        old_start, old_stop = head + old_left + 1, head + old_right
        new_start, new_stop = head + new_left + 1, head + new_right
        # Elements that occur several times are no anchors, but may still match next to one.
        leading, trailing = _equal_ends(old_keys[old_start:old_stop], new_keys[new_start:new_stop])
        old_gap = old[old_start + leading : old_stop - trailing]
        new_gap = new[new_start + leading : new_stop - trailing]
        _diff_gap(ops, form, path, old_gap, new_gap, start=old_start + leading, old_size=len(old))


def _diff_gap(
    ops: list[Op],
    form: Form,
    path: Place,
    old: list[Any],
    new: list[Any],
    *,
    start: int,
    old_size: int,
) -> None:
    """Add the operations for a stretch of a list that could not be aligned.

    The leading elements are patched in pairs for as long as they look like edits, and the rest is
    replaced. The stretch begins at ``start`` in the old list, whose length is ``old_size``.
    """
    edited = 0
    while edited < min(len(old), len(new)) and _looks_edited(old[edited], new[edited]):
        edited += 1
    index = start + edited
    removed_count = len(old) - edited
    inserted = new[edited:]
    adds_at_end = removed_count == 0 and index == old_size
    if adds_at_end and len(inserted) == 1:
        ops.append((APPEND, path, inserted[0]))
    elif removed_count or inserted:
        ops.append((SPLICE, path, index, removed_count, inserted))
    for offset in range(edited):
        _diff(ops, form, (*path, start + offset), old[offset], new[offset])


def _looks_edited(old: Any, new: Any) -> bool:
    """Whether ``new`` looks like an edited ``old``, so that patching it beats replacing it."""
    if type(old) is not type(new):
        return False
    if type(old) is dict:
        return any(key in new and same(value, new[key]) for key, value in old.items())
    if type(old) is str:
        return _extends(old, new)
    return type(old) is list


def _equal_ends(old: list[bytes], new: list[bytes]) -> tuple[int, int]:
    """The number of equal elements at the start, and of the remaining ones at the end."""
    limit = min(len(old), len(new))
    head = 0
    while head < limit and old[head] == new[head]:
        head += 1
    limit -= head
    tail = 0
    while tail < limit and old[-1 - tail] == new[-1 - tail]:
        tail += 1
    return head, tail


def _anchors(old: list[bytes], new: list[bytes]) -> list[Match]:
    """The longest sequence of elements that are unique in each list, and in the same order."""
    if not old or not new:
        return []
    old_indexes = _unique_indexes(old)
    new_indexes = _unique_indexes(new)
    matches = [
        (old_index, new_indexes[key])
        for key, old_index in old_indexes.items()
        if key in new_indexes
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


def _unique_indexes(keys: list[bytes]) -> dict[bytes, int]:
    """The index of each element that occurs exactly once, in the order of the list."""
    indexes: dict[bytes, int] = {}
    repeated = set()
    for index, key in enumerate(keys):
        if key in indexes:
            repeated.add(key)
        indexes[key] = index
    return {key: index for key, index in indexes.items() if key not in repeated}
