"""Views of the containers that ``pop`` has removed from a draft.

``pop`` returns a real list, dict or set, which stays usable after the change. A view that the
program got earlier must show the same value, so from then on it forwards every call to that
container.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from headwater.errors import ChangeRejected
from headwater.state.drafts.sequence_views import ListView, SetView
from headwater.state.drafts.views import ENDED, MapView, View, value_of


class _Popped(View):
    """A view whose target is a value of the program, and no longer a part of the document."""

    __slots__ = ()

    def _read(self) -> Any:
        # The recorder forgets its popped views when the change ends.
        if self._recorder.popped.get(id(self)) is not self:
            raise ChangeRejected(ENDED)
        return self._target

    def _value(self) -> Any:
        return self._read()

    def _stored(self) -> Any:
        self._recorder.note_export(self)
        stored, _ = self._recorder.types.store(self._read(), self._path)
        return stored

    def _detach(self, stored: Any) -> None:
        # ``stored`` is not needed: the target is the program's value, which outlives the change.
        self._recorder = self._recorder.for_detached_view()
        self._recorder.popped[id(self)] = self

    def _plain_copy(self) -> Any:
        return self._recorder.types.load(self._stored())

    def _locate(self) -> None:
        return None

    def _is_of_this_change(self) -> bool:
        return self._recorder.popped.get(id(self)) is self


def _operand(value: Any) -> Any:
    """Replace a popped view by its value, which is then one object wherever it is inserted."""
    return value._value() if isinstance(value, _Popped) else value


def _forward(name: str) -> Callable[..., Any]:
    """A method that calls the method ``name`` of the view's target."""

    def call(self: View, /, *args: Any, **options: Any) -> Any:
        operand = value_of if isinstance(self, SetView) else _operand  # a set takes no views
        return getattr(self._read(), name)(*map(operand, args), **options)

    return call


def _popped_class(view: type[View], container: type) -> type[View]:
    """A subclass of ``view`` in which each of its own methods calls that of ``container``."""
    names = [name for name in vars(view) if callable(vars(container).get(name))]
    # `__add__` is not forwarded: the view's version accepts another view, and a list's does not.
    methods = {name: _forward(name) for name in (*names, "copy") if name != "__add__"}
    return type(f"Popped{view.__name__}", (_Popped, view), {"__slots__": (), **methods})


_POPPED_CLASSES: dict[type[View], type[View]] = {
    view: _popped_class(view, container)
    for view, container in ((MapView, dict), (ListView, list), (SetView, set))
}


def forward_to(view: View, value: Any) -> None:
    """Make a view forward its calls to ``value``, which ``pop`` has made from the view's target."""
    # The program holds this very object, so its class is changed in place.
    view.__class__, view._target = _POPPED_CLASSES[type(view)], value
    view._recorder.popped[id(view)] = view
