"""Loans: the values that a draft shares with the program. These are the values that the program has
inserted, and the objects and tuples that it has read.

Unlike a view, such a value cannot record its edits. So the document holds a stored copy, and
reading the state returns the value itself in place of that copy. The end of the change compares the
two, and writes back the difference.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from operator import is_
from typing import Any, Protocol

from headwater.errors import PathItem, UnsupportedValue, format_path
from headwater.state.values.codec import pack
from headwater.state.values.conversion import Proxy, Types, shown_path
from headwater.state.values.revision import is_edit, revised
from headwater.state.values.unknown_fields import Origins

Place = tuple[PathItem, ...]
"""A path in the document, which starts with the name of a field."""


class ContainerView(Protocol):
    """What a loan needs of the view of a container."""

    _target: Any

    def _locate(self) -> Place | None: ...


@dataclass(slots=True, eq=False)
class Loan:
    """A value of the program, and its copy in the document."""

    value: Any
    stored: Any
    """The copy. It is tracked by identity, so it may move within its parent."""
    place: Place
    """The path of the copy when the loan began."""
    parent: ContainerView | None
    """The view of the container that holds the copy; None for a field of the state."""
    packed: bytes | None = None
    """The bytes of the copy, if they are known."""
    entries: list[Any] | None = None
    """The `entries_of` the value when it was assigned. It is set only for a list or dict that
    reuses items of the container that it replaced. Comparing the entries is then enough, because
    each item records its own edits, or has its own loan."""
    was_loaded: bool = False
    """Whether the value was made from the copy, and not inserted."""
    was_read: bool = False
    """Whether the state has returned the value to the program. If so, the session refuses any edit
    of it after the change."""
    was_popped: bool = False
    """Whether the program has taken the value out of the state again."""

    def has_same_entries(self) -> bool:
        """For a loan with `entries`: whether nothing was added, removed, replaced or moved."""
        assert self.entries is not None
        current = entries_of(self.value)
        return len(current) == len(self.entries) and all(
            map(is_, current, self.entries, strict=False)
        )


class Loans:
    """The loans of one draft."""

    def __init__(self, types: Types, origins: Origins) -> None:
        self._types = types
        self._origins = origins
        self._by_stored: dict[int, Loan] = {}
        self._successors: dict[int, tuple[Any, Any]] = {}
        """By the id of a replaced list or dict: that container, which keeps the id in use, and its
        successor. A successor is the replacement, if it reuses some of the items."""
        self._keys: dict[int, dict[int, Any]] = {}
        """The cache of `place_of`: by the id of a container, the key for the id of each item."""
        self._being_stored: set[int] = set()
        """The ids of the loans that are being converted, to detect a value that contains itself."""
        self.exported: dict[int, Any] = {}
        """The draft's views that outlive it: they were stored elsewhere, as in another agent's
        draft, or a lent value holds them, as in the field of a model."""
        self.is_storing = False
        """Whether the draft itself is inserting a value, so that its views are not exported."""

    def __iter__(self) -> Iterator[Loan]:
        return iter(list(self._by_stored.values()))

    def of(self, stored: Any) -> Loan | None:
        """The loan that has ``stored`` as its copy, if there is one."""
        return self._by_stored.get(id(stored))

    def add(self, loan: Loan) -> Loan:
        """Note a loan, and return it."""
        self._by_stored[id(loan.stored)] = loan
        return loan

    def note_successor(self, old: Any, new: Any) -> None:
        """Note that ``new`` has replaced the list or dict ``old``, and holds some of its items."""
        self._successors[id(old)] = old, new

    def successor(self, container: Any) -> Any:
        """The newest replacement that may hold this container's items, or else the container."""
        while id(container) in self._successors:
            _, container = self._successors[id(container)]
        return container

    def place_of(self, loan: Loan, document: Any) -> Place | None:
        """The current path of a loan's copy; None if it was removed.

        Call it only at the end of the change, because it caches the keys of the containers.
        """
        if at(document, loan.place) is loan.stored:
            return loan.place
        if loan.parent is None:
            return None
        parent_path = loan.parent._locate()
        if parent_path is None:
            return None
        siblings = self.successor(loan.parent._target)
        if id(siblings) not in self._keys:
            self._keys[id(siblings)] = {id(item): key for key, item in pairs_of(siblings)}
        key = self._keys[id(siblings)].get(id(loan.stored))
        return None if key is None else (*parent_path, key)

    def current(self, stored: Any) -> Any:
        """A part of the document, with the edits that are not written back yet."""
        loan = self.of(stored)
        if loan is not None:
            if loan.entries is not None:
                return self._convert(loan, self._types.store)[0]
            edited = self.edited(loan)
            return stored if edited is None else edited
        if type(stored) is dict:
            return {key: self.current(item) for key, item in stored.items()}
        if type(stored) is list:
            return [self.current(item) for item in stored]
        return stored

    def value(self, stored: Any, on_part: Callable[[Any, Any], None] | None = None) -> Any:
        """The application's value for a part of the document. It is a copy, except that it holds
        the lent values themselves. ``on_part`` is called with each stored part and its value.
        """
        value: Any
        if (loan := self.of(stored)) is not None:
            value = loan.value
        elif type(stored) is dict:
            load_key = self._types.load_key
            value = {load_key(key): self.value(item, on_part) for key, item in stored.items()}
        elif type(stored) is list:
            value = [self.value(item, on_part) for item in stored]
        else:
            value = self._types.load(stored)
        if on_part is not None:
            on_part(stored, value)
        return value

    def is_edited(self, loan: Loan) -> bool:
        """Whether the end of the change has to write a value back."""
        if loan.entries is None:
            return self.edited(loan) is not None
        return not loan.has_same_entries()

    def edited(self, loan: Loan) -> Any:
        """The new stored form of a value; None if its copy is up to date.

        The form of an object shares its unchanged parts with the copy.
        """
        old = loan.stored
        if type(old) is tuple:
            stored = self._convert(loan, partial(revised, self._types, old))
            return stored if is_edit(self._types, stored, old, was_loaded=loan.was_loaded) else None
        # An inserted list or dict is usually of builtins, which are fastest to compare as bytes.
        stored, packed = self._convert(loan, self._types.store)
        if packed == (loan.packed or pack(old)):
            return None
        is_unedited = loan.was_loaded and not is_edit(self._types, stored, old, was_loaded=True)
        return None if is_unedited else stored

    def store(self, value: Any, place: Place) -> tuple[Any, bytes]:
        """`Types.store` for a value that goes into this draft."""
        was_storing, self.is_storing = self.is_storing, True
        try:
            return self._types.store(value, place, self._origins)
        finally:
            self.is_storing = was_storing

    def _convert[T](self, loan: Loan, convert: Callable[[Any, Place, Origins], T]) -> T:
        """Call `Types.store`, or a function like it, for a lent value with its edits so far."""
        # A view inside the value can lead back here, as after `state.data["x"] = state.data`.
        if id(loan) in self._being_stored:
            where = shown_path(loan.place)
            raise UnsupportedValue(
                f"{format_path(where)} cannot be stored: it contains itself; insert a copy, as "
                "made by headwater.plain()",
                where,
            )
        self._being_stored.add(id(loan))
        was_storing, self.is_storing = self.is_storing, isinstance(loan.value, Proxy)
        try:
            return convert(loan.value, loan.place, self._origins)
        finally:
            self.is_storing = was_storing
            self._being_stored.discard(id(loan))


def entries_of(container: Any) -> list[Any]:
    """The items of a collection, or the keys and values of a dict."""
    return [*container, *container.values()] if isinstance(container, dict) else list(container)


def pairs_of(container: Any) -> Iterable[tuple[Any, Any]]:
    """The keys of a dict, or the indexes of a list, with their items."""
    return container.items() if type(container) is dict else enumerate(container)


def at(node: Any, place: Place) -> Any:
    """The value at a path below ``node``; None if there is none."""
    with suppress(LookupError, TypeError):
        for key in place:
            node = node[key]
        return node
    return None
