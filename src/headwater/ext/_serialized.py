"""Values as LangGraph's serializer stores them.

That serializer names a class by its module, and loads None or plain data if it cannot import that
module. So our own classes, such as a `Message` in a graph's state, are written under their stored
names, and these are translated back before a value is loaded.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from langgraph.checkpoint.serde.base import CipherProtocol, SerializerProtocol
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from msgspec import DecodeError, msgpack

from headwater.ext._bounded import bounded
from headwater.state.values.stored_names import STORED_MODULES

_PRESENT_MODULES = {stored: present for present, stored in STORED_MODULES.items()}
_MOVED = re.compile("|".join(map(re.escape, (*STORED_MODULES, *_PRESENT_MODULES))).encode())
"""Finds either name of a module that has moved."""
_OBJECTS = (0, 1, 2)
"""The codes of LangGraph's extensions for enums, dataclasses and named tuples."""


def unwrapped(serde: SerializerProtocol) -> tuple[SerializerProtocol, CipherProtocol | None]:
    """The serializer and the cipher in LangGraph's ``EncryptedSerializer``. Any other serializer
    is returned as it is.
    """
    if (
        isinstance(serde, EncryptedSerializer)
        and type(serde).dumps_typed is EncryptedSerializer.dumps_typed
    ):
        return serde.serde, serde.cipher
    return serde, None


@dataclass(frozen=True, slots=True)
class _TranslatingSerializer:
    """Goes inside an ``EncryptedSerializer``, since a ciphertext cannot be translated."""

    serde: SerializerProtocol

    def dumps_typed(self, obj: Any) -> tuple[str, bytes]:
        return dump(self.serde, obj)

    def loads_typed(self, data: tuple[str, bytes]) -> Any:
        return load(self.serde, data)


def dump(serde: Any, value: Any) -> tuple[str, bytes]:
    """A value as LangGraph stores it. An application's own serializer may store a repeat once."""
    inner, cipher = unwrapped(serde)
    if cipher is not None:
        return EncryptedSerializer(cipher, _TranslatingSerializer(inner)).dumps_typed(value)
    is_upstream = getattr(serde.dumps_typed, "__module__", "").startswith("langgraph.")
    type_, data = serde.dumps_typed(bounded(value) if is_upstream else value)
    if type_ == "msgpack":
        return type_, _renamed(bytes(data), STORED_MODULES)
    return type_, bytes(data)


def load(serde: Any, stored: tuple[str, bytes]) -> Any:
    """The value that `dump` has stored."""
    inner, cipher = unwrapped(serde)
    if cipher is not None:
        return EncryptedSerializer(cipher, _TranslatingSerializer(inner)).loads_typed(stored)
    type_, data = stored
    if type_ == "msgpack":
        data = _renamed(data, _PRESENT_MODULES)
    return serde.loads_typed((type_, data))


def _renamed(data: bytes, modules: Mapping[str, str], *, is_object: bool = False) -> bytes:
    """MessagePack in which the objects of ``modules`` name the module that it gives instead.

    LangGraph stores an object as an extension whose payload is ``[module, class, arguments]``.
    """
    # Few values hold one of our classes, and the others are not parsed.
    if b"headwater." not in data or not _MOVED.search(data):
        return data

    def rename_within(code: int, payload: memoryview) -> msgpack.Ext:
        return msgpack.Ext(code, _renamed(bytes(payload), modules, is_object=code in _OBJECTS))

    try:
        value = msgpack.decode(data, ext_hook=rename_within)
    except DecodeError:  # an application's own serializer, or an extension of its own
        return data
    match value:
        case [str(module), *rest] if is_object and module in modules:
            value = [modules[module], *rest]
    return msgpack.encode(value)
