"""The items that replace a list, or a slice of it.

An item that the program has taken from the replaced ones stays the same object in the document, so
its views and its loan follow it. Only the others are converted and copied.
"""

from __future__ import annotations

from typing import Any

from headwater.errors import UnsupportedValue
from headwater.state.drafts.loans import Loan, Place
from headwater.state.drafts.views import View
from headwater.state.undo import MISSING
from headwater.state.values.codec import SCALARS


class NewItems:
    """The program's ``items``, which replace the stored items ``old`` of the list of ``view``."""

    __slots__ = ("_added", "_items", "_stored", "_view", "packed")

    def __init__(self, view: View, old: list[Any], items: list[Any]) -> None:
        self._view, self._items = view, items
        self._stored = _reused(view, old, items) if old else [MISSING] * len(items)
        self._added = [index for index, item in enumerate(self._stored) if item is MISSING]
        """The indexes of the items that are not reused."""
        self.packed = b""
        """After `stored`: the bytes of the list of the items that are not reused."""

    @property
    def reuses_any(self) -> bool:
        """Whether any item is one of the replaced ones."""
        return len(self._added) < len(self._items)

    def stored(self, path: Place, start: int) -> list[Any]:
        """The stored forms, for the list at ``path`` from the index ``start`` on."""
        recorder, items = self._view._recorder, self._items
        try:
            copies, self.packed = recorder.store([items[index] for index in self._added], path)
        except UnsupportedValue:
            # Find the item again, so that the error names its index in the state's list.
            for index in self._added:
                recorder.store(items[index], (*path, start + index))
            raise
        for index, copied in zip(self._added, copies, strict=True):
            self._stored[index] = copied
        return self._stored

    def lend(self, path: Place, start: int) -> None:
        """`Recorder.lend` for the copied items, once they are in the document."""
        view = self._view
        for index in self._added:
            if type(copied := self._stored[index]) not in SCALARS:
                view._recorder.lend(Loan(self._items[index], copied, (*path, start + index), view))


def _reused(view: View, old: list[Any], items: list[Any]) -> list[Any]:
    """For each item, the one of ``old`` that it stands for, or `MISSING`."""
    unused = {id(item): item for item in old}
    loans = filter(None, map(view._recorder.loans.of, old))
    lent = {id(loan.value): id(loan.stored) for loan in loans}
    reused = []
    for item in items:
        key = lent.get(id(item)) or id(item._read() if isinstance(item, View) else item)
        reused.append(stored := unused.get(key, MISSING))
        if type(stored) not in SCALARS:  # the document must not have a container in two places
            unused.pop(key, None)
    return reused
