"""The undo log of a change, which drafts and patches share.

An entry is added before the edit that it undoes, and holds the old content. Undoing an edit that
has not happened, or was undone already, does nothing. So an exception may come between any two
steps.

================================================= ==================================================
``(UNSET, map or list, key, old)``                put ``old`` under the key; remove it for `MISSING`
``(UNSPLICE, list, index, count, old, old size)`` replace ``count`` new items by the ``old`` items
``(REFILL, map, old)``                            replace the whole content by ``old``
``(REINSERT, map, key, old, keys)``               put a removed key back; move ``keys`` to the front
``(UNMEMBERS, set, removed, added)``              remove ``added``, and add ``removed``
``(UNTEXT, map or list, key, old length)``        shorten the text under the key
================================================= ==================================================
"""

from __future__ import annotations

from typing import Any

Undo = list[tuple[Any, ...]]
UNSET, UNSPLICE, REFILL, REINSERT, UNMEMBERS, UNTEXT = range(6)

MISSING = object()
"""Stands for the value of a key that a map does not have."""
_MAX_CHEAP_REMOVALS = 32
"""See `note_removal`."""


def note_removal(undo: Undo, order_saved: set[int], target: dict[str, Any], key: str) -> None:
    """Add the entry for removing a key. Undoing it also restores the order of the keys.

    Saving that order takes time in proportion to the map, so it is done at most once a map.
    ``order_saved`` has the ids of the maps whose whole order is in ``undo``.
    """
    if id(target) in order_saved or key == next(reversed(target)):
        undo.append((UNSET, target, key, target[key]))
    elif len(undo) < _MAX_CHEAP_REMOVALS and key == next(iter(target)):
        # The first key needs no saved order. But undoing each such entry rebuilds the map, so
        # their number is limited.
        undo.append((REINSERT, target, key, target[key], (key,)))
    else:
        undo.append((REINSERT, target, key, target[key], list(target)))
        order_saved.add(id(target))


def roll_back(undo: Undo) -> None:
    """Apply the undo entries, newest first. Each is removed only after it has been applied."""
    while undo:
        code, container, *operands = undo[-1]
        if code == UNSPLICE:
            index, count, old_items, old_size = operands
            # A splice that changes the length is in effect only while the length differs. Undoing
            # one that keeps the length can safely be repeated.
            if len(container) != old_size or count == len(old_items):
                container[index : index + count] = old_items
        elif code == UNSET:
            key, old = operands
            if old is MISSING:
                container.pop(key, None)
            else:
                container[key] = old
        elif code == REINSERT:
            key, old, first_keys = operands
            container[key] = old
            # Reordering empties the map. The entry becomes a REFILL first, so that an exception
            # cannot lose the content.
            undo[-1] = (REFILL, container, dict.fromkeys(first_keys) | container)
            continue
        elif code == UNMEMBERS:
            removed, added = operands
            container.difference_update(added)
            container.update(removed)
        elif code == UNTEXT:
            key, old_length = operands
            container[key] = container[key][:old_length]
        else:  # REFILL
            container.clear()
            container.update(operands[0])
        undo.pop()
