"""Assignments of a list or dict that holds parts of the one that it replaces.

``state.messages = state.messages[-20:]`` and ``state.data = {**state.data, "k": 1}`` name what was
there before. That stays where it is, and only the difference is recorded.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import Raw

from headwater.state.drafts.loans import Loan
from headwater.state.drafts.sequence_views import common_ends
from headwater.state.drafts.views import View
from headwater.state.patch import REMOVE, SET, SPLICE, keys_in_place
from headwater.state.values.codec import pack


def _share_list(replaced: View, container: Any, value: list[Any]) -> bool:
    """Assign a list with parts of the old one at its start or end; False where there are none."""
    recorder, old, place = replaced._recorder, replaced._target, replaced._path
    head, tail = common_ends(old, value, recorder.stands_for)
    if head + tail == 0:
        return False
    stop, items = len(old) - tail, value[head : len(value) - tail]
    copied, packed = recorder.take_items(items, place, head)
    ops = [(SPLICE, place, head, stop - head, Raw(packed))] if copied or head < stop else []
    recorder.put_patched(container, place, old, old[:head] + copied + old[stop:], ops)
    recorder.keep_items(replaced, (*place, head), items, copied)
    return True


def _share_dict(replaced: View, container: Any, value: dict[Any, Any]) -> bool:
    """Assign a dict with entries of the old one; False where there are none."""
    recorder, old, place = replaced._recorder, replaced._target, replaced._path
    store_key, stands_for = recorder.types.store_key, recorder.stands_for
    items = {
        name if type(name) is str and name.isascii() else store_key(name, place): item
        for name, item in value.items()
    }
    kept = {name for name, item in items.items() if name in old and stands_for(item, old[name])}
    if not kept:
        return False
    in_place = old.keys() if list(old) == list(items) else keys_in_place(old, items)
    added = {name: item for name, item in items.items() if name not in kept}
    taken = recorder.take_entries(added, place)
    changed = {}
    for name in items:
        if name not in kept:
            items[name], changed[name] = taken[name]
            continue
        items[name] = old[name]
        if name not in in_place:
            changed[name] = pack(old[name], (*place, name))
    ops: list[Any] = [(REMOVE, (*place, name)) for name in old if name not in in_place]
    ops += [(SET, (*place, name), Raw(packed)) for name, packed in changed.items()]
    recorder.put_patched(container, place, old, items, ops)
    for name, (copied, packed) in taken.items():
        recorder.keep(Loan(added[name], copied, (*place, name), replaced, packed))
    return True


SHARING: dict[type, Callable[[View, Any, Any], bool]] = {list: _share_list, dict: _share_dict}
"""Each takes a view of what is replaced, the container that holds it, and the new value."""
