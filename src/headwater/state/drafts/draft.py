"""Drafts: an agent changes its state through views, and every change is recorded as it is made.

A draft never copies or compares the whole state, so the cost of a change depends only on the values
that it touches. It compares an assigned value with the one that it replaces. It also compares each
value that the program can edit without a view with its stored copy; see
`headwater.state.drafts.loans`. The document is changed in place, and `Recorder.rollback` undoes the
whole change.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Never, Protocol, TypeVar, overload

import msgspec

from headwater.errors import ChangeRejected, TooLarge, UnsupportedValue
from headwater.state.diff import DIFF_FROM, diff_values
from headwater.state.drafts.assignments import SHARING
from headwater.state.drafts.dropped_fields import DraftObjects
from headwater.state.drafts.loans import Loan, Loans, Place, at, entries_of
from headwater.state.drafts.popped_views import forward_to
from headwater.state.drafts.sequence_views import ListView, MessagesView, SetView
from headwater.state.drafts.spawn import spawn
from headwater.state.drafts.views import (
    ENDED,
    READ_ONLY,
    REMOVED,
    VIEWS,
    MapView,
    View,
    is_editable,
    is_frozen,
    unwrap,
    unwrap_deep,
)
from headwater.state.ids import IdLike
from headwater.state.model import FIELDS, AgentState, Document, field_value
from headwater.state.patch import (
    BASIC_FORMAT,
    EDIT_FORMAT,
    MEMBERS,
    SET,
    TEXT,
    TEXT_FROM,
    packed_op,
)
from headwater.state.runtime import belongings, lifecycle
from headwater.state.runtime.entries import RUNTIME, is_reserved, is_runtime_entry
from headwater.state.runtime.inbox import Inbox, MessageSource
from headwater.state.undo import MISSING, UNMEMBERS, UNSET, Undo, note_removal, roll_back
from headwater.state.values.codec import SCALARS, pack
from headwater.state.values.conversion import MOST_BYTES, NO_TYPES, Proxy, Types, shown_path
from headwater.state.values.members import can_be_named
from headwater.state.values.tags import has_tags
from headwater.state.values.unknown_fields import OUTDATED_CLASSES

__all__ = ["ListView", "MapView", "Recorder", "SetView", "StateView", "plain", "read_only"]

_SHORT_TEXT = 4096
"""ASCII text of up to this length is assigned without a check of its size."""
_UNMEASURED_BYTES = 1 << 18
"""Once the entries of one update exceed this size, they are also measured as a whole."""
_MAX_STORED_BYTES = MOST_BYTES
"""More than any patch may have. A draft stops here, before its values fill the memory."""

T = TypeVar("T")
_encode = msgspec.msgpack.Encoder().encode
_Raw = msgspec.Raw


class EditWatch(Protocol):
    """Detects edits of a value that the state has returned, once they can no longer be stored."""

    def add(self, value: Any, place: Place) -> None:
        """Watch a value from now on."""

    def add_lent(self, loan: Loan) -> None:
        """Like `add`, for the value of a loan that is ending."""

    def note_inserted(self, value: Any, place: Place) -> None:
        """Note that a change has stored an inserted value, including all edits so far."""


class Recorder:
    """A change in progress: the document, the recorded operations, and their undo log.

    Not thread-safe. With a ``refusal``, its views are read-only: an attempt to change something
    raises `ChangeRejected` with that text. ``data_format`` returns the newest format whose
    operations the patch may have.
    """

    __slots__ = (
        "_data_format",
        "_has_unpacked_sets",
        "_last_grown",
        "_loans",
        "_objects",
        "_order_saved",
        "_stored_bytes",
        "_view",
        "closed",
        "document",
        "has_gaps",
        "is_internal",
        "ops",
        "popped",
        "refusal",
        "runtime",
        "source",
        "taken",
        "types",
        "undo",
        "views",
        "watch",
    )

    def __init__(
        self,
        document: Document,
        refusal: str | None = None,
        *,
        types: Types = NO_TYPES,
        data_format: Callable[[], int] = lambda: BASIC_FORMAT,
    ) -> None:
        self._data_format = data_format
        self.types = types
        self.document = document
        self.refusal = refusal
        """The text of the error for an attempted change. None while changes are allowed."""
        self.runtime: dict[str, Any] | None = document["tool_contexts"].get(RUNTIME)
        """Headwater's own entries, even after the program has replaced ``tool_contexts``."""
        self.source: MessageSource | None = None
        """Where ``state.inbox`` gets its messages. The session sets it."""
        self.taken: dict[int, int] | None = None
        """For each message that was taken from the inbox, by id, its earlier attempts."""
        self.closed = False
        self.ops: list[Any] = []
        """The operations of the patch. Each is a tuple that is added after the document has
        changed, or None for a gap. A list stands for a set that is not packed yet."""
        self.undo: Undo = []
        """One entry for each item of ``ops``, added before the document changes. So the two lists
        differ in length only if an exception has interrupted an operation."""
        self.has_gaps = False
        """Whether ``ops`` may contain None: a step that can be undone, but is not in the patch."""
        self.is_internal = False
        """Whether the change is Headwater's own. It then inserts copies, may drop unknown fields,
        and need not store what the program has edited elsewhere."""
        self.views: dict[int, View] = {}
        """The views that this change has returned, by the ids of their containers."""
        self.popped: dict[int, View] = {}
        """The views whose containers this change has popped, by the ids of the views."""
        self.watch: EditWatch | None = None
        """Gets the values whose edits can no longer be stored. With None, they go unnoticed."""
        self._last_grown: tuple[Place, int] | None = None
        """The place and new length of the short text that was extended last. It survives `reset`,
        because a stream extends its text over many drafts."""
        self._has_unpacked_sets = False
        # Most changes need none of the next three, so each is created on its first use.
        self._loans: Loans | None = None
        self._objects: DraftObjects | None = None
        self._order_saved: set[int] | None = None
        """The ids of the maps whose whole order of keys is in ``undo``."""
        self._stored_bytes = 0
        """The packed size of all values that `store` has converted in this change."""
        self._view: StateView | None = None

    @property
    def view(self) -> StateView:
        """The state, to be read and changed."""
        if self._view is None:
            self._view = StateView(self)
        return self._view

    @property
    def tool_contexts(self) -> MapView:
        """A view of the stored ``tool_contexts``, even if the program has assigned its own dict."""
        contexts = self.document["tool_contexts"]
        if self.is_lent(contexts):
            return MapView(self, contexts, ("tool_contexts",), None)
        return self.view.tool_contexts

    @property
    def loans(self) -> Loans:
        """The values that the draft shares with the program."""
        if self._loans is None:
            self._loans = Loans(self.types, self.objects.origins)
        return self._loans

    @property
    def objects(self) -> DraftObjects:
        """The objects that this change has stored, for the check for dropped fields."""
        if self._objects is None:
            self._objects = DraftObjects()
        return self._objects

    @property
    def is_empty(self) -> bool:
        """Whether nothing has been changed.

        It calls `write_back` first, so it raises like `store` if an edited value is invalid.
        """
        if self._loans is not None:
            self.write_back()
        if not self.undo:
            return True
        return self.has_gaps and not any(self.ops)

    def patch(self) -> bytes:
        """The packed patch of the change so far; see `headwater.state.patch`.

        Raises `ChangeRejected` if the change continued after an exception, such as a signal's, had
        interrupted an operation. It also does so if the change may drop an unknown field.
        """
        if self._loans is not None:
            self.write_back()
        if len(self.ops) != len(self.undo):
            raise ChangeRejected(
                "an exception interrupted an operation on this state; make the whole change again"
            )
        if OUTDATED_CLASSES and self._objects is not None:
            self._objects.check(self.undo, self.ops, self.types)
        if self._has_unpacked_sets:
            self._pack_sets()
        if self.has_gaps:
            return _encode(list(filter(None, self.ops)))
        return _encode(self.ops)

    def write_back(self) -> None:
        """Record the edits of the values that the program shares, and stop sharing them."""
        loans = self._loans
        if loans is None:
            return
        lent = list(loans)
        for loan in lent:
            self._write_back(loan)
        # Exported views stay readable after the draft. Their content is taken while the loans
        # exist, so that it includes the edits of lent values that have left the document.
        exported = [(view, loans.current(view._target)) for view in list(loans.exported.values())]
        if self.has_gaps:
            # An operation on a container that has left the document becomes a gap.
            self.ops[:] = [op if op and op[1][0] is not REMOVED else None for op in self.ops]
        self._end_loans(lent, exported)

    def _write_back(self, loan: Loan) -> None:
        """Record the edits of one lent value, unless it has left the document."""
        try:
            if loan.entries is None:
                edited = self.loans.edited(loan)
                is_edited = edited is not None
            else:
                edited = None
                is_edited = not loan.has_same_entries()
        except UnsupportedValue, TooLarge:
            if self.loans.place_of(loan, self.document) is None:
                return  # a value that was removed need not be storable
            raise
        if not is_edited:
            return
        place = self.loans.place_of(loan, self.document)
        if place is None:
            return
        container = at(self.document, place[:-1])
        if edited is None:  # its entries have changed, so it is assigned again
            self._replace(loan.parent, container, place, loan.stored, loan.value)
        else:
            ops = self.ops_between(place, loan.stored, edited)
            self.put_patched(container, place, loan.stored, edited, ops)
            self._note_added(edited, place)

    def _note_added(self, stored: Any, place: Place) -> None:
        """Note the program's new objects for the check in `patch` that no unknown field is dropped.

        That check is needed only if this process has read an object with such a field.
        """
        if OUTDATED_CLASSES and not self.is_internal and not is_reserved(place):
            self.objects.note_added(stored)

    def edited_places(self) -> list[Place]:
        """The original places of the lent values whose edits are not written back yet."""
        loans = self._loans
        if loans is None:
            return []
        return [loan.place for loan in loans if loans.is_edited(loan)]

    def _end_loans(self, loans: list[Loan], exported: list[tuple[View, Any]]) -> None:
        """Stop sharing values with the program, and pass them to the watch, which refuses later
        edits. The loans are cleared last, so after an exception the next call repeats the work.

        ``exported`` has the views of `Loans.exported`, each with the content that it shows from now
        on.
        """
        for view, stored in exported:  # another draft may read it until its own end
            view._detach(stored)
        watch = self.watch
        if watch is not None and not self.is_internal:
            for loan in loans:
                if loan.was_read:
                    watch.add_lent(loan)
                elif not loan.was_popped:
                    watch.note_inserted(loan.value, loan.place)
        self._loans, self.views = None, {}

    def rollback(self) -> None:
        """Undo all operations."""
        loans = self._loans
        if loans is not None:
            exported = [(view, view._target) for view in loans.exported.values()]
            self._end_loans(list(loans), exported)
        self._objects = self._order_saved = None
        roll_back(self.undo)
        self.ops.clear()
        self.runtime = self.document["tool_contexts"].get(RUNTIME)
        self._has_unpacked_sets = self.has_gaps = False

    def reset(self) -> StateView:
        """Keep the changes so far, and begin another change with the same views.

        This also reopens a closed recorder, which saves about a microsecond over making a new one.
        """
        self.ops, self.undo = [], []
        self._has_unpacked_sets = self.has_gaps = self.closed = self.is_internal = False
        self.refusal = self._loans = self._objects = self._order_saved = self.taken = None
        if self.views or self.popped:  # saves two new dicts in most changes
            self.views, self.popped = {}, {}
        self.runtime = self.document["tool_contexts"].get(RUNTIME)
        self._stored_bytes = 0
        return self._view or self.view  # saves the call of the property

    def close(self) -> None:
        """End the change: until `reset`, every view of it raises `ChangeRejected`."""
        self.refusal = ENDED
        self.closed = True
        self._loans = self._objects = None
        if self.views or self.popped:
            self.views, self.popped = {}, {}

    # The remaining methods are called by the views.

    def shown(self, container: Any) -> Any:
        """The container that a read-only view should read. Raises if the change has ended.

        A subclass may return a copy, to hide another caller's draft.
        """
        if self.closed:
            raise ChangeRejected(self.refusal)
        return container

    def whole(self, container: Any) -> Any:
        """Like `shown`, for a caller that also reads the nested containers."""
        return self.shown(container)

    def show(self, stored: Any, place: Place, parent: View | None) -> Any:
        """The view or value that the program gets when it reads a part of the document."""
        view_class = VIEWS.get(type(stored))
        if view_class is None and is_frozen(stored):
            return stored
        if self.refusal is not None:
            if view_class is None:
                return self.watch_copy(self.types.load(stored), place)
            return view_class(self, stored, place, parent)
        loan = None if self._loans is None else self._loans.of(stored)
        if loan is None:
            if view_class is not None:
                return self._view_of(view_class, stored, place, parent)
            # Objects and tuples have no views, so the program gets a loan.
            value = self.types.load(stored)
            loan = self.loans.add(Loan(value, stored, place, parent, was_loaded=True))
        loan.was_read = True
        return loan.value

    def _view_of(
        self, view_class: type[View], stored: Any, place: Place, parent: View | None
    ) -> View:
        """The view of a container, which is the same object throughout a change."""
        view = self.views.get(id(stored))
        if view is None:
            view = self.views[id(stored)] = view_class(self, stored, place, parent)
        else:
            view._path, view._parent = place, parent  # the container may have moved
        return view

    def watch_copy(self, value: T, place: Place) -> T:
        """Watch a copy that goes to the program, since its edits would be lost, and return it."""
        if self.watch is not None:
            self.watch.add(value, place)
        return value

    def lend(self, loan: Loan) -> None:
        """Share a value that was just inserted, if the program can edit it."""
        # Headwater's own entries are read from the document directly, which would miss an edit.
        is_own = self.is_internal or is_reserved(loan.place)
        if not is_own and is_editable(loan.value, loan.stored):
            self.loans.add(loan)

    def release_popped(self, stored: Any) -> Any:
        """The value of a popped part. Its views forward their calls to that value from now on."""
        loans = self.loans

        def release(part: Any, value: Any) -> None:
            if (loan := loans.of(part)) is not None:
                # It is the program's again, so `_end_loans` does not pass it to the watch.
                loan.was_read, loan.was_popped = False, True
            elif (view := self.views.pop(id(part), None)) is not None:
                forward_to(view, value)

        return loans.value(stored, release)

    def is_lent(self, stored: Any) -> bool:
        """Whether this part of the document is the stored copy of a lent value."""
        return self._loans is not None and self._loans.of(stored) is not None

    def stands_for(self, value: Any, stored: Any) -> bool:
        """Whether ``value`` is this part of the document, or its view, or its lent value."""
        if value is stored or (isinstance(value, View) and value._read() is stored):
            return True
        loan = None if self._loans is None else self._loans.of(stored)
        return loan is not None and loan.value is value

    def successor(self, container: Any) -> Any:
        """See `Loans.successor`."""
        return container if self._loans is None else self._loans.successor(container)

    def note_removed_edit(self) -> None:
        """Prepare for an operation on a removed container, which `write_back` turns into a gap."""
        # Creating the loans ensures that `write_back` runs.
        self._loans, self.has_gaps = self.loans, True

    def for_detached_view(self) -> Recorder:
        """A read-only recorder for a view that stays readable after this change."""
        return Recorder(self.document, ENDED, types=self.types)

    def note_export(self, view: View) -> None:
        """Note that a view's content is being stored, unless this draft is inserting it.

        A lent value of any draft may hold the view, so `_end_loans` keeps it readable.
        """
        if self.refusal is None and not self.loans.is_storing:
            self.loans.exported[id(view)] = view

    def value(self, stored: Any) -> Any:
        """The value of a part of the document, which the caller must not change."""
        stored = self.whole(stored)
        if self._loans is not None and type(stored) is not set:  # a set holds no lent values
            return self._loans.value(stored)
        return self.types.load(stored) if has_tags(stored) else stored

    def current(self, stored: Any) -> Any:
        """A part of the document, with the edits that are not written back yet."""
        return stored if self._loans is None else self._loans.current(stored)

    def load(self, stored: Any) -> Any:
        """A plain deep copy of a part of the document."""
        return self.types.load(self.current(stored))

    def note_removal(self, target: dict[str, Any], key: str) -> None:
        """Add the undo entry for removing a key."""
        self._order_saved = self._order_saved or set()
        note_removal(self.undo, self._order_saved, target, key)

    def store(self, value: Any, place: Place) -> tuple[Any, bytes]:
        """The stored form of a value and its bytes. Raises `UnsupportedValue` and `TooLarge`."""
        if type(value) in SCALARS:
            stored_and_packed = self.types.store(value, place)
        else:
            stored_and_packed = self.loans.store(value, place)
            self._note_added(stored_and_packed[0], place)
        self._stored_bytes += len(stored_and_packed[1])
        if self._stored_bytes > _MAX_STORED_BYTES:
            size_bytes = self._stored_bytes
            self._stored_bytes = 0  # the caller may catch the error and continue
            limit = min(self.types.max_bytes, _MAX_STORED_BYTES)
            raise TooLarge("a change", size_bytes, limit, shown_path(place[:-1]))
        return stored_and_packed

    def store_entries(self, entries: dict[str, Any], path: Place) -> dict[str, tuple[Any, bytes]]:
        """`store` for each new entry of the map at ``path``. Large ones must also fit together."""
        stored = {}
        measure_above = self._stored_bytes + _UNMEASURED_BYTES
        for key, value in entries.items():
            if self._stored_bytes > measure_above:
                self.types.check_size(entries, path)
                measure_above = _MAX_STORED_BYTES  # once is enough
            stored[key] = self.store(value, (*path, key))
        return stored

    def put(self, parent: View | None, container: Any, place: Place, old: Any, value: Any) -> None:
        """Replace ``old`` by ``value`` at ``place``, which is a key or index of ``container``.

        ``parent`` is the container's view, or None if the container is the document.
        """
        value_type = type(value)
        if value_type not in SCALARS:
            # `state.data["list"] += [1]` ends by assigning the list that it has just changed.
            if not self.stands_for(value, old):
                self._replace(parent, container, place, old, value)
            return
        if value_type is str and type(old) is str:
            if value.startswith(old) and self._append_text(container, place, old, value):
                return
        elif value is old:
            return
        if type(old) in (str, bytes) and len(old) >= DIFF_FROM:
            self.put_stored(container, place, *self.store(value, place))
            return
        if value_type is str and len(value) <= _SHORT_TEXT and value.isascii():
            # `store` is inlined for speed, and so is `put_patched` below.
            copied, packed = value, _encode(value)
        else:
            copied, packed = self.store(value, place)
        key = place[-1]
        self.undo.append((UNSET, container, key, old))
        container[key] = copied
        self.ops.append((SET, place, _Raw(packed)))

    def _replace(self, parent: Any, container: Any, place: Place, old: Any, value: Any) -> None:
        """Assign a value that is not a scalar. Items that it reuses from ``old`` are not copied."""
        may_share = type(value) is type(old) and not is_runtime_entry(place)
        share = SHARING.get(type(value)) if may_share else None
        if share is not None and share(View(self, old, place, parent), container, value):
            new = container[place[-1]]
            self.loans.note_successor(old, new)
            self.objects.note_successor(old, new)
            self.lend(Loan(value, new, place, parent, entries=entries_of(value)))
        else:
            copied, packed = self.store(value, place)
            self.put_stored(container, place, copied, packed)
            self.lend(Loan(value, copied, place, parent, packed))

    def _append_text(self, container: Any, place: Place, old: str, value: str) -> bool:
        """Assign a text that begins with ``old``, and record only the addition.

        Returns False, with the document unchanged, if the caller should set the whole text.
        """
        if len(value) == len(old):
            return True
        if len(old) < TEXT_FROM:
            # A short text qualifies only if it grows twice in a row, as a streamed answer does.
            last_grown = self._last_grown
            self._last_grown = (place, len(value))
            if last_grown != (place, len(old)):
                return False
        if len(value) > self.types.max_bytes:
            return False  # setting the whole text raises `TooLarge`
        added, packed = self.store(value[len(old) :], place)
        if type(added) is not str:  # it has a lone surrogate, so its stored form is a tuple
            return False
        self.undo.append((UNSET, container, place[-1], old))
        container[place[-1]] = value
        self.ops.append((TEXT, place, _Raw(packed)))
        return True

    def ops_between(self, place: Place, old: Any, new: Any) -> list[Any]:
        """The packed operations that turn ``old``, which is at ``place``, into ``new``."""
        self._pack_sets()
        data_format = BASIC_FORMAT if is_reserved(place) else self._data_format()
        return [packed_op(op) for op in diff_values(place, old, new, data_format=data_format)]

    def put_stored(self, container: Any, place: Place, new: Any, packed: bytes) -> None:
        """Like `put`, for a value in its stored form, with its bytes."""
        key = place[-1]
        old = container.get(key, MISSING) if type(container) is dict else container[key]
        # The compactor reads Headwater's own entries from the operations that set them.
        if len(packed) < DIFF_FROM or type(old) is not type(new) or is_reserved(place):
            ops = [(SET, place, _Raw(packed))]
        else:
            ops = self.ops_between(place, old, new)
        self.put_patched(container, place, old, new, ops)

    def put_patched(self, container: Any, place: Place, old: Any, new: Any, ops: list[Any]) -> None:
        """Replace ``old`` by the stored form ``new``, and record the ``ops`` that do so."""
        if not ops:  # nothing to record, but the replacement has to be undone
            ops, self.has_gaps = [None], True
        # `undo` must stay as long as `ops`. Repeating an undo entry is harmless.
        self.undo += [(UNSET, container, place[-1], old)] * len(ops)
        container[place[-1]] = new
        self.ops += ops

    def change_members(
        self, path: Place, target: set[Any], removed: set[Any], added: set[Any]
    ) -> None:
        """Remove members of a set, which must be its own objects, and add stored forms."""
        is_partial = self._data_format() >= EDIT_FORMAT and not is_reserved(path)
        is_partial = is_partial and len(removed) < len(target) and can_be_named(removed)
        if is_partial:
            self._pack_sets()
        self.undo.append((UNMEMBERS, target, removed, added))
        target -= removed
        target |= added
        self._note_added(added, path)
        if is_partial:
            self.ops.append(packed_op((MEMBERS, path, removed, added)))
        else:
            self._has_unpacked_sets = True
            self.ops.append([SET, path, target])

    def _pack_sets(self) -> None:
        """Pack the sets that are written whole. Each is packed once, for its last operation.

        That operation may include later edits of a set that was removed meanwhile. This is
        harmless, provided that it is packed before any operation depends on the members.
        """
        if not self._has_unpacked_sets:
            return
        packed_ids = set()
        for index in reversed(range(len(self.ops))):
            if type(op := self.ops[index]) is list:
                _, path, members = op
                if id(members) in packed_ids:
                    self.has_gaps, self.ops[index] = True, None
                else:
                    self.ops[index] = (SET, path, _Raw(pack(members, path)))
                    packed_ids.add(id(members))
        self._has_unpacked_sets = False


class _Field[T]:
    """The descriptor of one field of a `StateView`. Reading a container returns its view."""

    __slots__ = ("name",)

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    @overload
    def __get__(self, state: None, owner: type) -> _Field[T]: ...

    @overload
    def __get__(self, state: StateView, owner: type) -> T: ...

    def __get__(self, state: StateView | None, owner: type) -> Any:
        if state is None:
            return self
        recorder = state._recorder
        name = self.name
        document = recorder.document
        if recorder.refusal is not None:
            document = recorder.shown(document)
        value = document[name]
        view = state._views.get(name)
        if view is not None and view._target is value:
            return view
        if type(value) in SCALARS:
            return value
        shown = recorder.show(value, (name,), None)
        if isinstance(shown, View) and shown._target is value:  # not a lent value, nor a copy
            if name == "messages" and recorder.refusal is not None:
                shown = MessagesView(recorder, value, (name,), None)
            state._views[name] = shown
        return shown

    def __set__(self, state: StateView, value: Any) -> None:
        recorder = state._recorder
        name = self.name
        if recorder.refusal is not None:
            raise ChangeRejected(recorder.refusal)
        document = recorder.document
        old = document[name]
        value_type = type(value)
        # The check is skipped if the type stays the same, unless text may have a lone surrogate.
        if value_type is not type(old) or (value_type is str and not value.isascii()):
            builtin = field_value(name, unwrap(value))
            if type(builtin) not in VIEWS:  # a container stays the program's own object
                value = builtin
        if type(old) in VIEWS and name in state._views and state._views[name]._target is old:
            # The cached view may be from an earlier change. Registering it with this one keeps it
            # usable after its container has been replaced.
            recorder.views[id(old)] = state._views[name]
        recorder.put(None, document, (name,), old, value)


class StateView(Proxy):
    """An agent's state as the agent sees it: its fields, to be read and, in a change, assigned."""

    __slots__ = ("_recorder", "_views")

    session_id: _Field[str] = _Field()
    request_id: _Field[str | None] = _Field()
    status: _Field[str] = _Field()
    step: _Field[int] = _Field()
    max_steps: _Field[int | None] = _Field()
    task: _Field[Any] = _Field()
    data: _Field[MapView] = _Field()
    messages: _Field[ListView] = _Field()
    execution_history: _Field[ListView] = _Field()
    tool_contexts: _Field[MapView] = _Field()
    metadata: _Field[MapView] = _Field()

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._views: dict[str, View] = {}
        """The views of the fields, by name. They are reused across changes."""

    @property
    def inbox(self) -> Inbox:
        """The agent's unread messages."""
        return Inbox(self._recorder)

    @property
    def children(self) -> dict[str, str]:
        """The kind of each agent that this one has spawned, by id."""
        runtime = self._recorder.tool_contexts.get(RUNTIME, {})
        return dict(runtime.get(lifecycle.CHILDREN, {}))

    @property
    def parent(self) -> str | None:
        """The id of the agent that spawned this one."""
        return lifecycle.parent_of(self._recorder.document)

    def spawn(
        self,
        agent_id: IdLike,
        *,
        kind: lifecycle.KindLike,
        task: Any = None,
        labels: lifecycle.LabelsLike | None = None,
        topic: str = "children",
        retry: bool = False,
    ) -> str:
        """Start a child if this change counts, and return its id. The same spawn again does
        nothing, and another one under its id raises :class:`AgentExists`.

        When it ends, this agent gets one message of ``topic``, whose payload has ``agent_id``,
        ``value`` and ``error``. An id that another agent has is such an error.

        With ``retry``, a child whose error was taken runs again: it continues from its state, with
        ``task`` if that is given. Each retry is answered by one more message.
        """
        return spawn(self._recorder, agent_id, kind, task, labels, topic, retry=retry)

    @property
    def attached(self) -> dict[str, bool]:
        """The ``keep`` of each agent that is attached to this one, by id."""
        runtime = self._recorder.tool_contexts.get(RUNTIME, {})
        return dict(runtime.get(belongings.ATTACHED, {}))

    def attach(self, agent_id: IdLike, *, keep: bool = False) -> None:
        """Have another agent, such as a conversation, deleted and erased with this one. With
        ``keep``, a plain deletion and expiry leave it. Attach it before its first change.

        Notes:
        - Do not attach a state that other agents share, because whichever agent has the id is
          deleted. A first write that races with the deletion raises Conflict, and a later retry
          creates a new agent. A restore keeps the attachments. A fork starts without them, except
          for copies of the conversations that have the agent's id.
        """
        belongings.attach(self._recorder, agent_id, keep)

    def detach(self, agent_id: IdLike) -> None:
        """Undo :meth:`attach`, if that was called."""
        belongings.detach(self._recorder, agent_id)

    def then(self, following: lifecycle.NextStep) -> None:
        """Store a ``Wait``, ``Done`` or ``Failed`` as part of this change. This works like
        returning it from the step, but a crash cannot separate it from the change.
        """
        lifecycle.set_next(self._recorder, following)

    def _stored(self) -> Any:
        recorder = self._recorder
        return recorder.current(recorder.whole(recorder.document))

    def __setitem__(self, key: Never, value: object = None) -> Never:
        raise TypeError(f"a state is not a dict; keep your own values in state.data[{key!r}]")

    __delitem__ = __setitem__

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={getattr(self, name)!r}" for name in FIELDS)
        return f"StateView({fields})"

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy or pickle only the values, without the session and the connection behind them."""
        recorder = self._recorder
        return _state_of, (recorder.load(recorder.document), recorder.refusal)


def _state_of(fields: dict[str, Any], refusal: str | None) -> StateView:
    """Rebuild a `StateView` that was copied or pickled."""
    types = Types.any()
    document, _ = types.store(fields)
    return Recorder(document, refusal, types=types).view


def read_only(
    document: Document, refusal: str = READ_ONLY, *, types: Types = NO_TYPES
) -> StateView:
    """A read-only view of a document, which reflects later changes of the document."""
    return Recorder(document, refusal, types=types).view


def plain(value: Any) -> Any:
    """A plain deep copy of a view, of a whole state (as a dict of its fields), or of any value.

    Notes:
    - The OpenAI and Anthropic SDKs accept the view ``agent.state.messages`` as ``messages=`` or
      ``input=``. Pass a plain copy to other libraries, and inside a change.
    """
    if isinstance(value, StateView | AgentState):
        return {name: plain(getattr(value, name)) for name in FIELDS}
    if isinstance(value, View):
        return value._plain_copy()
    types = Types.any()
    if type(value) in (dict, list, tuple):
        # `unwrap_deep` would write out repeated parts without a limit, and its error for a cycle
        # is an internal one.
        types.check_size(value)
    stored, _ = types.store(unwrap_deep(value))
    return types.load(stored)
