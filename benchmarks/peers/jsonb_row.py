"""A row of JSONB for each conversation, as a store of :mod:`benchmarks.edits_appends`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import psycopg
from psycopg.types.json import Jsonb

_CREATE = "CREATE TABLE IF NOT EXISTS conversations (name text PRIMARY KEY, messages jsonb)"
_APPEND = "UPDATE conversations SET messages = messages || %s WHERE name = %s"


def _append(db: psycopg.Connection, name: str, message: Any) -> None:
    db.execute(_APPEND, (Jsonb([message]), name), prepare=True)


@contextmanager
def conversations(
    settings: dict[str, Any], names: Sequence[str], messages: list[Any]
) -> Iterator[list[Callable[[Any], None]]]:
    """A connection for each conversation. The server appends, so only the message is sent."""
    with ExitStack() as stack:
        appends: list[Callable[[Any], None]] = []
        for name in names:
            db = stack.enter_context(psycopg.connect(settings["url"], autocommit=True))
            db.execute(_CREATE)
            db.execute("INSERT INTO conversations VALUES (%s, %s)", (name, Jsonb(messages)))
            appends.append(partial(_append, db, name))
        yield appends


@contextmanager
def loaded(settings: dict[str, Any], name: str) -> Iterator[Sequence[Any]]:
    """The whole row."""
    with psycopg.connect(settings["url"], autocommit=True) as db:
        ((messages,),) = db.execute("SELECT messages FROM conversations WHERE name = %s", (name,))
        yield messages
