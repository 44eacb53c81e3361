"""Assignments of a list or dict that reuses items of the container that it replaces.

``state.messages = state.messages[-20:]`` and ``state.data = {**state.data, "k": 1}`` are examples.
The reused items are not copied, and only the difference is recorded.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from headwater.state.drafts.loans import Loan
from headwater.state.drafts.new_items import NewItems
from headwater.state.drafts.views import View


def _share_list(replaced: View, container: Any, value: list[Any]) -> bool:
    """Assign a list that has items of the old one. False if it has none."""
    recorder, old, place = replaced._recorder, replaced._target, replaced._path
    items = NewItems(replaced, old, value)
    if not items.reuses_any:
        return False
    new = items.stored(place, 0)
    recorder.put_patched(container, place, old, new, recorder.ops_between(place, old, new))
    items.lend(place, 0)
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
    added = {
        key: item for key, item in new.items() if key not in old or not stands_for(item, old[key])
    }
    if len(added) == len(new):
        return False

    stored = recorder.store_entries(added, place)
    for key in new:
        new[key] = stored[key][0] if key in stored else old[key]
    recorder.put_patched(container, place, old, new, recorder.ops_between(place, old, new))
    for key, (copied, packed) in stored.items():
        recorder.lend(Loan(added[key], copied, (*place, key), replaced, packed))
    return True


SHARING: dict[type, Callable[[View, Any, Any], bool]] = {list: _share_list, dict: _share_dict}
"""The assignment for each type. Its arguments are a view of the old value, the container that holds
the old value, and the new value. If it returns False, nothing has changed, and the caller must
store the whole value.
"""
