"""Logs without agents' content, for the services and nodes of an encrypted installation.

Any exception may quote a task, a message or a result. So Headwater's log records keep only its type
and its frames, and leave out the arguments that are marked as
:class:`~headwater.diagnostics.text.Content`. The same goes for what Python reports by itself:
errors of tasks, threads and finalizers, and warnings.

The text of those reports is not stored anywhere, so catch the errors that you need to read.

Ids, offsets, and Headwater's own errors about brokers, settings and damage are still logged. The
filter does not cover the application's loggers and child processes, programs that only call
``connect()``, alerts to a webhook or command, or the output of commands, including a
``HeadwaterError`` that ends a service.
"""

from __future__ import annotations

import logging
import re
import sys
import threading
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from confluent_kafka import KafkaException

from headwater import errors
from headwater.concurrency.locks import SafeLock
from headwater.config import Config
from headwater.diagnostics.text import Content, error_text, printable
from headwater.process import startup

log = logging.getLogger("headwater.python")

WITHHELD = "(text withheld: encryption is on)"

_ABOUT_INFRASTRUCTURE = (
    KafkaException,
    errors.RetryableError,
    errors.ConfigError,
    errors.CorruptData,
    errors.UnsupportedFormat,
    errors.AgentNotFound,
    errors.Fenced,
    errors.SessionClosed,
)
"""Errors whose texts have only ids, offsets and addresses, and which operators need."""

_RUNTIME_LOGGERS = frozenset({"asyncio", "concurrent.futures", "py.warnings"})
"""They report on code that has logged nothing, and quote its tasks, arguments and errors."""
_WITHOUT_CONTENT = re.compile(
    r"\w*(Task|Future) exception was never retrieved|Task was destroyed but it is pending"
    r"|Exception in callback|Unclosed (client session|connector)"
    r"|coroutine '[\w.<>]+' was never awaited"
)
"""The beginnings of their usual messages."""

_lock = SafeLock()


class _WithholdingFactory:
    """The process's factory of log records while any of its ``users`` runs. Unlike a filter, it
    applies to all loggers below ``headwater``, whichever handlers they have.
    """

    def __init__(self) -> None:
        self.users = 0
        self.is_installed = False
        self.inner: Callable[..., logging.LogRecord] = logging.LogRecord
        self.former_hooks: list[tuple[object, str, object]] = []

    def __call__(self, *args: Any, **options: Any) -> logging.LogRecord:
        record = self.inner(*args, **options)
        if self.users and (record.name or "").partition(".")[0] == "headwater":
            _withhold(record)
        elif self.users and record.name in _RUNTIME_LOGGERS:
            _withhold_all(record)
        return record


_factory = _WithholdingFactory()


@contextmanager
def withholding_content(config: Config) -> Iterator[None]:
    """If ``config`` has encryption, Headwater logs no content in this process within the block.
    In its own programs that lasts until the exit, when Python reports the tasks that are left.
    """
    if config.encryption_key is None:
        yield
        return
    with _lock:
        # Installed once and never removed: another factory may wrap it meanwhile.
        if not _factory.is_installed:
            _factory.inner, _factory.is_installed = logging.getLogRecordFactory(), True
            logging.setLogRecordFactory(_factory)
        if not _factory.users:
            _factory.former_hooks = [(of, name, getattr(of, name)) for of, name, _ in _HOOKS]
            for hook in _HOOKS:
                setattr(*hook)
        _factory.users += 1
    try:
        yield
    finally:
        with _lock:
            if not startup.is_own_program.is_set():
                _factory.users -= 1
            if not _factory.users:
                for hook in _factory.former_hooks:
                    setattr(*hook)


def shown_error(error: BaseException) -> str:
    """The type and text of an exception for standard error; no text while content is withheld."""
    return printable(f"{type(error).__name__} {WITHHELD}" if _factory.users else error_text(error))


def _log_uncaught(kind: object, error: BaseException, frames: object) -> None:
    log.critical("uncaught exception", exc_info=error)


def _log_thread_error(failed: threading.ExceptHookArgs) -> None:
    if failed.exc_type is not SystemExit:
        log.error("uncaught exception in a thread", exc_info=failed.exc_value)


def _log_unraisable(failed: sys.UnraisableHookArgs) -> None:
    log.error("ignored exception in a finalizer or callback", exc_info=failed.exc_value)


def _log_warning(
    message: object, category: type, filename: str, lineno: int, *_: object, **__: object
) -> None:
    log.warning("%s:%s: %s: %s", filename, lineno, category.__name__, _beginning(message))


_HOOKS: list[tuple[object, str, object]] = [
    (sys, "excepthook", _log_uncaught),
    (sys, "unraisablehook", _log_unraisable),
    (threading, "excepthook", _log_thread_error),
    (warnings, "showwarning", _log_warning),
]


def _beginning(message: object) -> str:
    found = _WITHOUT_CONTENT.match(str(message))
    return f"{found[0]} {WITHHELD}" if found else WITHHELD


def _withhold_all(record: logging.LogRecord) -> None:
    """For a logger that marks no content. Without arguments, its message is formatted already."""
    if record.args and isinstance(record.args, tuple):
        record.args = tuple(a if isinstance(a, int | float) else WITHHELD for a in record.args)
    else:
        record.msg, record.args = _beginning(record.msg), ()
    _withhold(record)


def _withhold(record: logging.LogRecord) -> None:
    if isinstance(record.args, tuple):
        record.args = tuple(map(_loggable, record.args))
    if record.exc_info and (error := record.exc_info[1]) is not None:
        record.exc_info, record.exc_text = None, "".join(_traceback(error, set())).rstrip()


def _loggable(value: object) -> object:
    if isinstance(value, Content):
        return WITHHELD
    if isinstance(value, BaseException) and not _is_about_infrastructure(value):
        return f"{type(value).__name__} {WITHHELD}"
    return value


def _is_about_infrastructure(error: BaseException) -> bool:
    return isinstance(error, _ABOUT_INFRASTRUCTURE) and not isinstance(error, errors.CodeMismatch)


def _traceback(error: BaseException, seen: set[int]) -> Iterator[str]:
    """Frames and types of an exception, after those of its causes. It has no text at all: the
    application's code may raise any of Headwater's errors.
    """
    seen.add(id(error))
    cause = error.__cause__ if error.__suppress_context__ else error.__context__
    for each in (cause, *(error.exceptions if isinstance(error, BaseExceptionGroup) else ())):
        if each is not None and id(each) not in seen:
            yield from _traceback(each, seen)
            yield "\nThis exception led to the following one:\n\n"
    yield "Traceback (most recent call last):\n"
    # Formatters do not change this text. It has no source lines: a model may have written the code.
    frames = [
        (printable(frame.f_code.co_filename), number, printable(frame.f_code.co_name), "")
        for frame, number in traceback.walk_tb(error.__traceback__)
    ]
    yield from traceback.StackSummary.from_list(frames).format()
    yield f"{printable(type(error).__name__)} {WITHHELD}\n"
