"""Drafts: an agent changes its state through views, and every change is recorded as it is made.

States are not compared or copied: the cost of a change depends on its size, not the state's.
The document is changed in place, and `Recorder.rollback` takes all of it back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, Generic, TypeVar, overload

import msgspec

from headwater.errors import ChangeRejected, TooLarge, UnsupportedValue
from headwater.state import belongings, life
from headwater.state.ids import IdLike, as_id
from headwater.state.inbox import Inbox, MessageSource
from headwater.state.loans import Loans, Place, at
from headwater.state.model import FIELDS, AgentState, Document, field_value
from headwater.state.patch import (
    REFILL,
    REINSERT,
    REMOVE,
    SET,
    SPLICE,
    TEXT,
    TEXT_FROM,
    UNSET,
    Undo,
    keys_in_place,
    roll_back,
)
from headwater.state.runtime import RUNTIME
from headwater.state.sequences import ListView, MessagesView, SetView, common_ends
from headwater.state.tags import has_tags
from headwater.state.types import MOST_BYTES, NO_TYPES, Proxy, Types, shown_path
from headwater.state.values import SCALARS, pack
from headwater.state.views import READ_ONLY, VIEWS, MapView, View, unwrap_deep

__all__ = ["ListView", "MapView", "Recorder", "SetView", "StateView", "plain", "read_only"]

ENDED = "this state was used after its change ended; start a new one with agent.change()"
_SHORT_TEXT = 4096
_UNMEASURED_BYTES, _UNMEASURED_ITEMS = 1 << 18, 1 << 16
_MOST_TAKEN_BYTES = MOST_BYTES
"""More than any patch may have: a draft ends here, before its values fill the memory."""

T = TypeVar("T")
_encode = msgspec.msgpack.Encoder().encode
_Raw = msgspec.Raw


class Recorder:
    """A change in progress: the document, the recorded operations, and their undo log.

    Not thread-safe. With a ``refusal``, its views are read-only: an attempt to change something
    raises `ChangeRejected` with that text.
    """

    __slots__ = (
        "_grown",
        "_late",
        "_loans",
        "_ordered",
        "_taken_bytes",
        "_view",
        "closed",
        "document",
        "has_gaps",
        "ops",
        "refusal",
        "runtime",
        "source",
        "taken",
        "types",
        "undo",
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
        self._grown: tuple[Place, int] | None = None
        """The short text that was extended last, and its length; kept between drafts."""
        self._late = False
        self._loans: Loans | None = None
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
    def is_empty(self) -> bool:
        """Whether nothing has been changed. Raises as `take` for a changed object."""
        if self._loans is not None:
            self.write_back()
        return not self.undo or (self.has_gaps and not any(self.ops))

    def patch(self) -> bytes:
        """The packed patch of what has been done so far; see `headwater.state.patch`.

        Raises `ChangeRejected` where an exception, as from a signal, has ended some operation
        halfway, and the change continued after it.
        """
        if self._loans is not None:
            self.write_back()
        # Each operation is noted in both: in `undo` before it is done, in `ops` after it.
        if len(self.ops) != len(self.undo):
            raise ChangeRejected(
                "an exception interrupted an operation on this state; make the whole change again"
            )
        if self._late:
            for i, op in enumerate(self.ops):
                if type(op) is list:
                    self.ops[i] = (SET, op[1], _Raw(pack(op[2], op[1])))
            self._late = False
        return _encode(list(filter(None, self.ops)) if self.has_gaps else self.ops)

    def write_back(self) -> None:
        """Record the changes that were made to objects since they were read."""
        if (loans := self._loans) is None:
            return
        for loan, stored, packed in loans.changed(self.document):
            container = at(self.document, loan.place[:-1])
            self.put_taken(container, loan.place[-1], loan.place, loan.stored, stored, packed)
            loans.renew(loan, stored)

    def rollback(self) -> None:
        """Undo all operations."""
        self._loans = self._ordered = None
        roll_back(self.undo)
        self.ops.clear()
        self.runtime = self.document["tool_contexts"].get(RUNTIME)
        self._late = self.has_gaps = False

    def reset(self) -> StateView:
        """Keep what has been done and begin another change, with the same views.

        Reopens a recorder that was closed; saves about a microsecond over making a new one.
        """
        self.ops, self.undo = [], []
        self._late = self.has_gaps = self.closed = False
        self.refusal = self._loans = self._ordered = self.taken = None
        self.runtime = self.document["tool_contexts"].get(RUNTIME)
        self._taken_bytes = 0
        return self._view or self.view

    def close(self) -> None:
        """End the change: until `reset`, every view of it raises `ChangeRejected`."""
        self.refusal = ENDED
        self.closed = True
        self._loans = None

    # What follows is for the views.

    def shown(self, container: Any) -> Any:
        """What a view that cannot change ``container`` reads in its place."""
        if self.closed:
            raise ChangeRejected(self.refusal)
        return container

    def whole(self, container: Any) -> Any:
        """As `shown`, for a reader of all that is in it."""
        return self.shown(container)

    def lend(self, stored: Any, place: Place) -> Any:
        """The value of a stored form that has no view. In a draft, changes to objects count."""
        if self.refusal is not None or type(stored) is not tuple or not has_tags(stored):
            return self.types.load(stored)
        if self._loans is None:
            self._loans = Loans(self.types)
        return self._loans.lend(stored, place)

    def origin(self, value: Any) -> Any:
        """The part of the document that a view or an object stands for; else the value."""
        if isinstance(value, View):
            return value._read()
        return value if self._loans is None else self._loans.origin(value)

    def current(self, stored: Any) -> Any:
        """A part of the document, with the changes to objects that are not recorded yet."""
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
        taken = self.types.store(value, place)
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

    def put(self, container: Any, key: Any, place: Place, old: Any, value: Any) -> None:
        """Set ``container[key]``, which stands at ``place`` and was ``old``, to a copy."""
        kind = type(value)
        if kind in SCALARS:
            if kind is str and type(old) is str:
                if value.startswith(old) and self._grow(container, key, place, old, value):
                    return
            elif value is old:
                return
        elif kind in _SHARING:
            if kind is type(old) and _SHARING[kind](self, container, key, place, old, value):
                return
        elif value is not old and self.origin(value) is old:
            # `state.data["list"] += [1]` ends by assigning the view that it has just changed.
            return
        if kind is str and len(value) <= _SHORT_TEXT and value.isascii():  # saves two calls
            copied, packed = value, _encode(value)
        else:
            copied, packed = self.take(value, place)
        self.undo.append((UNSET, container, key, old))
        container[key] = copied
        self.ops.append((SET, place, _Raw(packed)))

    def _grow(self, container: Any, key: Any, place: Place, old: str, value: str) -> bool:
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
        self.undo.append((UNSET, container, key, old))
        container[key] = value
        self.ops.append((TEXT, place, _Raw(packed)))
        return True

    def put_taken(
        self, container: Any, key: Any, place: Place, old: Any, copied: Any, packed: bytes
    ) -> None:
        """Like `put`, with what `take` returned."""
        self.undo.append((UNSET, container, key, old))
        container[key] = copied
        self.ops.append((SET, place, _Raw(packed)))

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
        self.ops.append((SET, path, _Raw(packed)))


# `state.messages = state.messages[-20:]` and `state.data = {**state.data, "k": 1}` name what was
# there before: it stays where it is, and only the difference is recorded.


def _share_list(
    recorder: Recorder, container: Any, key: Any, place: Place, old: list[Any], value: list[Any]
) -> bool:
    """Assign a list with parts of the old one at its start or end; False where there are none."""
    head, tail = common_ends(old, value, recorder.origin)
    if head + tail == 0:
        return False
    stop = len(old) - tail
    copied, packed = recorder.take_items(value[head : len(value) - tail], place, head)
    if copied or head < stop:
        recorder.undo.append((UNSET, container, key, old))
        container[key] = old[:head] + copied + old[stop:]
        recorder.ops.append((SPLICE, place, head, stop - head, _Raw(packed)))
    return True


def _share_dict(
    recorder: Recorder,
    container: Any,
    key: Any,
    place: Place,
    old: dict[str, Any],
    value: dict[Any, Any],
) -> bool:
    """Assign a dict with entries of the old one; False where there are none."""
    store_key, origin = recorder.types.store_key, recorder.origin
    items = {
        name if type(name) is str and name.isascii() else store_key(name, place): item
        for name, item in value.items()
    }
    kept = {name for name, item in items.items() if name in old and old[name] is origin(item)}
    if not kept:
        return False
    in_place = old.keys() if list(old) == list(items) else keys_in_place(old, items)
    taken = recorder.take_entries({n: v for n, v in items.items() if n not in kept}, place)
    changed = {}
    for name in items:
        if name not in kept:
            items[name], changed[name] = taken[name]
            continue
        items[name] = old[name]
        if name not in in_place:
            changed[name] = pack(old[name], (*place, name))
    ops: list[Any] = [(REMOVE, (*place, name)) for name in old if name not in in_place]
    ops += [(SET, (*place, name), _Raw(packed)) for name, packed in changed.items()]
    if not ops:  # nothing to record, but earlier undo entries refer to the old dict
        ops, recorder.has_gaps = [None], True
    recorder.undo += [(UNSET, container, key, old)] * len(ops)
    container[key] = items
    recorder.ops += ops
    return True


_SHARING: dict[type, Callable[..., bool]] = {list: _share_list, dict: _share_dict}


class _Field(Generic[T]):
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
        kind = VIEWS.get(type(value))
        if kind is None:
            return recorder.lend(value, (name,))
        if name == "messages" and recorder.refusal is not None:
            kind = MessagesView
        view = state._views[name] = kind(recorder, value, (name,), None)
        return view

    def __set__(self, state: StateView, value: Any) -> None:
        recorder, name = state._recorder, self.name
        if recorder.refusal is not None:
            raise ChangeRejected(recorder.refusal)
        document, kind = recorder.document, type(value)
        if kind is not type(document[name]) or (kind is str and not value.isascii()):
            value = field_value(name, value)
        recorder.put(document, name, (name,), document[name], value)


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
        return dict(self.tool_contexts.get(RUNTIME, {}).get(life.CHILDREN, {}))

    @property
    def parent(self) -> str | None:
        """The id of the agent that spawned this one."""
        return life.parent_of(self._recorder.document)

    def spawn(
        self,
        agent_id: IdLike,
        *,
        kind: life.KindLike,
        task: Any = None,
        labels: life.LabelsLike | None = None,
        topic: str = "children",
        retry: bool = False,
    ) -> str:
        """Start a child if this change counts, and return its id. Spawning it again does nothing.

        When it ends, this agent gets one message of ``topic``, whose payload has ``agent_id``,
        ``value`` and ``error``. An id that another agent has is such an error.

        With ``retry``, a child whose error was taken runs again: it continues from its state, with
        ``task`` if that is given. Each retry is answered by one more message.
        """
        start = life.StartRecord(
            life.kind_name(kind), life.as_labels(labels), topic=as_id(topic, "topic")
        )
        version = life.state_version_of(kind)
        return life.add_child(self._recorder, agent_id, start, task, version, retry=retry)

    @property
    def attached(self) -> dict[str, bool]:
        """The ``keep`` of each agent that is attached to this one, by id."""
        return dict(self.tool_contexts.get(RUNTIME, {}).get(belongings.ATTACHED, {}))

    def attach(self, agent_id: IdLike, *, keep: bool = False) -> None:
        """Have another agent, such as a conversation, deleted and erased with this one. With
        ``keep``, a plain deletion and expiry leave it. Attach it before its first change.

        Notes:
        - Do not attach a state that other agents share, because whichever agent has the id is
          deleted. A first write that races with the deletion raises Conflict, and a later retry
          creates a new agent. A restore keeps the attachments, and a fork starts without them.
        """
        belongings.attach(self._recorder, agent_id, keep)

    def detach(self, agent_id: IdLike) -> None:
        """Undo :meth:`attach`, if that was called."""
        belongings.detach(self._recorder, agent_id)

    def then(self, following: life.NextStep) -> None:
        """Store a ``Wait``, ``Done`` or ``Failed`` as part of this change. This works like
        returning it from the step, but a crash cannot separate it from the change.
        """
        life.set_next(self._recorder, following)

    def _stored(self) -> Any:
        return MapView(self._recorder, self._recorder.document, (), None)._stored()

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
        return value.copy()
    types = Types.any()
    if type(value) in (dict, list, tuple):
        types.check_size(value)
    return types.load(types.store(unwrap_deep(value))[0])
