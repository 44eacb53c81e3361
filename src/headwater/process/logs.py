"""Logs without agents' content, for the services and nodes of an encrypted installation.

Any exception may quote a task, a message or a result. So Headwater's log records keep only its type
and its frames, and leave out the arguments that are marked as :class:`~headwater.text.Content`.
"""

from __future__ import annotations

import logging
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from confluent_kafka import KafkaException

from headwater import errors
from headwater.config import Config
from headwater.text import Content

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

_lock = threading.Lock()


class _WithholdingFactory:
    """The process's factory of log records while any of its ``users`` runs. Unlike a filter, it
    applies to all loggers below ``headwater``, whichever handlers they have.
    """

    def __init__(self) -> None:
        self.users = 0
        self.is_installed = False
        self.inner: Callable[..., logging.LogRecord] = logging.LogRecord

    def __call__(self, *args: Any, **options: Any) -> logging.LogRecord:
        record = self.inner(*args, **options)
        if self.users and (record.name or "").partition(".")[0] == "headwater":
            _withhold(record)
        return record


_factory = _WithholdingFactory()


@contextmanager
def withholding_content(config: Config) -> Iterator[None]:
    """If ``config`` has encryption, Headwater logs no content in this process within the block."""
    if config.encryption_key is None:
        yield
        return
    with _lock:
        # Installed once and never removed: another factory may wrap it meanwhile.
        if not _factory.is_installed:
            _factory.inner, _factory.is_installed = logging.getLogRecordFactory(), True
            logging.setLogRecordFactory(_factory)
        _factory.users += 1
    try:
        yield
    finally:
        with _lock:
            _factory.users -= 1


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
    yield from traceback.format_tb(error.__traceback__)
    yield f"{type(error).__name__} {WITHHELD}\n"
