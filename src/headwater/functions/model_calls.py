"""Distinguishes a model's call, which a stop interrupts, from a payment that streams its progress.

Both are idempotent. In doubt it is a payment: a model that runs on costs only time.
"""

from __future__ import annotations

import dis
import re
from contextlib import suppress
from functools import lru_cache, partial
from types import CodeType
from typing import Any

from headwater.functions.signatures import target_of
from headwater.functions.sites import CONTEXT_NAMES

MODEL_PIECES = 10
"""A call that streams this many distinct pieces, besides its own phrases, counts as a model's."""
_KEY_NAME = re.compile("key|.*idempoten.*", re.IGNORECASE)
_PHRASE = re.compile(r"[^\W\d]{2}\W")


def _code_of(call: partial[Any]) -> CodeType | None:
    return getattr(target_of(call.func), "__code__", None)


def _has(value: object, name: str) -> bool:
    with suppress(Exception):  # a user's `__getattr__` may raise anything
        return hasattr(value, name)
    return False


def _is_message(item: object) -> bool:
    return "content" in item if isinstance(item, dict) else _has(item, "content")


def gets_conversation(call: partial[Any]) -> bool:
    """Whether an argument is a list of messages."""
    given = (*call.args, *call.keywords.values())
    lists = (each for each in given if isinstance(each, list | tuple))
    return any(_is_message(item) for each in lists for item in (*each[:3], *each[-3:]))


def _is_prompt(value: object, text: str) -> bool:
    """An id may contain a short text by chance, but has no spaces."""
    return isinstance(value, str) and (value == text or (text in value and " " in value))


def may_get_key(call: partial[Any], user_text: str = "") -> bool:
    """Whether it gets a value such as an order's id, and no conversation. A prompt that has the
    ``user_text`` is no such value.
    """
    given = (e for e in (*call.args, *call.keywords.values()) if not isinstance(e, list))
    given = (e for e in given if not (user_text and _is_prompt(e, user_text)))
    has_value = any(not (callable(each) or _has(each, "stream")) for each in given)
    return has_value and not gets_conversation(call)


def gets_named_key(call: partial[Any]) -> bool:
    """Whether it has a parameter such as ``idempotency_key``, and gets no conversation."""
    code = _code_of(call)
    names = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount] if code else ()
    return any(map(_KEY_NAME.fullmatch, (*names, *call.keywords))) and not gets_conversation(call)


def is_own_phrase(call: partial[Any], caller: CodeType, text: str) -> bool:
    """Whether streamed text is a literal of the call or its helper, or begins with a phrase of
    theirs, as ``f"Charging {amount}"`` does.
    """
    if not may_get_key(call):
        return False
    constants = (*caller.co_consts, *(_code_of(call) or caller).co_consts)
    literals = (each for each in constants if isinstance(each, str) and text.startswith(each))
    return any(each == text or _PHRASE.search(each) for each in literals)


def will_relay(call: partial[Any]) -> bool:
    """Whether its own code has a model's ``ctx.stream``, which it may not have come to yet."""
    found = _streams_literals(code) if (code := _code_of(call)) else ()
    return bool(found) and not (all(found) and may_get_key(call))


@lru_cache(256)
def _streams_literals(code: CodeType) -> tuple[bool, ...]:
    """For each ``ctx.stream``: whether its text begins with a literal."""
    steps = [e for e in dis.get_instructions(code) if e.opname not in ("EXTENDED_ARG", "PUSH_NULL")]
    # From Python 3.13 on, one instruction may name two variables.
    names = [e.argrepr.rpartition(", ")[2] if "FAST" in e.opname else str(e.argval) for e in steps]
    return tuple(
        text.opname == "LOAD_CONST" and bool(text.argval)
        for owner, name, text in zip(names, names[1:], steps[2:], strict=False)
        if name == "stream" and owner in CONTEXT_NAMES
    )
