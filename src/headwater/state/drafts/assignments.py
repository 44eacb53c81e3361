"""Assignments of a list or dict that reuses items of the container that it replaces.

``state.messages = state.messages[-20:]`` and ``state.data = {**state.data, "k": 1}`` are examples.
The reused items are not copied, and only the difference is recorded.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import Raw

from headwater.state.drafts.loans import Loan
from headwater.state.drafts.sequence_views import common_ends, lend_items, store_items
from headwater.state.drafts.views import View
from headwater.state.patch import REMOVE, SET, SPLICE, keys_in_place
from headwater.state.values.codec import pack


def _share_list(replaced: View, container: Any, value: list[Any]) -> bool:
    """Assign a list that starts or ends with items of the old one. False if it does neither."""
    recorder, old, place = replaced._recorder, replaced._target, replaced._path
    head, tail = common_ends(old, value, recorder.stands_for)
    if head + tail == 0:
        return False
    stop = len(old) - tail
    inserted = value[head : len(value) - tail]
    copied, packed = store_items(replaced, inserted, place, head)
    removed_count = stop - head
    ops = []
    if copied or removed_count > 0:
        ops.append((SPLICE, place, head, removed_count, Raw(packed)))
    new = old[:head] + copied + old[stop:]
    recorder.put_patched(container, place, old, new, ops)
    lend_items(replaced, place, head, inserted, copied)
    return True


def _share_dict(replaced: View, container: Any, value: dict[Any, Any]) -> bool:
    """Assign a dict that has entries of the old one. False if it has none."""
    recorder, old, place = replaced._recorder, replaced._target, replaced._path
    store_key, stands_for = recorder.types.store_key, recorder.stands_for
    # It starts with the program's values, and the loop below replaces them by stored ones.
    new = {
        key if type(key) is str and key.isascii() else store_key(key, place): item
        for key, item in value.items()
    }
    reused = {key for key, item in new.items() if key in old and stands_for(item, old[key])}
    if not reused:
        return False

    in_place = old.keys() if list(old) == list(new) else keys_in_place(old, new)
    added = {key: item for key, item in new.items() if key not in reused}
    stored = recorder.store_entries(added, place)
    to_set = {}  # the packed value of each key that needs a SET
    for key in new:
        if key in reused:
            new[key] = old[key]
            if key not in in_place:  # it has moved, so the patch removes it and sets it again
                to_set[key] = pack(old[key], (*place, key))
        else:
            new[key], to_set[key] = stored[key]

    ops: list[Any] = [(REMOVE, (*place, key)) for key in old if key not in in_place]
    ops += [(SET, (*place, key), Raw(packed)) for key, packed in to_set.items()]
    recorder.put_patched(container, place, old, new, ops)
    for key, (copied, packed) in stored.items():
        recorder.lend(Loan(added[key], copied, (*place, key), replaced, packed))
    return True


SHARING: dict[type, Callable[[View, Any, Any], bool]] = {list: _share_list, dict: _share_dict}
"""The assignment for each type. Its arguments are a view of the old value, the container that holds
the old value, and the new value. If it returns False, nothing has changed, and the caller must
store the whole value.
"""
