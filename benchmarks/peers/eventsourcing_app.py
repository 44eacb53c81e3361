"""``eventsourcing`` on PostgreSQL, as a store of :mod:`benchmarks.edits_appends`.

The settings are ``url``, ``snapshot_interval``, and ``tuned``, which replaces the defaults by
MessagePack and by inserts through a database function.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any
from urllib.parse import urlsplit
from uuid import UUID

from eventsourcing.application import Application
from eventsourcing.domain import Aggregate, event
from eventsourcing.persistence import Transcoder


class Chat(Aggregate):
    """A conversation, whose name is a UUID."""

    def __init__(self, name: str, messages: list[Any]) -> None:
        self.messages = list(messages)

    @staticmethod
    def create_id(name: str) -> UUID:
        """The aggregate's id."""
        return UUID(name)

    @event("Appended")
    def append(self, message: Any) -> None:
        """Add one message."""
        self.messages.append(message)


class MessagePackTranscoder(Transcoder):
    """Several times as fast as the default, which uses the standard library's JSON."""

    def __init__(self) -> None:
        from msgspec import msgpack  # the default settings do not pay for this import

        self._encoder, self._decoder = msgpack.Encoder(), msgpack.Decoder()

    def encode(self, obj: Any) -> bytes:
        """An event's or a snapshot's fields as bytes."""
        return self._encoder.encode(obj)

    def decode(self, data: bytes) -> Any:
        """The reverse of `encode`."""
        return self._decoder.decode(data)


def _application(settings: dict[str, Any], connections: int, *, creates_tables: bool) -> Any:
    class Chats(Application[UUID]):
        name = "tuned" if settings["tuned"] else "defaults"
        snapshotting_intervals = {Chat: settings["snapshot_interval"]}  # noqa: RUF012

    url = urlsplit(settings["url"])
    environment = {
        "PERSISTENCE_MODULE": "eventsourcing.postgres",
        "POSTGRES_DBNAME": url.path.lstrip("/"),
        "POSTGRES_HOST": url.hostname,
        "POSTGRES_PORT": str(url.port),
        "POSTGRES_USER": url.username,
        "POSTGRES_PASSWORD": url.password,
        "POSTGRES_POOL_SIZE": str(connections),
        "CREATE_TABLE": "yes" if creates_tables else "no",
    }
    if settings["tuned"]:
        environment["TRANSCODER_TOPIC"] = f"{__name__}:{MessagePackTranscoder.__name__}"
        environment["POSTGRES_ENABLE_DB_FUNCTIONS"] = "yes"
    return Chats(environment)


def _append(application: Any, chat: Chat, message: Any) -> None:
    chat.append(message)
    application.save(chat)


@contextmanager
def conversations(
    settings: dict[str, Any], names: Sequence[str], messages: list[Any]
) -> Iterator[list[Callable[[Any], None]]]:
    """A connection for each conversation. The aggregates stay in memory, so no change reads."""
    with _application(settings, len(names), creates_tables=True) as application:
        chats = [Chat(name, messages) for name in names]
        for chat in chats:
            application.save(chat)
            application.take_snapshot(chat.id)
        yield [partial(_append, application, chat) for chat in chats]


@contextmanager
def loaded(settings: dict[str, Any], name: str) -> Iterator[Sequence[Any]]:
    """The last snapshot, and the events after it."""
    with _application(settings, 1, creates_tables=False) as application:
        yield application.repository.get(UUID(name)).messages
