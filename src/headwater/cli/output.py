"""Output of commands: JSON, tables, lines, progress, and questions.

Stored text is safe to print through these functions: :func:`~headwater.diagnostics.text.printable`,
or JSON's own escapes, neutralise what could control a terminal.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from enum import Enum
from typing import Any, Protocol

import click

from headwater.diagnostics.text import Throttle, printable
from headwater.diagnostics.text import age as age
from headwater.diagnostics.text import counted as counted
from headwater.diagnostics.text import size as size
from headwater.diagnostics.text import utc as utc
from headwater.errors import InvalidState

_GAP = "  "
_MIN_TEXT_WIDTH = 16
"""The last column is never narrower than this."""


def echo(text: object = "", *, lead: str = "", err: bool = False, **style: Any) -> None:
    """Print one line; ``lead`` precedes the text, in a style of `click.style`."""
    line = click.style(printable(lead), **style) + printable(text)
    try:
        click.echo(line, err=err)
    except UnicodeEncodeError:  # a terminal without Unicode
        click.echo(line.encode("ascii", "backslashreplace"), err=err)


def say(text: object = "") -> None:
    """Print a message on stderr: progress, a warning or an error.

    Lines after the first are indented, so that quoted text cannot pass for another message.
    """
    first, *others = str(text).split("\n")
    echo(first, err=True)
    for line in others:
        echo(f"  {line}", err=True)


def confirm(what: str, *, yes: bool, dry_run: bool = False, final: bool = False) -> bool:
    """Print what the command is about to do, ask for confirmation, and return whether to do it.

    Without a terminal it does not ask, unless the action is ``final``, which cannot be undone:
    that requires --yes.
    """
    say(f"would {what}" if dry_run else what)
    if dry_run or yes:
        return not dry_run
    if sys.stdin.isatty():
        require_yes("This cannot be undone. Continue?" if final else "Continue?")
    elif final:
        raise click.UsageError("not a terminal; pass --yes to confirm")
    return True


def require_yes(question: str) -> None:
    """Ask on the terminal, and abort the command unless the answer is yes."""
    click.confirm(question, abort=True, err=True)


def emit_json(value: Any, *, in_line: bool = False) -> None:
    """Print one JSON value, on a single line if ``in_line``."""
    # ASCII alone: JSON escapes everything that could control a terminal.
    click.echo(json.dumps(value, indent=None if in_line else 2, allow_nan=False))


def record_json(record: object, names: str = "", **renamed: str) -> dict[str, Any]:
    """A record as a JSON object: the attributes ``names``, by default all fields, and those of
    ``renamed`` under another name. Times are ISO text in UTC, bytes are hexadecimal.
    """
    attributes = names.split()
    if not attributes and not renamed:
        fields = getattr(record, "__struct_fields__", None)
        attributes = fields or record.__dataclass_fields__  # type: ignore[attr-defined]
    keys = {name: name for name in attributes} | renamed
    return {key: _json_value(name, getattr(record, name)) for key, name in keys.items()}


def _json_value(name: str, value: Any) -> Any:
    if hasattr(value, "__struct_fields__") or hasattr(value, "__dataclass_fields__"):
        return record_json(value)
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, Enum | os.PathLike | Exception):
        return str(value)
    if isinstance(value, datetime):
        return utc(round(value.timestamp() * 1000))
    if isinstance(value, Mapping):
        return {key: _json_value("", each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_json_value("", each) for each in value]
    is_time = name == "at" or name.endswith("_at")
    return (utc(value) if value else None) if is_time else value


def say_invalid(error: InvalidState | None) -> None:
    """Report the check that a recovered state fails, if any."""
    if error is not None:
        say(f"{error}; its next change has to correct that")


def emit_value(value: Any) -> None:
    """Print a value in Python's notation, which distinguishes all types."""
    from rich.console import Console
    from rich.pretty import Pretty, pretty_repr

    if sys.stdout.isatty() and not os.environ.get("NO_COLOR"):
        Console().print(Pretty(value, expand_all=False))  # made of reprs, which are printable
    else:
        emit_text(pretty_repr(value, max_width=100))


def emit_text(text: str) -> None:
    """Print text of several lines."""
    for line in text.split("\n"):
        echo(line)


def emit_exactly(text: str) -> None:
    """Print text unescaped, for a file or another program."""
    click.echo(text)


def emit_table(headings: Sequence[str], rows: Iterable[Sequence[object]], right: str = "") -> None:
    """Print a table; ``right`` names the right-aligned columns.

    The first column identifies the row, the last one may be free text. Nothing is truncated, and
    ids are never broken. Into a pipe each row is one line.
    """
    cells = [[printable(cell) for cell in row] for row in rows]
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else None
    numbers = set(right.split())
    for is_lead, line in table_lines(list(headings), cells, numbers, width):
        if is_lead:
            echo(lead=line, bold=True)
        else:
            echo(line)


def emit_columns(names: str, rows: Iterable[Mapping[str, object]], right: str = "") -> None:
    """Print the columns ``names`` of ``rows``; other columns are left out."""
    headings = names.split()
    emit_table(headings, [[row[name] for name in headings] for row in rows], right)


def table_lines(
    headings: list[str], rows: list[list[str]], numbers: set[str], width: int | None
) -> Iterator[tuple[bool, str]]:
    """The lines of a table, each with whether it is a heading.

    If the table is wider than ``width``, text in the last column is wrapped between words, and a
    first cell that is too long gets its own line. If that is not enough, each row becomes a
    paragraph.
    """
    widths = _fitting([*zip(headings, *rows, strict=True)], numbers, width)
    if widths is None:
        yield from _paragraphs(headings, rows, width or 0)
        return
    yield True, _columns(headings, headings, widths, numbers)
    for row in rows:
        lead, *middle, last = row if len(row) > 1 else [*row, ""]
        if _width(lead) > widths[0]:
            yield False, lead
            lead = ""
        for line in textwrap.wrap(last, widths[-1], **_WHOLE_WORDS) or [""]:
            cells = [lead, *middle, line][: len(row)]
            yield False, _columns(cells, headings, widths, numbers)
            lead, middle = "", [""] * len(middle)


def _fitting(
    columns: list[tuple[str, ...]], numbers: set[str], width: int | None
) -> list[int] | None:
    """Column widths that fit into ``width``, headings included; None if impossible."""
    widths = [max(map(_width, column)) for column in columns]
    if width is None:
        return widths
    excess = sum(widths) + len(_GAP) * (len(widths) - 1) - width
    if excess > 0 and len(columns) > 1 and columns[-1][0] not in numbers:
        longest_word = max(_width(word) for cell in columns[-1] for word in cell.split(" "))
        last = max(widths[-1] - excess, min(widths[-1], max(longest_word, _MIN_TEXT_WIDTH)))
        excess -= widths[-1] - last
        widths[-1] = last
    if excess > 0:
        room = widths[0] - excess
        short = [_width(cell) for cell in columns[0] if _width(cell) <= room]
        if not short or _width(columns[0][0]) > room:
            return None
        widths[0] = max(short)
    return widths


_WHOLE_WORDS: dict[str, Any] = {"break_long_words": False, "break_on_hyphens": False}


def _width(text: str) -> int:
    """The width of a text in terminal cells."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def _columns(
    cells: Sequence[str], headings: list[str], widths: list[int], numbers: set[str]
) -> str:
    padded = []
    for cell, heading, width in zip(cells, headings, widths, strict=True):
        blanks = " " * (width - _width(cell))
        padded.append(blanks + cell if heading in numbers else cell + blanks)
    return _GAP.join(padded).rstrip()


def _paragraphs(
    headings: list[str], rows: list[list[str]], width: int
) -> Iterator[tuple[bool, str]]:
    """Each row's first cell, and below it the other cells with their headings; empty cells are left
    out.
    """
    for first, *others in rows:
        yield True, first
        line = ""
        for heading, cell in zip(headings[1:], others, strict=True):
            if cell in ("", "-"):
                continue
            pair = f"{_GAP}{heading} {cell}"
            if line and _width(line + pair) > width:
                yield from _wrapped(line, width)
                line = ""
            line += pair
        yield from _wrapped(line, width)


def _wrapped(line: str, width: int) -> Iterator[tuple[bool, str]]:
    if _width(line) <= width:
        lines = [line] if line else []
    else:
        lines = textwrap.wrap(line, width, subsequent_indent=_GAP * 2, **_WHOLE_WORDS)
    return ((False, each) for each in lines)


def emit_fields(pairs: Iterable[tuple[str, object]]) -> None:
    """Print names and values, one pair a line."""
    for name, value in pairs:
        echo(f" {printable(value)}", lead=name.ljust(11), bold=True)


def local_time(milliseconds: int) -> str:
    """Milliseconds since 1970 as local time, to the second."""
    text = utc(milliseconds)
    if text is None:
        return str(milliseconds)
    return f"{datetime.fromisoformat(text).astimezone():%Y-%m-%d %H:%M:%S}"


class Advance(Protocol):
    """Updates the progress line."""

    def __call__(self, text: str) -> None:
        """Replace the text of the progress line."""


@contextmanager
def progress(lines_every_s: float | None = None) -> Iterator[Advance]:
    """A progress line on stderr. If that is not a terminal: nothing, or a new line so often."""
    if not sys.stderr.isatty():
        throttle = None if lines_every_s is None else Throttle(lines_every_s)
        yield lambda text: say(text) if throttle and throttle.allow() is not None else None
        return
    from rich.console import Console
    from rich.text import Text

    with Console(stderr=True).status("") as status:
        yield lambda text: status.update(Text(printable(text)))
