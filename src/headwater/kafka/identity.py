"""A topic's id, which tells it from a deleted one of the same name."""

from __future__ import annotations

import ctypes
import logging
import sys
import time
from collections.abc import Iterable
from concurrent.futures import Future
from functools import partial
from typing import Any

import confluent_kafka
from confluent_kafka import KafkaError, KafkaException, TopicCollection, Uuid
from confluent_kafka.admin import AdminClient

from headwater.config import Config
from headwater.errors import HeadwaterError, TerminalError
from headwater.kafka import clients
from headwater.kafka.errors import mapped

log = logging.getLogger("headwater.kafka")

_WATCH_S = 2.0
_ASK_S = 3.0
_NO_ID = "AAAAAAAAAAAAAAAAAAAAAA"
"""What the client reports for brokers without topic ids, such as Kafka before 2.8."""
_LEAKING_RELEASES = ("2.14.2", "2.15.0", "2.15.1", "2.16.0", "2.16.1", "2.16.2")

AskedIds = dict[str, Future[str]]


def topic_id(config: Config, name: str) -> str | None:
    """The id of one of Headwater's topics; None if it does not exist."""
    admin = clients.admin(config)  # must outlive the request
    try:
        return id_by_full_name(admin, config, config.topic(name))
    finally:
        del admin  # an error's traceback would keep it, and its threads, until a collection


def id_by_full_name(admin: AdminClient, config: Config, topic: str) -> str | None:
    """The id of any topic; None if it does not exist."""
    return told_id(_ask(admin, config, topic), topic)


def ask_ids(admin: AdminClient, config: Config, topics: Iterable[str]) -> AskedIds:
    """Send one request for the ids of some topics, by their full names."""
    with mapped(f"asking for the ids of topics {config.prefix}*"):
        return _describe(admin, list(topics), _ASK_S)


def told_ids(asked: AskedIds) -> dict[str, str | None]:
    """Wait for the ids: None for a topic that does not exist, empty if the brokers give none."""
    ids: dict[str, str | None] = {}
    for topic, answer in asked.items():
        try:
            found = told_id(answer, topic)
        except TerminalError as error:  # they do not support the request, or do not allow it
            log.debug("%s", error)
            found = _NO_ID
        ids[topic] = "" if found == _NO_ID else found
    return ids


def _ask(admin: AdminClient, config: Config, topic: str) -> Future[str]:
    timeout_s = config.read_timeout.total_seconds()
    with mapped(f"asking for the id of {topic}"):
        return _describe(admin, [topic], timeout_s)[topic]


def _describe(admin: AdminClient, topics: list[str], timeout_s: float) -> AskedIds:
    """Callbacks take the answers, so that the ids of abandoned requests are freed too."""
    described = admin.describe_topics(TopicCollection(topics), request_timeout=timeout_s)
    asked: AskedIds = {topic: Future() for topic in described}
    for topic, answer in described.items():
        answer.add_done_callback(partial(_pass_id, asked[topic]))
    return asked


def _pass_id(asked: Future[str], answer: Future[Any]) -> None:
    try:
        if (error := answer.exception()) is None:
            asked.set_result(_leak.take_id(answer.result()))
        else:
            asked.set_exception(error)
    except Exception as failure:  # noqa: BLE001 - the caller waits without a timeout
        asked.set_exception(failure)


class _IdLeak:
    """confluent-kafka keeps a reference to each id that it returns (in
    ``Admin_c_TopicDescription_to_py``), and has no other request for ids. This drops that
    reference, but only in releases known to leak it: a count cannot tell a leaked reference from
    one in use. One answer without it shows a patched build, whose ids are left alone from then on.
    """

    def __init__(self, release: str) -> None:
        self.is_present = release in _LEAKING_RELEASES and sys.implementation.name == "cpython"

    def take_id(self, description: Any) -> str:
        """Remove the id from a description that no other code uses."""
        found, control = description.topic_id, Uuid(0, 0)
        if self.is_present and type(found) is Uuid:
            description.topic_id = None
            surplus = sys.getrefcount(found) - sys.getrefcount(control)
            if surplus <= 0:
                self.is_present = False
            elif surplus == 1:
                ctypes.pythonapi.Py_DecRef(ctypes.py_object(found))
        return str(found)


_leak = _IdLeak(str(confluent_kafka.__version__))


def told_id(asked: Future[str], topic: str) -> str | None:
    """Wait for one id; None if the topic does not exist."""
    with mapped(f"asking for the id of {topic}"):
        try:
            return asked.result()
        except KafkaException as error:
            if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                raise
    return None


class TopicWatch:
    """Notices that a topic was deleted and created again. A consumer does not, if the new one has
    grown past its position. Create it before the first read. For one thread.
    """

    def __init__(self, config: Config, name: str) -> None:
        self._config, self._topic = config, config.topic(name)
        self._admin = clients.LastingAdmin(config)
        self._last = id_by_full_name(self._admin.client, config, self._topic)
        self._seen = {self._last}
        """A broker that lags may report an earlier id again."""
        self._asked: Future[str] | None = None
        self._due_s = time.monotonic() + _WATCH_S

    def is_replaced(self) -> bool:
        """Whether there is a new topic since the last call. Asks every few seconds, and does not
        wait for the answer.
        """
        try:
            if self._asked is None and time.monotonic() >= self._due_s:
                self._due_s = time.monotonic() + _WATCH_S
                self._asked = _ask(self._admin.client, self._config, self._topic)
            if self._asked is None or not self._asked.done():
                return False
            asked, self._asked = self._asked, None
            found = told_id(asked, self._topic)
        except HeadwaterError as error:
            log.debug("%s", error)
            self._admin.close()  # it may be stranded
            return False
        if found is None and self._last is not None:
            log.warning("%s does not exist; waiting until it is created again", self._topic)
        is_new, self._last = found is not None and found not in self._seen, found
        self._seen.add(found)
        return is_new

    def close(self) -> None:
        """Disconnect."""
        self._asked, self._due_s = None, float("inf")
        self._admin.close()
