"""Text for records, terminals and logs: foreign text made safe, and messages at a limited rate."""

from __future__ import annotations

import logging
import math
import re
import shlex
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any
from urllib.parse import quote, unquote

TEXT_LENGTH = 1000
"""Characters that a record keeps of such a text, unless a caller allows fewer."""

_MEGABYTE = 1_000_000
_USER_PASSWORD = re.compile(r"(://[^/:]*:)(.*)", re.DOTALL)
"""For an address up to its last ``@``."""
_QUERY_SECRET = re.compile(
    r"([?&;](?=[\w.-]*?(?:pass|pwd|secret|token|key|sig|credential|odbc_connect))"
    r"[\w.-]*+=)([^&]*)",
    re.IGNORECASE,
)


def without_password(url: str) -> str:
    """An address as it may be shown: without the user's password, and secrets in its query."""
    login, at, rest = _QUERY_SECRET.sub(r"\1***", url).rpartition("@")
    return _USER_PASSWORD.sub(r"\1***", login) + at + rest


def hide_passwords(text: str, url: str) -> str:
    """``text`` without the secrets of ``url``, or the parts into which parsers split them."""
    login = _QUERY_SECRET.sub("", url).rpartition("@")[0]
    found = _QUERY_SECRET.findall(url) + _USER_PASSWORD.findall(login)
    parts = {part for _, secret in found for part in (secret, *re.split("[@/:?#]", secret)) if part}
    forms = {form for part in parts for form in (part, quote(part), unquote(part))}
    for form in sorted(forms, key=len, reverse=True):
        text = re.sub(rf"(?:(?<!\w)|(?<=%\w\w)){re.escape(form)}(?!\w)", "***", text)
    return text


def install_hint(extras: str) -> str:
    """How to install extras. Never by the package's name, which on PyPI is not this project."""
    if extras == "streams" and sys.version_info >= (3, 15):
        return "the extra `streams` has no build for Python 3.15; run this service on 3.14"
    return f"run `pip install '.[{extras}]'` in a clone of Headwater"


def clean_text(text: str, length: int = TEXT_LENGTH) -> str:
    r"""``text`` in at most ``length`` characters that can all be encoded: half of an emoji, which a
    model writes that is cut off, becomes ``\ud83d``.
    """
    kept: str = encodable(text[:length])
    return kept if max(len(kept), len(text)) <= length else kept[: length - 1] + "…"


def error_text(error: BaseException, length: int = TEXT_LENGTH) -> str:
    """Type and message of an exception, whatever its own code does when it is asked for them."""
    with suppress(BaseException):
        name, message = type(error).__name__, f"{error}"
        return clean_text(f"{name}: {message}" if message else name, length)
    return "an exception that cannot be shown"


def encodable(value: Any) -> Any:
    """A text, or lists and dictionaries with texts in them, in which all text can be encoded."""
    if isinstance(value, str):
        return value.encode("utf-8", "backslashreplace").decode()
    if isinstance(value, dict):
        return {encodable(key): encodable(each) for key, each in value.items()}
    return [encodable(each) for each in value] if isinstance(value, list) else value


_UNSAFE = re.compile(
    "["
    "\x00-\x1f\x7f-\x9f"  # control characters, escape sequences and line ends among them
    "\u00ad\u061c\u180e\u200b\u200e\u200f\u2060-\u206f\ufeff"  # invisible, some change direction
    "\u2028-\u202e"  # line and paragraph separators, bidirectional overrides
    "\ud800-\udfff"  # halves of characters, which no encoding takes
    "]"
)


def printable(value: object) -> str:
    """A value as one line that cannot steer a terminal: whatever could is written out."""
    return _UNSAFE.sub(_written_out, str(value))


def _written_out(match: re.Match[str]) -> str:
    return match[0].encode("unicode_escape", "surrogatepass").decode("ascii")


def shell_word(word: str) -> str:
    """A word for the shell, without any character that is invisible or controls a terminal."""
    if printable(word) == word:
        return shlex.quote(word)
    data = word.encode(errors="replace")
    return "$'" + "".join(chr(b) if bytes([b]).isalnum() else f"\\{b:03o}" for b in data) + "'"


def shell_line(words: Sequence[str]) -> str:
    """A command for the shell. Keep the words to extend it: only a shell can split it again."""
    return " ".join(map(shell_word, words))


def command_line(
    program: Sequence[str], verb: str, /, *arguments: object, **options: object
) -> str:
    """A command to copy. ``verb`` has fixed words, without quotes or foreign text; ``arguments``
    never count as options, and an option that is True has no value.
    """
    words = [str(each) for each in arguments]
    flags = [
        f"--{name.replace('_', '-')}{'' if value is True else f'={value}'}"
        for name, value in options.items()
    ]
    rest = [*flags, "--", *words] if any(w.startswith("-") for w in words) else [*words, *flags]
    return shell_line([*program, *verb.split(), *rest])


def suggested(verb: str, /, *arguments: object, **options: object) -> str:
    """A :func:`command_line` of ``headwater`` for a message, in backticks."""
    return f"`{command_line(['headwater'], verb, *arguments, **options)}`"


def utc(milliseconds: int) -> str | None:
    """Milliseconds since 1970 as ISO text in UTC; None if out of range."""
    try:
        moment = datetime.fromtimestamp(milliseconds / 1000, UTC)
    except OverflowError, ValueError, OSError:
        return None
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def age(milliseconds: int) -> str:
    """A duration in its largest unit: ``42s``, ``3m``, ``2h``, ``5d``."""
    seconds = max(0, milliseconds) // 1000
    for unit, length_s in (("d", 86_400), ("h", 3600), ("m", 60)):
        if seconds >= length_s:
            return f"{seconds // length_s}{unit}"
    return f"{seconds}s"


def duration(ms: int) -> str:
    """A measured duration: ``42 ms``, ``1.50 s``, ``3.5 min``."""
    if abs(ms) < 1000:
        return f"{ms} ms"
    return f"{ms / 1000:.2f} s" if ms < 120_000 else f"{ms / 60_000:,.1f} min"


def header_wait_s(headers: Any, now_ms: int) -> float | None:
    """How long the headers of an HTTP response ask to wait; None unless they name a positive time.

    Gateways send ``Retry-After: 0`` when they know of no time, so the caller has to back off.
    """
    for name, per_second in (("retry-after-ms", 1000), ("retry-after", 1)):
        with suppress(TypeError, ValueError):
            if 0 < (seconds := float(headers.get(name)) / per_second) < math.inf:
                return seconds
    if (due_s := _http_time_s(headers.get("retry-after"))) is None:
        return None
    seconds = due_s - (_http_time_s(headers.get("date")) or now_ms / 1000)  # by the server's clock
    return seconds if seconds > 0 else None


def _http_time_s(header: str | None) -> float | None:
    from email.utils import parsedate_to_datetime  # slow to import, for every command

    with suppress(TypeError, ValueError, OverflowError):
        moment = parsedate_to_datetime(header or "")
        return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
    return None


def size(size_bytes: int) -> str:
    """A size in bytes, readable: ``1.5 kB``."""
    if size_bytes < 1000:
        return f"{size_bytes} B"
    if size_bytes < _MEGABYTE:
        return f"{size_bytes / 1000:.1f} kB"
    return f"{size_bytes / _MEGABYTE:.1f} MB"


def counted(number: int, what: str) -> str:
    """``1 agent``, ``2 agents``."""
    return f"{number} {what}" if number == 1 else f"{number} {what}s"


class Content(str):
    """A log record's argument that may quote an agent's content, such as the text of an error.
    Services and nodes leave it out if encryption is on.
    """

    __slots__ = ()


FUNCTION_LOG = "headwater.function"
"""The logger of ``ctx.log``."""
START_LOG = "headwater.start"
"""The logger of each service's first line, which commands show without ``-v``."""


class LogFormatter(logging.Formatter):
    """Log lines whose messages cannot steer a terminal, or pass for lines of their own."""

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s: %(message)s")

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        """The line without its traceback."""
        record.message = self._with_agent(record)
        return printable(super().formatMessage(record))

    def _with_agent(self, record: logging.LogRecord) -> str:
        """A line of ``ctx.log`` names its agent, as the node's own lines do."""
        if record.name == FUNCTION_LOG and hasattr(record, "agent_id"):
            return f"agent {record.agent_id}: {record.message}"
        return record.message

    def formatException(self, ei: object) -> str:  # noqa: N802
        """The traceback, whose lines stay."""
        lines = super().formatException(ei).split("\n")  # type: ignore[arg-type]
        return "\n".join(map(printable, lines))


def log_to_stderr() -> None:
    """Log warnings to stderr, unless logging has been set up already."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(LogFormatter())
    logging.basicConfig(level=logging.WARNING, handlers=[handler])


def keep_loggers_enabled() -> None:
    """Exempt Headwater's present loggers from ``disable_existing_loggers``, which ``dictConfig``
    and ``fileConfig`` apply by default. A node's log is the only sign of a failing step.
    """
    for name, logger in list(logging.root.manager.loggerDict.items()):
        is_ours = name.partition(".")[0] == "headwater" and isinstance(logger, logging.Logger)
        if is_ours and "disabled" not in vars(type(logger)):
            never = property(lambda _: False, lambda *_: None)
            logger.__class__ = type("Logger", (type(logger),), {"disabled": never})


class Throttle:
    """Allows one message in ``interval_s`` seconds, and counts the others."""

    __slots__ = ("_clock", "_interval_s", "_next", "_skipped")

    def __init__(self, interval_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._interval_s = interval_s
        self._clock = clock
        self._next = float("-inf")
        self._skipped = 0

    def allow(self) -> int | None:
        """The number of messages suppressed since the last one, or None to suppress this one."""
        now = self._clock()
        if now < self._next:
            self._skipped += 1
            return None
        skipped, self._skipped = self._skipped, 0
        self._next = now + self._interval_s
        return skipped
