"""The stored forms of format 3: tuples and keys that begin with `MARK`.

Each is a valid value of format 2 (`headwater.state.values.codec`), so every release folds, hashes
and copies it alike. Only `headwater.state.values.conversion` gives it a meaning, for the
application.

================================================ ===============================================
``(OBJECT, class, (name, value, ...), unset,     a model, dataclass, struct or named tuple; an
as_json)``                                       enum member has the one field ``value``
``(TIMEDELTA, days, seconds, microseconds)``     a timedelta
``(TIME, datetime)``                             a time, on 2000-01-01
``(SURROGATES, bytes)``                          text, as UTF-8 that includes lone surrogates
``(LITERAL, item, ...)``                         a tuple whose first item begins with `MARK`
key ``INT_KEY + "-5"``                           an integer key of up to 64 bits
key ``PACKED_KEY + hexadecimal``                 any other key, packed; also text that has
                                                 surrogates or begins with `MARK`
================================================ ===============================================

``unset`` and ``as_json`` are tuples of field names; see
`headwater.state.values.objects.StoredObject`.
"""

from __future__ import annotations

from datetime import date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

from headwater.state.values.codec import SCALARS

MARK = "\ufdd0headwater3:"
"""It begins with a code point that Unicode reserves for internal use, so no ASCII text is a tag."""
MARK_BYTES = MARK.encode()

OBJECT = MARK + "object"
TIMEDELTA = MARK + "timedelta"
TIME = MARK + "time"
SURROGATES = MARK + "text"
LITERAL = MARK + "tuple"
INT_KEY = MARK + "int:"
PACKED_KEY = MARK + "key:"

DAY = date(2000, 1, 1)
"""The date with which a time is stored."""
CONTAINERS = frozenset({dict, list, tuple, set, frozenset})
ATOMS = SCALARS | {datetime, date, UUID, Decimal}
"""The other types of stored forms. They are immutable, and are loaded as they are."""


def is_tagged(value: tuple[Any, ...]) -> bool:
    """Whether a tuple begins with a tag."""
    return bool(value) and is_tag(value[0])


def is_tag(value: Any) -> bool:
    """Whether a key, or the first item of a tuple, is a tag."""
    return type(value) is str and value.startswith(MARK)


def has_tags(stored: Any) -> bool:
    """Whether any part of a stored value or document needs format 3."""
    stored_type = type(stored)
    if stored_type not in CONTAINERS:
        return False
    if stored_type is dict:
        if any(map(is_tag, stored)):
            return True
        stored = stored.values()
    elif stored_type is tuple and is_tagged(stored):
        return True
    if ATOMS.issuperset(map(type, stored)):  # saves a call for each item
        return False
    return any(map(has_tags, stored))


def is_object(form: Any) -> bool:
    """Whether a stored value has the shape of an object. Its names are not checked."""
    if type(form) is not tuple or len(form) != 5 or form[0] != OBJECT:
        return False
    return type(form[2]) is tuple and len(form[2]) % 2 == 0
