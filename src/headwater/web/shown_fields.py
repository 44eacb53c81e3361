"""The part of a state, and of its patches, that an application shows. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

from headwater.errors import ConfigError
from headwater.state.ids import as_id
from headwater.state.input_limits import as_list
from headwater.state.json_patch import json_value
from headwater.state.model import FIELDS, Document

type _Tree = dict[str, _Tree] | None
"""The shown keys of a map; None if all of a value is shown."""

_ROOTS = [name for name in FIELDS if name != "tool_contexts"]
_KEY = re.compile(r"(?!\d+$)\w[\w :-]*")
"""It needs no escape in a patch's path, and cannot be taken for the index of a list."""


class ShownFields:
    """Patching a shown state with the shown patch gives the next shown state."""

    def __init__(self, paths: Iterable[str]) -> None:
        names = as_list(
            [paths] if isinstance(paths, str) else paths, "show", partial(as_id, name="show")
        )
        self._tree: dict[str, Any] = {}
        for name in sorted(names, reverse=True):  # a parent comes later, and replaces its parts
            keys, tree = name.split("."), self._tree
            if keys[0] not in _ROOTS or not all(map(_KEY.fullmatch, keys)):
                raise ConfigError(
                    f"show cannot have {name!r}; name one of {', '.join(_ROOTS)}, or a key within "
                    'one, as in "data.stage". Lists are shown whole'
                )
            for key in keys[:-1]:
                tree = tree.setdefault(key, {})
            tree[keys[-1]] = None

    def includes(self, *keys: str) -> bool:
        """Whether all of the value at a path is shown."""
        return self._at(keys) is None

    def state(self, document: Document) -> Any:
        """The shown fields, as tagged JSON."""
        return _projected(json_value(self.select(document)), self._tree)

    def select(self, document: Document) -> Document:
        """A document without the entries of maps that are not shown, which then need no conversion
        to JSON. Objects stay whole.
        """
        selected: Document = _selected(document, self._tree)
        return selected

    def patch(self, operations: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
        """The operations on shown fields, and the shown part of a value that contains such."""
        for each in operations:
            tree = self._at(each["path"].split("/")[1:])
            if tree is None or (tree and each["op"] == "remove"):
                yield each
            elif (tree or not each["path"]) and each["op"] != "text":
                yield {**each, "value": _projected(each["value"], tree)}

    def _at(self, keys: Iterable[str]) -> _Tree:
        tree: _Tree = self._tree
        for key in keys:
            tree = None if tree is None else tree.get(key, {})
        return tree


def _selected(stored: Any, tree: _Tree) -> Any:
    if tree is None or type(stored) is not dict:
        return stored
    return {key: _selected(each, tree[key]) for key, each in stored.items() if key in tree}


def _projected(value: Any, tree: _Tree) -> Any:
    if tree is None:
        return value
    if not isinstance(value, dict):
        return {}
    fields = value["fields"] if "$object" in value else value
    return {key: _projected(each, tree[key]) for key, each in fields.items() if key in tree}
