"""Values that users give on the command line or on standard input: JSON, or plain text."""

from __future__ import annotations

import codecs
import json
import re
import sys
from contextlib import suppress
from typing import Any

import click

from headwater.cli.output import say
from headwater.config.files import read_limited
from headwater.errors import ConfigError, HeadwaterError

_JSON_OVERHEAD = 8
"""How much larger than its stored form JSON may be, by escapes and indentation."""
_BOM = "\ufeff"
_RAW_BYTE = re.compile("[\udc80-\udcff]")
_LIKE_JSON = re.compile(r"[\s\u200b\u2060\ufeff]*[{\[]")
_IN_QUOTES = re.compile(r"""['"\u2018\u201c](\{.*\}|\[.*\])['"\u2019\u201d]""", re.DOTALL)
_COMMENTS = re.compile(
    r"(?:[\s\u200b\u2060\ufeff]|(?:#|//|--)[^\r\n]*|/\*.*?\*/|<!--.*?-->)*+", re.DOTALL
)
_FENCE = re.compile(r"(?:`+|~{3,})[ \t]*\w*")
_INTRODUCTION = re.compile(r"(?:[^\r\n`~]*[\r\n]\s*+(?=```|~~~))?")
_JSON_START = re.compile(r'(?:\[\s*)?\{\s*(?:"[^"\n]*"\s*:|//|/\*)')
_BAD_VALUE = (ValueError, ArithmeticError, RecursionError, HeadwaterError)

tagged_option = click.option(
    "--tagged",
    is_flag=True,
    help='Read JSON as `show --json` prints it: {"$date": "2026-01-02"} is a date.',
)


def parse_value(text: str, name: str, *, tagged: bool, for_text: str | None = None) -> Any:
    """The value of the argument ``name``. Plain text is allowed if ``for_text`` says how to pass
    text that looks like JSON. Keys that start with ``$`` are types only if ``tagged``.
    """
    from headwater.state.tagged import from_tagged

    if _RAW_BYTE.search(text):
        raise click.UsageError(f"{name} is not UTF-8; if it is from a file, save that as UTF-8")
    text = text.removeprefix(_BOM)
    if for_text and not tagged and text.strip() in ("NaN", "Infinity", "-Infinity"):
        return text  # numbers for Python's parser, but not in JSON
    try:
        value = json.loads(text)
    except (ValueError, RecursionError) as error:
        quoted = _IN_QUOTES.fullmatch(text.strip())
        if for_text and not (quoted or _LIKE_JSON.match(text)):
            if wrapper := _around_json(text):
                say(
                    f"warning: {name} looks like JSON behind {wrapper}, and is taken as text; "
                    f"for JSON, remove that; for text without this warning, {for_text}"
                )
            return text
        cause = "the shell has left quotes around it" if quoted else _cause(text, error)
        advice = f"; for text, {for_text}" if for_text else ""
        raise click.UsageError(f"{name} is not JSON: {cause}{advice}") from None
    if not tagged:
        if _has_tags(text, value):
            say(f"{name}: keys that start with $ are stored unchanged; for types, pass --tagged")
        return value
    try:
        return from_tagged(value)
    except _BAD_VALUE as error:
        raise click.UsageError(f"{name} is not tagged JSON: {error}") from None


def parse_typed(text: str, name: str) -> Any:
    """The value of an argument that is tagged JSON, unless its ``$`` keys cannot be tags."""
    with suppress(ValueError, RecursionError):
        if _has_other_keys(json.loads(text.removeprefix(_BOM))):
            return parse_value(text, name, tagged=False)
    return parse_value(text, name, tagged=True)


def _has_other_keys(value: Any) -> bool:
    from headwater.state.tagged import is_tag

    if isinstance(value, dict):
        first = next(iter(value), "")
        if first.startswith("$") and not first.startswith("$$") and not is_tag(value):
            return True
        value = list(value.values())
    return isinstance(value, list) and any(map(_has_other_keys, value))


def parse_task(text: str | None, tagged: bool) -> Any:
    """The value of ``--task``; None without it."""
    if text is None:
        return None
    return parse_value(text, "--task", tagged=tagged, for_text="write it as a JSON string")


def _around_json(text: str) -> str | None:
    """What precedes a JSON object or array in text that was pasted from a file or a chat."""
    wrapper, start = "a comment", 0
    for pattern in (_COMMENTS, _INTRODUCTION, _FENCE, _COMMENTS):
        if found := pattern.match(text, start):
            start = found.end()
            wrapper = "a Markdown fence" if pattern is _FENCE else wrapper
    with suppress(ValueError, RecursionError):
        value, end = json.JSONDecoder().raw_decode(text, start)
        is_whole = _COMMENTS.fullmatch(text, end) or _FENCE.match(text[end:].lstrip())
        if is_whole and isinstance(value, dict | list):
            return wrapper
    return wrapper if _JSON_START.match(text, start) else None


def _cause(text: str, error: Exception) -> str:
    if isinstance(error, RecursionError):
        return "it is nested too deeply"
    if isinstance(error, json.JSONDecodeError) and (found := text[error.pos : error.pos + 1]):
        return f"{error}, found {found!a}"
    return str(error)


def _has_tags(text: str, value: Any) -> bool:
    """Whether it is exactly what ``--json`` prints for another value."""
    from headwater.state.tagged import from_tagged, to_tagged

    if '"$' in text:
        with suppress(Exception):  # any other JSON, on which a tag's reader may fail in any way
            typed = from_tagged(value)
            return bool(typed != value and to_tagged(typed) == value)
    return False


def read_input(max_message_bytes: int) -> str:
    """Standard input, in UTF-8 or as its byte order mark says. Input that is too large for a
    message is not read to its end.
    """
    try:
        data = read_limited(sys.stdin.buffer, _JSON_OVERHEAD * max_message_bytes)
        wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE))
        return data.decode(json.detect_encoding(data) if wide else "utf-8-sig")
    except ConfigError as error:
        limit = f"{_JSON_OVERHEAD} times max_message_bytes"
        raise click.UsageError(f"standard input: {error}, {limit}") from None
    except UnicodeDecodeError as error:
        raise click.UsageError(f"standard input is not UTF-8: {error.reason}") from None
