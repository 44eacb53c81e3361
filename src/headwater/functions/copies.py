"""A function's copies of its task, messages and data. Each replay gets them as its turn began."""

from __future__ import annotations

from contextlib import suppress
from functools import cached_property, partial
from operator import is_
from typing import Any

from headwater.errors import CodeMismatch, ConfigError
from headwater.functions.inputs import converted_task, is_json
from headwater.functions.journal import QUESTIONS, STREAM
from headwater.functions.replay import Replay
from headwater.producer.effects.call_inputs import digest_of
from headwater.state.diff import is_unchanged
from headwater.state.drafts.draft import StateView
from headwater.state.drafts.dropped_fields import check_replacement
from headwater.state.drafts.loans import Place
from headwater.state.runtime.journal import (
    APPENDED,
    DATA_BEFORE,
    JOURNAL,
    NOTES,
    TASK,
    data_at_start,
)
from headwater.state.values.conversion import Stored
from headwater.state.values.revision import revised
from headwater.state.values.tags import CONTAINERS
from headwater.state.values.unknown_fields import OUTDATED_CLASSES, Origins


class TurnCopies:
    """The copies of one run."""

    def __init__(self, replay: Replay) -> None:
        self._journal, self._control, self._unused = replay.journal, replay.control, replay.unused
        self._published: dict[str, Any] = {}
        """For the next change, so that a replay does not show its earlier values again."""
        self._all_published: dict[str, Any] = {}
        """The newest value of each key that this run has published."""
        self._origins: Origins = {}
        self.old_messages: list[Any] = []
        """The items with which :attr:`messages` began; none unless the function has read it."""

    @cached_property
    def messages(self) -> Any:
        """The copy of ``state.messages``."""
        self.old_messages = self._control.types.load(self._control.document["messages"])
        return list(self.old_messages)

    @property
    def has_messages(self) -> bool:
        """Whether the function has read or set :attr:`messages`."""
        return "messages" in vars(self)

    @property
    def used_messages(self) -> Any:
        """:attr:`messages` if the function has read them, and otherwise none."""
        return vars(self).get("messages", ())

    def in_use(self) -> dict[str, Any]:
        """By name, those of :attr:`messages` and :attr:`data` that the function has read or set."""
        return {name: vars(self)[name] for name in ("messages", "data") if name in vars(self)}

    @cached_property
    def data(self) -> Any:
        """The copy of ``state.data``."""
        return self._control.types.load(self._old_data())

    def _old_data(self) -> dict[str, Any]:
        """The stored form of the data with which the turn began."""
        data = data_at_start(self._control.document["data"], self._journal.stored.get(NOTES, {}))
        return {key: data[key] for key in data if key not in (QUESTIONS, STREAM)}

    def task(self, annotation: Any) -> Any:
        """JSON is converted once, since a field's default may be a new UUID or the time."""
        types = self._control.types
        task = types.load(self._control.document["task"])
        if annotation is None or task is None or not is_json(task):
            return task
        digest, stored = self._journal.stored.get(TASK, (None, None))
        if digest is None and (self._unused.required or self._unused.spare):
            return task  # the turn began without a conversion
        if digest == digest_of(task):
            with suppress(CodeMismatch):
                return types.strict().load(stored)
        if (converted := converted_task(task, annotation)) is None:
            return task
        stored = types.store(converted, ("task",))[0]
        self._journal.set_entry(TASK, Stored([digest_of(task), stored]))
        return types.load(stored)

    def publish(self, values: dict[str, Any]) -> None:
        """See ``ctx.publish``."""
        stored, _ = self._control.types.store(_unreserved(values), ("data",), self._origins)
        data = self._control.document["data"]
        copy = self.data  # reading it finds the unknown fields
        self._check_published(stored)
        copy.update(values)
        for key in stored:
            if self._journal.get(DATA_BEFORE.of(key)) is None:
                self._journal.put(DATA_BEFORE.of(key), [data[key]] if key in data else [])
        self._published |= stored
        self._journal.edit(self._put_published)

    def _check_published(self, stored: dict[str, Any]) -> None:
        """Published values stay if the turn fails, so they must drop no field by themselves."""
        new = self._all_published | stored
        if OUTDATED_CLASSES:
            old = {key: value for key, value in self._old_data().items() if key in new}
            check_replacement(old, new, self._origins, self._control.types)
        self._all_published = new

    def _put_published(self, _: object, state: StateView) -> None:
        _update_data(self._published, state)
        self._published = {}

    def discard(self) -> None:
        """The function has raised, so only what it has published stays."""
        for name in ("messages", "data"):
            vars(self).pop(name, None)

    def store(self) -> None:
        """Add the copies to the turn's last change."""
        old: list[Any] = []
        new: list[Any] = []
        if self.has_messages:
            messages = list(self._revised("messages", list(self.messages)))
            old.append(self._control.document["messages"])
            new.append(messages)
            self._journal.edit(partial(_put_messages, messages))
        if "data" in vars(self):
            self._published, data = {}, dict(self._revised("data", _unreserved(dict(self.data))))
            old.append(self._old_data())
            new.append(data)
            self._journal.edit(partial(_put_data, data))
        check_replacement(old, new, self._origins, self._control.types)

    def _revised(self, field: str, value: Any) -> Any:
        """The stored form of a field's copy. Its unchanged parts are those of the document."""
        stored = self._control.document[field]
        return revised(self._control.types, stored, value, (field,), self._origins)


def _unreserved(data: dict[Any, Any]) -> dict[Any, Any]:
    if reserved := {QUESTIONS, STREAM} & data.keys():
        raise ConfigError(f"ctx.data[{min(reserved)!r}] is reserved; use another key")
    return data


def _put_messages(new: list[Any], _: object, state: StateView) -> None:
    state.tool_contexts[JOURNAL].get(NOTES, {}).pop(APPENDED, None)  # a clean-up keeps its notes
    document = state._recorder.document
    old = document["messages"]
    if len(new) < len(old) or not all(map(is_, old, new, strict=False)):
        _put_revised(state, document, ("messages",), new)
    elif len(new) > len(old):
        state.messages.extend(map(Stored, new[len(old) :]))


def _put_data(new: dict[str, Any], _: object, state: StateView) -> None:
    old, load_key = state._recorder.document["data"], state._recorder.types.load_key
    for key in [each for each in old if each not in new]:
        del state.data[load_key(key)]
    for key, value in new.items():
        if key in old and type(value) in CONTAINERS:
            _put_revised(state, old, ("data", key), value)
        else:
            _update_data({key: value}, state)


def _put_revised(state: StateView, container: Any, place: Place, new: Any) -> None:
    """Replace a part of the document. An assignment would copy ``new``, and then compare it all."""
    recorder, old = state._recorder, container[place[-1]]
    if ops := recorder.ops_between(place, old, new):
        recorder.put_patched(container, place, old, new, ops)


def _update_data(new: dict[str, Any], state: StateView) -> None:
    old, load_key = state._recorder.document["data"], state._recorder.types.load_key
    for key, value in new.items():
        if key not in old or not is_unchanged(old[key], value):
            state.data[load_key(key)] = Stored(value)
