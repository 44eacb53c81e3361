"""Drafts: an agent changes its state through views, and every change is recorded as it is made.

States are not compared or copied: the cost of a change depends on its size, not the state's.
Only values that the program can edit by itself are compared; see `headwater.state.drafts.loans`.
The document is changed in place, and `Recorder.rollback` takes all of it back.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Any, Protocol, TypeVar, overload

import msgspec

from headwater.errors import ChangeRejected, TooLarge, UnsupportedValue
from headwater.state.diff import diff_values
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
    REFILL,
    REINSERT,
    SET,
    TEXT,
    TEXT_FROM,
    UNSET,
    Undo,
    packed_op,
    roll_back,
)
from headwater.state.runtime import belongings, lifecycle
from headwater.state.runtime.entries import RUNTIME, is_reserved
from headwater.state.runtime.inbox import Inbox, MessageSource
from headwater.state.values.codec import SCALARS, pack
from headwater.state.values.conversion import MOST_BYTES, NO_TYPES, Proxy, Types, shown_path
from headwater.state.values.tags import has_tags
from headwater.state.values.unknown_fields import OUTDATED

__all__ = ["ListView", "MapView", "Recorder", "SetView", "StateView", "plain", "read_only"]

_SHORT_TEXT = 4096
_UNMEASURED_BYTES, _UNMEASURED_ITEMS = 1 << 18, 1 << 16
_MOST_TAKEN_BYTES = MOST_BYTES
"""More than any patch may have: a draft ends here, before its values fill the memory."""

T = TypeVar("T")
_encode = msgspec.msgpack.Encoder().encode
_Raw = msgspec.Raw


class EditWatch(Protocol):
    """Notices edits of values that the state has returned, once they no longer count."""

    def add(self, value: Any, place: Place) -> None:
        """Watch a value from now on."""

    def note_inserted(self, value: Any, place: Place) -> None:
        """Note that a change has stored a value, with all edits so far."""


class Recorder:
    """A change in progress: the document, the recorded operations, and their undo log.

    Not thread-safe. With a ``refusal``, its views are read-only: an attempt to change something
    raises `ChangeRejected` with that text.
    """

    __slots__ = (
        "_grown",
        "_late",
        "_loans",
        "_objects",
        "_ordered",
        "_taken_bytes",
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
        self, document: Document, refusal: str | None = None, *, types: Types = NO_TYPES
    ) -> None:
        self.types = types
        self.document = document
        self.refusal = refusal
        self.runtime: dict[str, Any] | None = document["tool_contexts"].get(RUNTIME)
        """Headwater's own entries, even after the program has replaced ``tool_contexts``."""
        self.source: MessageSource | None = None
        self.taken: dict[int, int] | None = None
        """The ids of the messages that were taken, each with its earlier attempts."""
        self.closed = False
        self.ops: list[Any] = []
        self.undo: Undo = []
        self.has_gaps = False
        """Whether ``ops`` has None in place of what can be undone and is not recorded."""
        self.is_internal = False
        """Whether the change is Headwater's own. It then inserts copies, may drop unknown fields,
        and need not store what the program has edited elsewhere."""
        self.views: dict[int, View] = {}
        """The views that this change has returned, by the ids of their containers."""
        self.popped: dict[int, View] = {}
        """By their ids, those of them whose containers this change has popped."""
        self.watch: EditWatch | None = None
        self._grown: tuple[Place, int] | None = None
        """The short text that was extended last, and its length; kept between drafts."""
        self._late = False
        self._loans: Loans | None = None
        self._objects: DraftObjects | None = None
        self._ordered: set[int] | None = None
        """The ids of the maps whose whole order of keys is in ``undo``."""
        self._taken_bytes = 0
        self._view: StateView | None = None

    @property
    def view(self) -> StateView:
        """The state, to be read and changed."""
        if self._view is None:
            self._view = StateView(self)
        return self._view

    @property
    def tool_contexts(self) -> MapView:
        """That field as the document has it, even if the program has assigned its own dict."""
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
        """What the check for dropped fields needs to know of this change."""
        if self._objects is None:
            self._objects = DraftObjects()
        return self._objects

    @property
    def is_empty(self) -> bool:
        """Whether nothing has been changed. Raises as `take` for an edited value."""
        if self._loans is not None:
            self.write_back()
        return not self.undo or (self.has_gaps and not any(self.ops))

    def patch(self) -> bytes:
        """The packed patch of what has been done so far; see `headwater.state.patch`.

        Raises `ChangeRejected` where an exception, as from a signal, has ended some operation
        halfway, and the change continued after it, or where it may drop an unknown field.
        """
        if self._loans is not None:
            self.write_back()
        # Each operation is noted in both: in `undo` before it is done, in `ops` after it.
        if len(self.ops) != len(self.undo):
            raise ChangeRejected(
                "an exception interrupted an operation on this state; make the whole change again"
            )
        if OUTDATED and self._objects is not None:
            self._objects.check(self.undo, self.ops, self.types)
        if self._late:
            for i, op in enumerate(self.ops):
                if type(op) is list:
                    self.ops[i] = (SET, op[1], _Raw(pack(op[2], op[1])))
            self._late = False
        return _encode(list(filter(None, self.ops)) if self.has_gaps else self.ops)

    def write_back(self) -> None:
        """Record the edits of the values that the program shares, and stop sharing them."""
        if (loans := self._loans) is None:
            return
        exported = [(view, loans.current(view._target)) for view in list(loans.exported.values())]
        for loan in (lent := list(loans)):
            self._write_back(loan)
        if self.has_gaps:
            self.ops[:] = [op if op and op[1][0] is not REMOVED else None for op in self.ops]
        self._end_loans(lent, exported)

    def _write_back(self, loan: Loan) -> None:
        try:
            if loan.entries is None:
                edited = self.loans.edited(loan)
                is_edited = edited is not None
            else:
                edited, is_edited = None, not loan.has_same_entries()
        except UnsupportedValue, TooLarge:
            if self.loans.place_of(loan, self.document) is None:
                return
            raise
        if not is_edited or (place := self.loans.place_of(loan, self.document)) is None:
            return
        container = at(self.document, place[:-1])
        if edited is None:
            self._replace(loan.parent, container, place, loan.stored, loan.value)
        else:
            ops = [packed_op(op) for op in diff_values(place, loan.stored, edited[0])]
            self.put_patched(container, place, loan.stored, edited[0], ops)
            self._note_added(edited[0], place)

    def _note_added(self, stored: Any, place: Place) -> None:
        if OUTDATED and not self.is_internal and not is_reserved(place):
            self.objects.note_added(stored)

    def edited_places(self) -> list[Place]:
        """Where the values stood at first that have edits which are not written back yet."""
        loans = self._loans
        return [] if loans is None else [each.place for each in loans if loans.is_edited(each)]

    def _end_loans(self, loans: list[Loan], exported: list[tuple[View, Any]]) -> None:
        """From now on, an edit of a shared value is refused. After an exception, it is repeated."""
        for view, stored in exported:  # another draft may read it until its own end
            view._outlast(stored)
        if (watch := self.watch) is not None and not self.is_internal:
            for loan in loans:
                if loan.was_read:
                    watch.add(loan.value, loan.place)
                elif not loan.was_popped:
                    watch.note_inserted(loan.value, loan.place)
        self._loans, self.views = None, {}

    def rollback(self) -> None:
        """Undo all operations."""
        if (loans := self._loans) is not None:
            self._end_loans(list(loans), [(view, view._target) for view in loans.exported.values()])
        self._objects = self._ordered = None
        roll_back(self.undo)
        self.ops.clear()
        self.runtime = self.document["tool_contexts"].get(RUNTIME)
        self._late = self.has_gaps = False

    def reset(self) -> StateView:
        """Keep what has been done and begin another change, with the same views.

        Reopens a recorder that was closed; saves about a microsecond over making a new one.
        """
        self.ops, self.undo = [], []
        self._late = self.has_gaps = self.closed = self.is_internal = False
        self.refusal = self._loans = self._objects = self._ordered = self.taken = None
        if self.views or self.popped:
            self.views, self.popped = {}, {}
        self.runtime = self.document["tool_contexts"].get(RUNTIME)
        self._taken_bytes = 0
        return self._view or self.view

    def close(self) -> None:
        """End the change: until `reset`, every view of it raises `ChangeRejected`."""
        self.refusal = ENDED
        self.closed = True
        self._loans = self._objects = None
        if self.views or self.popped:
            self.views, self.popped = {}, {}

    # What follows is for the views.

    def shown(self, container: Any) -> Any:
        """What a view that cannot change ``container`` reads in its place."""
        if self.closed:
            raise ChangeRejected(self.refusal)
        return container

    def whole(self, container: Any) -> Any:
        """As `shown`, for a reader of all that is in it."""
        return self.shown(container)

    def show(self, stored: Any, place: Place, parent: View | None) -> Any:
        """What the program gets for a part of the document: a view, or a value."""
        kind = VIEWS.get(type(stored))
        if kind is None and is_frozen(stored):
            return stored
        if self.refusal is not None:
            if kind is None:
                return self.watched(self.types.load(stored), place)
            return kind(self, stored, place, parent)
        loan = None if self._loans is None else self._loans.of(stored)
        if loan is None and kind is not None:
            return self._view_of(kind, stored, place, parent)
        if loan is None:
            value = self.types.load(stored)
            loan = self.loans.add(Loan(value, stored, place, parent, was_loaded=True))
        loan.was_read = True
        return loan.value

    def _view_of(self, kind: type[View], stored: Any, place: Place, parent: View | None) -> View:
        """The same view throughout a change."""
        view = self.views.get(id(stored))
        if view is None:
            view = self.views[id(stored)] = kind(self, stored, place, parent)
        else:
            view._path, view._parent = place, parent
        return view

    def watched(self, value: T, place: Place) -> T:
        """A copy for the program, whose edits would not count."""
        if self.watch is not None:
            self.watch.add(value, place)
        return value

    def keep(self, loan: Loan) -> None:
        """Share a value that was just inserted, if the program can edit it."""
        is_own = self.is_internal or is_reserved(loan.place)
        if not is_own and is_editable(loan.value, loan.stored):
            self.loans.add(loan)

    def keep_items(self, parent: View, first: Place, items: list[Any], copies: list[Any]) -> None:
        """`keep` for the items of a list, from the place ``first`` on."""
        if SCALARS.issuperset(map(type, copies)):
            return
        *path, start = first
        for i, (item, copied) in enumerate(zip(items, copies, strict=True)):
            self.keep(Loan(item, copied, (*path, int(start) + i), parent))

    def take_out(self, stored: Any) -> Any:
        """The value of a part that was popped. Its views stand for that value from now on."""
        loans = self.loans

        def release(part: Any, value: Any) -> None:
            if (loan := loans.of(part)) is not None:
                loan.was_read, loan.was_popped = False, True
            elif (view := self.views.pop(id(part), None)) is not None:
                forward_to(view, value)

        return loans.value(stored, release)

    def is_lent(self, stored: Any) -> bool:
        """Whether the program has a value of its own for this part of the document."""
        return self._loans is not None and self._loans.of(stored) is not None

    def stands_for(self, value: Any, stored: Any) -> bool:
        """Whether ``value`` is what the program gets for this part of the document."""
        if value is stored or (isinstance(value, View) and value._read() is stored):
            return True
        loan = None if self._loans is None else self._loans.of(stored)
        return loan is not None and loan.value is value

    def successor(self, container: Any) -> Any:
        """See `Loans.successor`."""
        return container if self._loans is None else self._loans.successor(container)

    def note_removed_edit(self) -> None:
        """Note that an operation on a removed container follows, which `write_back` leaves out."""
        self._loans, self.has_gaps = self.loans, True

    def ended(self) -> Recorder:
        """A recorder for the views that can still be read after this change."""
        return Recorder(self.document, ENDED, types=self.types)

    def note_export(self, view: View) -> None:
        """Note that what a view shows is being stored, perhaps outside of this draft."""
        if self.refusal is None and not self.loans.is_storing:
            self.loans.exported[id(view)] = view

    def value(self, stored: Any) -> Any:
        """The value of a part of the document, which the caller must not change."""
        stored = self.whole(stored)
        if self._loans is not None and type(stored) is not set:
            return self._loans.value(stored)
        return self.types.load(stored) if has_tags(stored) else stored

    def current(self, stored: Any) -> Any:
        """A part of the document, with the edits that are not written back yet."""
        return stored if self._loans is None else self._loans.current(stored)

    def load(self, stored: Any) -> Any:
        """A plain deep copy of a part of the document."""
        return self.types.load(self.current(stored))

    def note_removal(self, target: dict[str, Any], key: str) -> None:
        """Note how to put a key back in its position. A map's keys are listed once at most."""
        ordered = self._ordered = self._ordered or set()
        if id(target) in ordered or key == next(reversed(target)):
            self.undo.append((UNSET, target, key, target[key]))
        elif len(self.undo) < 32 and key == next(iter(target)):  # undoing each rebuilds the map
            self.undo.append((REINSERT, target, key, target[key], (key,)))
        else:
            self.undo.append((REINSERT, target, key, target[key], list(target)))
            ordered.add(id(target))

    def take(self, value: Any, place: Place) -> tuple[Any, bytes]:
        """The stored form of a value and its bytes. Raises `UnsupportedValue` and `TooLarge`."""
        if type(value) in SCALARS:
            taken = self.types.store(value, place)
        else:
            taken = self.loans.store(value, place)
            self._note_added(taken[0], place)
        self._taken_bytes += len(taken[1])
        if self._taken_bytes > _MOST_TAKEN_BYTES:
            size_bytes, self._taken_bytes = self._taken_bytes, 0  # the caller may continue
            limit = min(self.types.max_bytes, _MOST_TAKEN_BYTES)
            raise TooLarge("a change", size_bytes, limit, shown_path(place[:-1]))
        return taken

    def take_entries(self, entries: dict[str, Any], path: Place) -> dict[str, tuple[Any, bytes]]:
        """`take` for each entry of the map at ``path``. Large ones must also fit together."""
        taken, unmeasured_until = {}, self._taken_bytes + _UNMEASURED_BYTES
        for key, value in entries.items():
            if self._taken_bytes > unmeasured_until:
                self.types.check_size(entries, path)
                unmeasured_until = _MOST_TAKEN_BYTES
            taken[key] = self.take(value, (*path, key))
        return taken

    def listed(self, values: Iterable[Any], path: Place) -> list[Any]:
        """Items as a list, which must not be changed. `TooLarge` ends an endless iterator."""
        if type(values) is list:
            return values
        rest, wanted = iter(values), _UNMEASURED_ITEMS
        items = list(islice(rest, wanted))
        while len(items) == wanted:
            self.types.check_size(items, path)
            items += islice(rest, wanted)
            wanted *= 2
        return items

    def take_items(self, items: list[Any], path: Place, index: int) -> tuple[list[Any], bytes]:
        """`take` for items that are to stand in a list from ``index`` on."""
        try:
            return self.take(items, path)
        except UnsupportedValue:
            for i, item in enumerate(items, start=index):
                self.take(item, (*path, i))
            raise

    def put(self, parent: View | None, container: Any, place: Place, old: Any, value: Any) -> None:
        """Set the item of ``container`` that stands at ``place`` and was ``old``. ``parent`` is the
        container's view, or None for the document.
        """
        kind = type(value)
        if kind not in SCALARS:
            # `state.data["list"] += [1]` ends by assigning the list that it has just changed.
            if not self.stands_for(value, old):
                self._replace(parent, container, place, old, value)
            return
        if kind is str and type(old) is str:
            if value.startswith(old) and self._grow(container, place, old, value):
                return
        elif value is old:
            return
        if kind is str and len(value) <= _SHORT_TEXT and value.isascii():  # saves two calls
            copied, packed = value, _encode(value)
        else:
            copied, packed = self.take(value, place)
        key = place[-1]
        self.undo.append((UNSET, container, key, old))
        container[key] = copied
        self.ops.append((SET, place, _Raw(packed)))

    def _replace(self, parent: Any, container: Any, place: Place, old: Any, value: Any) -> None:
        share = SHARING.get(type(value)) if type(value) is type(old) else None
        if share is not None and share(View(self, old, place, parent), container, value):
            new = container[place[-1]]
            self.loans.note_successor(old, new)
            self.objects.note_successor(old, new)
            self.keep(Loan(value, new, place, parent, entries=entries_of(value)))
        else:
            copied, packed = self.take(value, place)
            self.put_taken(container, place, old, copied, packed)
            self.keep(Loan(value, copied, place, parent, packed))

    def _grow(self, container: Any, place: Place, old: str, value: str) -> bool:
        """Set a text that begins with the old one; False where it is better set as a whole."""
        if len(value) == len(old):
            return True
        if len(old) < TEXT_FROM:  # a short one only if it keeps growing, as a stream does
            grown, self._grown = self._grown, (place, len(value))
            if grown != (place, len(old)):
                return False
        if len(value) > self.types.max_bytes:
            return False
        added, packed = self.take(value[len(old) :], place)
        if type(added) is not str:  # it has a lone surrogate
            return False
        self.undo.append((UNSET, container, place[-1], old))
        container[place[-1]] = value
        self.ops.append((TEXT, place, _Raw(packed)))
        return True

    def put_taken(self, container: Any, place: Place, old: Any, copied: Any, packed: bytes) -> None:
        """Like `put`, with what `take` returned."""
        self.put_patched(container, place, old, copied, [(SET, place, _Raw(packed))])

    def put_patched(self, container: Any, place: Place, old: Any, new: Any, ops: list[Any]) -> None:
        """Like `put`, with a stored value and the operations that turn ``old`` into it."""
        if not ops:  # nothing to record, but the replacement has to be undone
            ops, self.has_gaps = [None], True
        self.undo += [(UNSET, container, place[-1], old)] * len(ops)
        container[place[-1]] = new
        self.ops += ops

    def record_set(self, path: Place, target: set[Any]) -> None:
        """Note that a set is about to change; it is packed once, with the patch.

        The packed set may already include later changes of the same set. Harmless: the result
        at each path is the same, because no other recorded operation depends on the elements.
        """
        last = self.ops[-1] if self.ops else None
        if type(last) is not list or last[2] is not target or last[1] != path:
            self.undo.append((REFILL, target, target.copy()))
            self._late = True
            self.ops.append([SET, path, target])

    def refill_set(self, path: Place, target: set[Any], own: set[Any], packed: bytes) -> None:
        """Replace all elements of a set."""
        self.undo.append((REFILL, target, target.copy()))
        target.clear()
        target.update(own)
        self._note_added(own, path)
        self.ops.append((SET, path, _Raw(packed)))


class _Field[T]:
    """A field of the state: read and assigned, containers as views."""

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
        name, document = self.name, recorder.document
        value = (document if recorder.refusal is None else recorder.shown(document))[name]
        view = state._views.get(name)
        if view is not None and view._target is value:
            return view
        if type(value) in SCALARS:
            return value
        shown = recorder.show(value, (name,), None)
        if isinstance(shown, View) and shown._target is value:
            if name == "messages" and recorder.refusal is not None:
                shown = MessagesView(recorder, value, (name,), None)
            state._views[name] = shown
        return shown

    def __set__(self, state: StateView, value: Any) -> None:
        recorder, name = state._recorder, self.name
        if recorder.refusal is not None:
            raise ChangeRejected(recorder.refusal)
        document, kind = recorder.document, type(value)
        old = document[name]
        if kind is not type(old) or (kind is str and not value.isascii()):
            builtin = field_value(name, unwrap(value))
            if type(builtin) not in VIEWS:  # a container stays the program's own object
                value = builtin
        if type(old) in VIEWS and name in state._views and state._views[name]._target is old:
            recorder.views[id(old)] = state._views[name]  # it may be from an earlier change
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

    @property
    def inbox(self) -> Inbox:
        """The agent's unread messages."""
        return Inbox(self._recorder)

    @property
    def children(self) -> dict[str, str]:
        """The kind of each agent that this one has spawned, by id."""
        return dict(self._recorder.tool_contexts.get(RUNTIME, {}).get(lifecycle.CHILDREN, {}))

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
        return dict(self._recorder.tool_contexts.get(RUNTIME, {}).get(belongings.ATTACHED, {}))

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

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={getattr(self, name)!r}" for name in FIELDS)
        return f"StateView({fields})"

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy has the values, without the session and the connection behind them."""
        recorder = self._recorder
        return _state_of, (recorder.load(recorder.document), recorder.refusal)


def _state_of(fields: dict[str, Any], refusal: str | None) -> StateView:
    types = Types.any()
    return Recorder(types.store(fields)[0], refusal, types=types).view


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
        types.check_size(value)
    return types.load(types.store(unwrap_deep(value))[0])
