"""Detection of a Kafka client that has lost all brokers for good.

While every broker is fenced, as in a restart of the whole cluster or after a pause of the only
broker, metadata responses list none. librdkafka then forgets all brokers, the bootstrap servers
included, and does not always bootstrap again (confluentinc/librdkafka#5301). To its owner that
looks like an outage without end. Only a new client helps.

So the owner of a long-lived client either discards it after a failed request, or uses this check,
which usually finds it within 20 s of the brokers' return.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from contextlib import suppress
from inspect import isbuiltin
from typing import Any

from confluent_kafka import KafkaError, KafkaException

from headwater.errors import HeadwaterError
from headwater.kafka.health.memory import ReferenceLeak

log = logging.getLogger("headwater.kafka")

_EVERY_S = 10.0
_SUSPECT_EVERY_S = 2.0
_WITNESS_S = 20.0
"""A new client gets so long to connect. The brokers' return may strand it, too."""
_ASK_S = 0.02
_CONFIRMATIONS = 3
"""More than one, because a client that backs off may reconnect later than a new one."""
_leak = ReferenceLeak()
"""In each error that the client raises. The check of an idle client usually ends with one."""


class StrandedCheck:
    """Tells a stranded client from an outage: a new client, from ``connect``, reaches a broker,
    and this one does not. ``topic`` is any that both may describe.
    """

    def __init__(self, connect: Callable[[], Any], topic: str) -> None:
        self._connect = connect
        self._topic = topic
        self.reset()

    def reset(self) -> None:
        """The client works, or has ended."""
        self._due_s = time.monotonic() + _EVERY_S
        self._witness: Any = None
        self._witness_until_s = -math.inf
        self._confirmed = 0

    def finds(self, client: Any) -> bool:
        """Whether ``client`` has to be replaced. Call this while it makes no progress; it asks
        only every few seconds, and waits for milliseconds.
        """
        now_s = time.monotonic()
        if now_s < self._due_s:
            return False
        self._due_s = now_s + _SUSPECT_EVERY_S
        witness = self._witness
        if self._is_connected(client):
            self.reset()
        elif witness is not None and self._is_connected(witness):
            self._confirmed += 1
        elif self._confirmed:  # it may be stranded, too
            self.reset()
        elif now_s >= self._witness_until_s:
            with suppress(HeadwaterError):
                self._witness, self._witness_until_s = self._connect(), now_s + _WITNESS_S
        if self._confirmed < _CONFIRMATIONS:
            return False
        self.reset()
        log.warning("a Kafka client does not reconnect although brokers answer; replacing it")
        return True

    def _is_connected(self, client: Any) -> bool:
        try:
            client.list_topics(self._topic, timeout=_ASK_S)
        except KafkaException as error:  # after a timeout, the request was at least sent
            code = error.args[0].code()
            if isbuiltin(client.list_topics):  # a wrapper may still use the error
                holder, error.args = [error.args[0]], ()
                _leak.free(holder)
            return bool(code != KafkaError._TRANSPORT)
        return True
