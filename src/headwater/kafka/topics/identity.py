"""A topic's id, which tells it from a deleted one of the same name."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable
from concurrent.futures import Future
from functools import partial
from typing import Any

from confluent_kafka import KafkaError, KafkaException, TopicCollection, Uuid
from confluent_kafka.admin import AdminClient

from headwater.config import Config
from headwater.errors import HeadwaterError, TerminalError
from headwater.kafka import clients
from headwater.kafka.errors import mapped
from headwater.kafka.health.memory import ReferenceLeak

log = logging.getLogger("headwater.kafka")

_WATCH_S = 2.0
_ASK_S = 3.0
_NO_ID = "AAAAAAAAAAAAAAAAAAAAAA"
"""What the client reports for brokers without topic ids, such as Kafka before 2.8."""
_leak = ReferenceLeak()
"""In ``Admin_c_TopicDescription_to_py``. The client has no other request for ids."""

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
            asked.set_result(_take_id(answer.result()))
        else:
            asked.set_exception(error)
    except Exception as failure:  # noqa: BLE001 - the caller waits without a timeout
        asked.set_exception(failure)


def _take_id(description: Any) -> str:
    """Remove the id from a description that no other code uses."""
    found = str(description.topic_id)
    if type(description.topic_id) is Uuid:
        holder, description.topic_id = [description.topic_id], None
        _leak.free(holder)
    return found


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
