"""The patch that turns one value into another.

Every write of a whole value uses it: an assignment, a sort, an edited object, a function's turn, a
replaced state and a restore. Parts that are the same Python object on both sides are skipped.
"""

from __future__ import annotations

import marshal
from bisect import bisect_left
from collections.abc import Hashable, Iterable, Sequence
from itertools import pairwise
from typing import Any

from headwater.state.alignment import Match, aligned, equal_ends, moved
from headwater.state.model import FIELDS, Document
from headwater.state.patch import (
    APPEND,
    ARRANGE,
    BASIC_FORMAT,
    EDIT,
    EDIT_FORMAT,
    MEMBERS,
    REMOVE,
    REWRITE,
    SET,
    SPLICE,
    TEXT,
    TEXT_FROM,
    Op,
    encode_patch,
    keys_in_place,
)
from headwater.state.values.codec import canonical, pack
from headwater.state.values.members import can_be_named
from headwater.state.values.tags import is_tagged

Place = tuple[Any, ...]

DIFF_FROM = 256
"""An assigned value of fewer bytes is written whole, and so is a shorter text that is rewritten."""
_MANY_OPS = 16
"""A container is replaced if that is shorter. This is measured only if it has more operations than
this, and more than one for this many items."""


def diff(
    base: Document, current: Document, *, ordered: bool = True, data_format: int = BASIC_FORMAT
) -> list[Op]:
    """Operations of ``data_format`` that turn the valid document ``base`` into ``current``.

    The result is exact in every value and type and, if ``ordered``, in the order of keys. Without
    ``ordered``, it names every difference, even if replacing their container would be shorter. The
    operations refer to the values of ``current``, so encode them before you change it.
    """
    differ = _Differ(ordered, data_format)
    return [op for name in FIELDS for op in differ.ops((name,), base[name], current[name])]


def diff_values(
    path: Place, old: Any, new: Any, *, ordered: bool = True, data_format: int = BASIC_FORMAT
) -> list[Op]:
    """Like `diff`, for the stored value ``old``, which stands at ``path``."""
    return _Differ(ordered, data_format).ops(path, old, new)


def is_unchanged(old: Any, new: Any) -> bool:
    """Whether two stored values pack to the same bytes. It is faster than packing them."""
    if old is new:
        return True
    return type(old) is type(new) and _fingerprint(old) == _fingerprint(new)


def _fingerprint(value: Any) -> bytes:
    """Bytes that are equal for two stored values if, and only if, their packed forms are."""
    try:
        # From version 3 on, the bytes would depend on which parts are the same object.
        return marshal.dumps(value, 2)
    except ValueError:  # it has a date, a UUID or a Decimal; no marshalled value begins with "?"
        return b"?" + pack(value)


def _is_surely_unchanged(old: Any, new: Any) -> bool:
    """Like `is_unchanged`, but quick for different values, and False for a value with a NaN."""
    if old is new:
        return True
    try:
        if old != new:
            return False
    except ArithmeticError:  # a signalling NaN
        return False
    return type(old) is str or is_unchanged(old, new)


class _Differ:
    """The options of one diff."""

    def __init__(self, ordered: bool, data_format: int) -> None:
        self._ordered = ordered
        self._may_edit = data_format >= EDIT_FORMAT

    def ops(self, path: Place, old: Any, new: Any) -> list[Op]:
        """The operations that turn ``old``, which stands at ``path``, into ``new``."""
        if _is_surely_unchanged(old, new):
            return []
        ops = self._partial_ops(path, old, new) if type(old) is type(new) else None
        if ops is None:
            return [] if self._is_same(old, new) else [(SET, path, new)]
        return ops if not self._is_longer(ops, path, new) else [(SET, path, new)]

    def _partial_ops(self, path: Place, old: Any, new: Any) -> list[Op] | None:
        """The operations that keep a part of ``old``; None if it is to be replaced."""
        value_type = type(old)
        if value_type is dict:
            return self._dict_ops(path, old, new)
        if value_type is list:
            return self._list_ops(path, old, new)
        if value_type is str and _extends(old, new):
            return [(TEXT, path, new[len(old) :])]
        if not self._may_edit:
            return None
        if value_type is tuple:
            return self._tuple_ops(path, old, new)
        if value_type is set or value_type is frozenset:
            return _set_ops(path, old, new)
        if value_type is str or value_type is bytes:
            return _text_ops(path, old, new)
        return None

    def _is_same(self, old: Any, new: Any) -> bool:
        if self._ordered or type(old) is not type(new):
            return is_unchanged(old, new)
        return canonical(old) == canonical(new)

    def _is_longer(self, ops: list[Op], path: Place, new: Any) -> bool:
        """Whether replacing a container is shorter than these operations."""
        if not self._ordered or len(ops) <= _MANY_OPS or len(ops) * _MANY_OPS <= len(new):
            return False
        if len(path) == 1 and type(new) is dict:  # a history names the keys of a field that changed
            return False
        return len(encode_patch(ops)) > len(pack(new))

    def _dict_ops(self, path: Place, old: dict[str, Any], new: dict[str, Any]) -> list[Op] | None:
        keeps_order = self._ordered and not self._may_edit
        kept = keys_in_place(old, new) if keeps_order else old.keys() & new.keys()
        if not kept:
            return None
        ops: list[Op] = [(REMOVE, (*path, key)) for key in old if key not in kept]
        for key, value in new.items():
            if key not in kept:
                ops.append((SET, (*path, key), value))
            elif old[key] is not value:
                ops += self.ops((*path, key), old[key], value)
        if self._ordered and self._may_edit:
            # SET has added the new keys at the end.
            order = [key for key in old if key in kept] + [key for key in new if key not in kept]
            if order != list(new):
                positions = {key: position for position, key in enumerate(order)}
                ops.append((ARRANGE, path, _runs_of(positions[key] for key in new)))
        return ops

    def _tuple_ops(self, path: Place, old: tuple[Any, ...], new: tuple[Any, ...]) -> list[Op]:
        # An object's parts keep their positions, and so do its fields, where names and values
        # alternate.
        if len(old) == len(new) and (is_tagged(old) or _is_surely_unchanged(old[::2], new[::2])):
            ops = self._pair_ops((), old, new, start=0)
        else:
            ops = self._list_ops((), list(old), list(new))
        if self._is_longer(ops, (), new):
            return [(SET, path, new)]
        return [(EDIT, path, ops)] if ops else []

    def _list_ops(self, path: Place, old: list[Any], new: list[Any]) -> list[Op]:
        """The splices go from the list's end to its start, so that each can use the indexes of
        ``old``. If items have moved, the list is arranged last.
        """
        head, tail = equal_ends(old, new, _is_surely_unchanged)
        old_middle, new_middle = old[head : len(old) - tail], new[head : len(new) - tail]
        if not old_middle or not new_middle:
            return self._gap_ops(path, old_middle, new_middle, start=head, old_size=len(old))
        if self._ordered and len(old_middle) == len(new_middle) == 1:  # saves both fingerprints
            return self.ops((*path, head), old[head], new[head])

        old_keys, new_keys = self._keys(old_middle, new_middle)
        matches = aligned(old_keys, new_keys)
        arranging: list[Op] = []
        if self._may_edit and (moves := moved(old_keys, new_keys, matches)):
            order, all_matches = _before_moves(len(new_middle), matches, moves)
            positions = sorted(range(len(order)), key=order.__getitem__)
            middle = (head + position for position in positions)
            runs = _runs_of([*range(head), *middle, *range(len(new) - tail, len(new))])
            if len(pack(runs)) < len(pack([new_middle[index] for _, index in moves])):
                new_middle, matches = [new_middle[index] for index in order], all_matches
                arranging.append((ARRANGE, path, runs))

        ops: list[Op] = []
        bounds = [(-1, -1), *matches, (len(old_middle), len(new_middle))]
        for (old_right, new_right), (old_left, new_left) in pairwise(reversed(bounds)):
            if old_right - old_left > 1 or new_right - new_left > 1:
                old_gap = old_middle[old_left + 1 : old_right]
                new_gap = new_middle[new_left + 1 : new_right]
                start = head + old_left + 1
                ops += self._gap_ops(path, old_gap, new_gap, start=start, old_size=len(old))
        return ops + arranging

    def _keys(self, old: list[Any], new: list[Any]) -> tuple[list[Hashable], list[Hashable]]:
        """A key for each item of both lists. Items with equal keys are the same."""
        if not self._ordered:
            return list(map(canonical, old)), list(map(canonical, new))
        shared = set(map(id, old)).intersection(map(id, new))

        def key_of(item: Any) -> Hashable:
            if type(item) is str:
                return item
            is_shared = id(item) in shared and type(item) in (dict, list, tuple, set)
            return id(item) if is_shared else _fingerprint(item)

        return list(map(key_of, old)), list(map(key_of, new))

    def _gap_ops(
        self, path: Place, old: list[Any], new: list[Any], *, start: int, old_size: int
    ) -> list[Op]:
        """The operations for a stretch of a list that could not be aligned.

        The leading items are patched in pairs for as long as they look like edits, and the rest is
        replaced. The stretch begins at ``start`` in the old list, whose length is ``old_size``.
        """
        if len(old) == len(new) and any(map(self._looks_edited, old, new, strict=True)):
            return self._pair_ops(path, old, new, start=start)
        edited = 0
        while edited < min(len(old), len(new)) and self._looks_edited(old[edited], new[edited]):
            edited += 1
        index = start + edited
        removed_count = len(old) - edited
        inserted = new[edited:]
        ops: list[Op] = []
        adds_at_end = removed_count == 0 and index == old_size
        if adds_at_end and len(inserted) == 1:
            ops.append((APPEND, path, inserted[0]))
        elif removed_count or inserted:
            ops.append((SPLICE, path, index, removed_count, inserted))
        return ops + self._pair_ops(path, old[:edited], new[:edited], start=start)

    def _pair_ops(
        self, path: Place, old: Sequence[Any], new: Sequence[Any], *, start: int
    ) -> list[Op]:
        pairs = enumerate(zip(old, new, strict=True), start)
        return [op for index, pair in pairs for op in self.ops((*path, index), *pair)]

    def _looks_edited(self, old: Any, new: Any) -> bool:
        """Whether ``new`` looks like an edited ``old``, so that patching it beats replacing it."""
        value_type = type(old)
        if value_type is not type(new):
            return False
        if value_type is dict:
            pairs = ((value, new[key]) for key, value in old.items() if key in new)
            return any(self._looks_edited(*pair) or self._is_same(*pair) for pair in pairs)
        if value_type is str and _extends(old, new):
            return True
        if value_type is str or value_type is bytes:
            return self._may_edit and _text_ops((), old, new) is not None
        return value_type is list or (self._may_edit and value_type in (tuple, set, frozenset))


def _before_moves(
    size: int, matches: list[Match], moves: list[Match]
) -> tuple[list[int], list[Match]]:
    """The new list as it is before ARRANGE, with each moved item still in its old order.

    Returns the indexes of the new list in that order, and the matches with that list.
    """
    old_index_of = {new_index: old_index for old_index, new_index in matches + moves}
    in_place = {new_index for _, new_index in matches}
    ranks = []
    old_index = -1  # an added item follows the last item that stays in place
    for new_index in range(size):
        if new_index in in_place:
            old_index = old_index_of[new_index]
        is_added = new_index not in old_index_of
        ranks.append((old_index_of.get(new_index, old_index), is_added))
    order = sorted(range(size), key=ranks.__getitem__)
    return order, [
        (old_index_of[new_index], position)
        for position, new_index in enumerate(order)
        if new_index in old_index_of
    ]


def _runs_of(positions: Iterable[int]) -> list[int]:
    """The inverse of `headwater.state.patch.positions_in`."""
    runs: list[int] = []
    for position in positions:
        # No position comes twice, so a stretch cannot change its direction.
        if runs and abs(position - runs[-1]) == 1:
            runs[-1] = position
        else:
            runs += (position, position)
    return runs


def _set_ops(path: Place, old: Any, new: Any) -> list[Op] | None:
    removed, added = changed_members(old, new)
    if len(removed) + len(added) > len(new) or not can_be_named(removed):
        return None
    return [(MEMBERS, path, removed, added)] if removed or added else []


def changed_members(old: Any, new: Any) -> tuple[set[Any], set[Any]]:
    """The members that only the old set has, and those that only the new one has."""
    removed, added = set(old - new), set(new - old)
    # Only a text cannot equal a value of another type, as 1 equals 1.0.
    old_members = {member: member for member in old if type(member) is not str}
    for member in new if old_members else ():
        if member in old_members and not is_unchanged(old_members[member], member):
            removed.add(old_members[member])
            added.add(member)
    return removed, added


def _extends(old: str, new: str) -> bool:
    """Whether ``new`` continues ``old``, and ``old`` is long enough for a TEXT operation."""
    return TEXT_FROM <= len(old) < len(new) and new.startswith(old)


def _text_ops(path: Place, old: Any, new: Any) -> list[Op] | None:
    """For texts or bytes: one replaced part, or else changes at both ends."""
    limit = min(len(old), len(new))
    if limit < DIFF_FROM:
        return None
    head = bisect_left(range(1, limit + 1), True, key=lambda size: old[:size] != new[:size])
    sizes = range(1, limit - head + 1)
    tail = bisect_left(sizes, True, key=lambda size: old[-size:] != new[-size:])
    old_start, new_start, size = _overlap(old, new)
    if size > head + tail:
        old_end = old_start + size
        return [
            (REWRITE, path, old_end, len(old) - old_end, new[new_start + size :]),
            (REWRITE, path, 0, old_start, new[:new_start]),
        ]
    if head + tail < TEXT_FROM:
        return None
    return [(REWRITE, path, head, len(old) - head - tail, new[head : len(new) - tail])]


def _overlap(old: Any, new: Any) -> tuple[int, int, int]:
    """For a text that has grown or shrunk at its ends, as a window does: where the kept part begins
    in the old and in the new text, and its length. That is 0 if no such part is found.
    """
    for old_start, new_start in ((old.find(new[:TEXT_FROM]), 0), (0, new.find(old[:TEXT_FROM]))):
        size = min(len(old) - old_start, len(new) - new_start)
        is_found = old_start >= 0 and new_start >= 0
        if is_found and old.startswith(new[new_start : new_start + size], old_start):
            return old_start, new_start, size
    return 0, 0, 0
