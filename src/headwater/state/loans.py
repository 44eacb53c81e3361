"""Objects that a draft handed out. They cannot record changes as views do, so they are compared
with their stored forms when the change ends.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from headwater.errors import PathItem
from headwater.state.model import Document
from headwater.state.types import Types
from headwater.state.values import pack

Place = tuple[PathItem, ...]


class Loan(NamedTuple):
    """An object, the tuple in the document that it was made from, and where that stood."""

    value: Any
    stored: Any
    place: Place


class Loans:
    """The objects of one draft. A stored tuple is known by its identity, wherever it moves."""

    def __init__(self, types: Types) -> None:
        self._types = types
        self._by_stored: dict[int, Loan] = {}
        self._by_value: dict[int, Loan] = {}

    def lend(self, stored: Any, place: Place) -> Any:
        """The object for a stored tuple; the same one each time."""
        loan = self._by_stored.get(id(stored))
        if loan is None:
            loan = Loan(self._types.load(stored), stored, place)
            self._add(loan)
        return loan.value

    def renew(self, loan: Loan, stored: Any) -> None:
        """Note that an object was written back as ``stored``."""
        self._add(loan._replace(stored=stored))
        del self._by_stored[id(loan.stored)]

    def _add(self, loan: Loan) -> None:
        self._by_stored[id(loan.stored)] = self._by_value[id(loan.value)] = loan

    def origin(self, value: Any) -> Any:
        """The stored tuple of an object that was lent; any other value unchanged."""
        loan = self._by_value.get(id(value))
        return value if loan is None else loan.stored

    def current(self, stored: Any) -> Any:
        """A part of the document as it is with the changes to its objects."""
        if type(stored) is dict:
            return {key: self.current(item) for key, item in stored.items()}
        if type(stored) is list:
            return [self.current(item) for item in stored]
        loan = self._by_stored.get(id(stored))
        taken = None if loan is None else self._if_changed(loan)
        return stored if taken is None else taken[0]

    def changed(self, document: Document) -> Iterator[tuple[Loan, Any, bytes]]:
        """The changed objects in the document, at their present places, with new stored forms."""
        places: dict[int, Place] | None = None
        for loan in list(self._by_stored.values()):
            place: Place | None = loan.place
            if at(document, loan.place) is not loan.stored:
                places = dict(_tuples(document, ())) if places is None else places
                place = places.get(id(loan.stored))
            if place is not None:
                moved = loan._replace(place=place)
                if (taken := self._if_changed(moved)) is not None:
                    yield moved, *taken

    def _if_changed(self, loan: Loan) -> tuple[Any, bytes] | None:
        types = self._types
        stored, packed = types.store(loan.value, loan.place)
        # A class that changed gives other bytes for the same object; reading must not rewrite it.
        if packed == pack(loan.stored) or packed == types.store(types.load(loan.stored))[1]:
            return None
        return stored, packed


def at(node: Any, place: Place) -> Any:
    """What stands at a place; None if nothing does."""
    with suppress(LookupError, TypeError):
        for key in place:
            node = node[key]
        return node
    return None


def _tuples(node: Any, place: Place) -> Iterator[tuple[int, Place]]:
    for key, item in node.items() if type(node) is dict else enumerate(node):
        if type(item) is tuple:
            yield id(item), (*place, key)
        elif type(item) in (dict, list):
            yield from _tuples(item, (*place, key))
