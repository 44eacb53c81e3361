"""The views of lists and sets; see `headwater.state.drafts.views`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, MutableSequence, MutableSet
from functools import partial
from itertools import chain, cycle, islice
from operator import index as as_index
from operator import is_
from typing import Any

from msgspec import Raw

from headwater.errors import UnsupportedValue
from headwater.state.alignment import equal_ends
from headwater.state.diff import DIFF_FROM, changed_members, is_unchanged
from headwater.state.drafts.loans import Loan, Place
from headwater.state.drafts.new_items import NewItems
from headwater.state.drafts.operands import list_from
from headwater.state.drafts.views import VIEWS, View, value_of
from headwater.state.patch import APPEND, REMOVE, SPLICE
from headwater.state.undo import MISSING, UNSPLICE
from headwater.state.values.codec import SCALARS
from headwater.state.values.members import member_of
from headwater.state.values.tags import has_tags


class ListView(View):
    """A list inside the document."""

    __slots__ = ()

    def __getitem__(self, index: Any) -> Any:
        target = self._read()
        if isinstance(index, slice):
            return [self._show(target[i], i) for i in range(*index.indices(len(target)))]
        value = target[index]
        if type(value) in SCALARS:
            return value
        index = as_index(index)
        return self._show(value, index if index >= 0 else index + len(target))

    def __iter__(self) -> Iterator[Any]:
        # The target is read again for each item, because the change may end during the loop.
        index = 0
        while index < len(target := self._read()):
            yield self._show(target[index], index)
            index += 1

    def __reversed__(self) -> Iterator[Any]:
        for index in range(len(self._read()) - 1, -1, -1):
            if index < len(target := self._read()):
                yield self._show(target[index], index)

    def __contains__(self, item: object) -> bool:
        return value_of(item) in self._searchable_for(item)

    def index(self, value: Any, *bounds: int) -> int:
        """As `list.index`."""
        return int(self._searchable_for(value).index(value_of(value), *bounds))

    def count(self, value: Any) -> int:
        """As `list.count`."""
        return int(self._searchable_for(value).count(value_of(value)))

    def append(self, value: Any) -> None:
        """As `list.append`."""
        path = self._writable_path()
        target, recorder = self._target, self._recorder
        size = len(target)
        place = (*path, size)
        copied, packed = recorder.store(value, place)
        recorder.undo.append((UNSPLICE, target, size, 1, (), size))
        target.append(copied)
        recorder.ops.append((APPEND, path, Raw(packed)))
        if type(copied) not in SCALARS:
            recorder.lend(Loan(value, copied, place, self, packed))

    def extend(self, values: Iterable[Any]) -> None:
        """As `list.extend`. If any value is unsupported, nothing changes."""
        items = list_from(values, self._recorder.types, self._path)
        size = len(self._read())
        if len(items) == 1:
            self.append(items[0])
        else:
            self._splice(size, size, items)

    def insert(self, index: int, value: Any) -> None:
        """As `list.insert`."""
        # A slice clamps an index that is out of range, as `list.insert` does.
        start, _, _ = slice(as_index(index), None).indices(len(self._read()))
        self._splice(start, start, [value])

    def __setitem__(self, index: Any, value: Any) -> None:
        path = self._writable_path()
        target = self._target
        if not isinstance(index, slice):
            old = target[index]
            index = as_index(index)
            if index < 0:
                index += len(target)
            self._recorder.put(self, target, (*path, index), old, value)
            return
        items = list_from(value, self._recorder.types, path)
        start, stop, step = index.indices(len(target))
        if step == 1:
            self._splice(start, max(start, stop), items)
            return
        changed = list(self)  # an extended slice: let a real list do the assignment
        changed[index] = items
        self._splice(0, len(target), changed)

    def __delitem__(self, index: Any) -> None:
        path = self._writable_path()
        target, recorder = self._target, self._recorder
        if isinstance(index, slice):
            start, stop, step = index.indices(len(target))
            if step == 1:
                self._splice(start, max(start, stop), [])
            else:
                # From the end, so that the remaining indexes stay valid.
                for i in sorted(range(start, stop, step), reverse=True):
                    del self[i]
            return
        old = target[index]
        index = as_index(index)
        if index < 0:
            index += len(target)
        recorder.undo.append((UNSPLICE, target, index, 0, (old,), len(target)))
        del target[index]
        recorder.ops.append((REMOVE, (*path, index)))

    def pop(self, index: int = -1) -> Any:
        """As `list.pop`, and a container is returned as a real one, not as a view."""
        self._writable_path()
        if not self._target:
            raise IndexError("pop from empty list")
        return self._pop(as_index(index), partial(self.__delitem__, index))

    def remove(self, value: Any) -> None:
        """As `list.remove`."""
        del self[self.index(value)]

    def clear(self) -> None:
        """As `list.clear`."""
        self._splice(0, len(self._read()), [])

    def reverse(self) -> None:
        """As `list.reverse`."""
        self._reorder(self._read()[::-1])

    def sort(self, *, key: Callable[[Any], Any] | None = None, reverse: bool = False) -> None:
        """As `list.sort`; the key function gets views of containers."""
        target = self._read()
        keys = self._value() if key is None else [key(item) for item in self]
        order = sorted(range(len(keys)), key=keys.__getitem__, reverse=reverse)
        self._reorder([target[i] for i in order])

    def __iadd__(self, values: Any) -> ListView:
        self.extend(values)
        return self

    def __imul__(self, times: int) -> ListView:
        if times < 1:
            self.clear()
        else:
            items = list(self)
            added_count = len(items) * (as_index(times) - 1)
            # An iterator, so that a huge product raises `TooLarge` before it is built.
            added = islice(cycle(items), added_count)
            self.extend(list_from(added, self._recorder.types, self._path, added_count))
        return self

    def __add__(self, other: Any) -> Any:
        return list(self) + (list(other) if isinstance(other, ListView) else other)

    def __radd__(self, other: Any) -> list[Any]:
        return list_from(other, self._recorder.types, self._path) + list(self)

    def __mul__(self, times: int) -> list[Any]:
        return list(self) * times

    __rmul__ = __mul__

    def _splice(self, start: int, stop: int, items: list[Any]) -> None:
        """Replace ``[start:stop]`` by ``items``. Unchanged items at either end stay as they are."""
        path = self._writable_path()
        target, recorder = self._target, self._recorder
        old = target[start:stop]
        head, tail = equal_ends(items, old, recorder.stands_for)
        new = items[head : len(items) - tail]
        old = old[head : len(old) - tail]
        if not new and not old:
            return
        start += head
        inserted = NewItems(self, old, new)
        stored = inserted.stored(path, start)
        if inserted.reuses_any or (old and len(inserted.packed) >= DIFF_FROM):
            changed = target[:start] + stored + target[start + len(old) :]
            ops = recorder.ops_between(path, target, changed)
        else:
            ops = [(SPLICE, path, start, len(old), Raw(inserted.packed))]
        self._record_splice(start, old, stored, ops)
        inserted.lend(path, start)

    def _reorder(self, ordered: list[Any]) -> None:
        """Put the same items in another order. None is copied, so their views stay valid."""
        path = self._writable_path()
        target = self._target
        if not all(map(is_, target, ordered, strict=False)):
            ops = self._recorder.ops_between(path, target, ordered)
            self._record_splice(0, target.copy(), ordered, ops)

    def _record_splice(self, start: int, old: list[Any], new: list[Any], ops: list[Any]) -> None:
        """Replace the items ``old`` by the stored forms ``new``, and record the ``ops`` for it."""
        target, recorder = self._target, self._recorder
        if not ops:  # nothing to record, but the replacement has to be undone
            ops, recorder.has_gaps = [None], True
        # `undo` must stay as long as `ops`, so entries that do nothing follow the first.
        padding = [(UNSPLICE, target, 0, 0, (), 0)] * (len(ops) - 1)
        recorder.undo += [(UNSPLICE, target, start, len(new), old, len(target)), *padding]
        target[start : start + len(old)] = new
        recorder.ops += ops


class MessagesView(ListView):
    """The read-only view of ``messages``, which passes ``isinstance(view, list)``.

    OpenAI's SDK converts its ``input`` only if it is a `list`.
    """

    __slots__ = ()

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return list


class SetView(View):
    """A set inside the document.

    An edit of an object in it is not written back. So each object that the program adds or reads is
    passed to `_watch_copy`, and the session refuses such an edit.
    """

    __slots__ = ("_pop_count", "_to_pop")

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._pop_count = 0
        self._to_pop: list[Any] = []
        """The members that `pop` has found in advance. Other edits may have removed some."""

    def __iter__(self) -> Iterator[Any]:
        elements = self._value()
        return map(self._watch_copy, elements) if has_tags(self._read()) else iter(elements)

    def __contains__(self, element: object) -> bool:
        return self._stored_element(element) in self._read()

    def _stored_element(self, element: Any) -> Any:
        """The value to look up in the stored set. It is in that set only if an equal element is."""
        types = self._recorder.types
        element = value_of(element)
        try:
            stored, _ = types.store(element)
        except UnsupportedValue:
            return element
        # Equal values may have different tagged forms, such as an enum member and its value. So
        # these cases compare the loaded elements.
        needs_search = has_tags(stored)
        if not needs_search and types.members and type(element) is not set:
            needs_search = element in types.members
        if not needs_search:
            return element
        for candidate in self._read():
            if types.load(candidate) == element:
                return candidate
        return MISSING

    def add(self, element: Any) -> None:
        """As `set.add`."""
        path = self._writable_path()
        if element not in self:
            stored, _ = self._recorder.store({element}, path)
            self._recorder.change_members(path, self._target, set(), stored - self._target)
            if has_tags(stored):
                self._watch_copy(element)

    def discard(self, element: Any) -> None:
        """As `set.discard`."""
        self._writable_path()
        if element in self:
            self.remove(element)

    def remove(self, element: Any) -> None:
        """As `set.remove`."""
        path = self._writable_path()
        target = self._target
        stored = self._stored_element(element)
        if stored not in target:
            raise KeyError(element)
        self._recorder.change_members(path, target, {member_of(target, stored)}, set())

    def pop(self) -> Any:
        """As `set.pop`."""
        path = self._writable_path()
        target = self._target
        if not target:
            raise KeyError("pop from an empty set")
        member = self._next_to_pop()
        self._recorder.change_members(path, target, {member}, set())
        return self._recorder.load(member)

    def _next_to_pop(self) -> Any:
        """Any member of the set, which must not be empty.

        A search from the start passes the slots of all removed members. So each search finds as
        many members as were popped before it.
        """
        self._pop_count += 1
        while True:
            if not self._to_pop:
                self._to_pop = list(islice(self._target, self._pop_count))
            if (candidate := self._to_pop.pop()) in self._target:
                return member_of(self._target, candidate)

    def clear(self) -> None:
        """As `set.clear`."""
        self._apply(set.clear)

    def update(self, *others: Iterable[Any]) -> None:
        """As `set.update`."""
        self._apply(set.update, *others)

    def intersection_update(self, *others: Iterable[Any]) -> None:
        """As `set.intersection_update`."""
        self._apply(set.intersection_update, *others)

    def difference_update(self, *others: Iterable[Any]) -> None:
        """As `set.difference_update`."""
        self._apply(set.difference_update, *others)

    def symmetric_difference_update(self, other: Iterable[Any]) -> None:
        """As `set.symmetric_difference_update`."""
        self._apply(set.symmetric_difference_update, other)

    def __ior__(self, other: Any) -> SetView:
        is_set = isinstance(other, set | frozenset | SetView)
        return self._apply(set.update if is_set else set.__ior__, other)

    def __iand__(self, other: Any) -> SetView:
        return self._apply(set.__iand__, other)

    def __isub__(self, other: Any) -> SetView:
        return self._apply(set.__isub__, other)

    def __ixor__(self, other: Any) -> SetView:
        return self._apply(set.__ixor__, other)

    def _apply(self, method: Callable[..., Any], *others: Any) -> SetView:
        """Apply a method of `set` to a copy, and record the result if it differs."""
        # The operands are read first, because iterating a generator may change the state.
        operands = [self._operand(value_of(other)) for other in others]
        path = self._writable_path()
        target, recorder = self._target, self._recorder
        if method is set.update and self._add_plain(path, set().union(*operands)):
            return self
        changed = self._plain().copy()
        if method(changed, *operands) is NotImplemented:
            raise TypeError(f"not a set: {type(others[0]).__name__}")
        stored, _ = recorder.types.store(changed, path, recorder.objects.origins)
        if not is_unchanged(target, stored):
            recorder.change_members(path, target, *changed_members(target, stored))
            if has_tags(stored):
                given = chain.from_iterable(operands)
                self._watch_copy([element for element in given if element in changed])
        return self

    def _add_plain(self, path: Place, elements: set[Any]) -> bool:
        """Add elements without visiting the set. False if they may equal a tagged member."""
        recorder = self._recorder
        if recorder.types.members or not SCALARS.issuperset(map(type, elements)):
            return False
        stored, _ = recorder.store(elements, path)
        if added := stored - self._target:
            recorder.change_members(path, self._target, set(), added)
        return True

    def __or__(self, other: Any) -> Any:
        return self._plain() | value_of(other)

    def __and__(self, other: Any) -> Any:
        return self._plain() & value_of(other)

    def __sub__(self, other: Any) -> Any:
        return self._plain() - value_of(other)

    def __xor__(self, other: Any) -> Any:
        return self._plain() ^ value_of(other)

    __ror__ = __or__
    __rand__ = __and__
    __rxor__ = __xor__

    def __rsub__(self, other: Any) -> set[Any]:
        return set(self._operand(other)) - self._plain()

    def union(self, *others: Iterable[Any]) -> set[Any]:
        """As `set.union`."""
        return self._plain().union(*map(self._operand, others))

    def intersection(self, *others: Iterable[Any]) -> set[Any]:
        """As `set.intersection`."""
        return self._plain().intersection(*map(self._operand, others))

    def difference(self, *others: Iterable[Any]) -> set[Any]:
        """As `set.difference`."""
        return self._plain().difference(*map(self._operand, others))

    def symmetric_difference(self, other: Iterable[Any]) -> set[Any]:
        """As `set.symmetric_difference`."""
        return self._plain().symmetric_difference(self._operand(other))

    def issubset(self, other: Iterable[Any]) -> bool:
        """As `set.issubset`."""
        return self._plain().issubset(self._operand(other))

    def issuperset(self, other: Iterable[Any]) -> bool:
        """As `set.issuperset`."""
        return self._plain().issuperset(self._operand(other))

    def isdisjoint(self, other: Iterable[Any]) -> bool:
        """As `set.isdisjoint`."""
        return self._plain().isdisjoint(self._operand(other))

    def _operand(self, other: Iterable[Any]) -> Iterable[Any]:
        if isinstance(other, set | frozenset):
            return other
        return list_from(other, self._recorder.types, self._path)

    def _plain(self) -> set[Any]:
        """The elements as the application's values. The caller must not change this set."""
        target: set[Any] = self._value()
        return target


MutableSequence.register(ListView)
MutableSet.register(SetView)
VIEWS[list] = ListView
VIEWS[set] = SetView
