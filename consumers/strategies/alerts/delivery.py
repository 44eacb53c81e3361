"""Delivers notifications in the background, and retries those that fail.

A delivery succeeds only with a 2xx status or exit code 0. Redirects are not followed, and a command
may run for 10 s. A failed delivery is retried for 12 hours, at intervals that grow from 1 s to 60
s. Up to 1,000 notifications wait for each receiver. After a 429 or a ``Retry-After``, delivery
pauses for the requested time, between a second and an hour, or else for 10 s. If an instance dies,
the next one delivers the rest, so a duplicate is possible.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from headwater.concurrency.clock import back_off
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.config import Config
from headwater.errors import HeadwaterError
from headwater.fleet.records import Escalation

from .notifiers import Notifier, RateLimited, outgoing

log = logging.getLogger("headwater.strategies")

RETRY_FOR_S = 12 * 3600.0
REPEAT_S = 60.0
"""How often alerts are sent again to notifiers that let them expire, or lose them at a restart."""
# The first and the longest pause between two attempts at a delivery.
_FIRST_S = 1.0
_LONGEST_S = 60.0
_MOST_WAITING = 1000
_CLOSE_S = 3.0

OnDelivery = Callable[[Escalation, Notifier, str], None]
"""Called with an empty string after a delivery, and with the error if the first attempt fails."""


@dataclass(slots=True, eq=False)
class QueuedNotification:
    """A notification that waits for its delivery."""

    escalation: Escalation
    queued_s: float
    due_s: float
    attempts: int = 0
    tried: threading.Event = field(default_factory=threading.Event)
    """Set after the first attempt, or when the receiver has asked for a pause."""


class DeliveryQueue:
    """The notifications of one notifier. Thread-safe.

    The notifications of one escalation arrive in order. A refused notification does not delay other
    escalations, unless the receiver asks for a pause.

    ``config`` decides whether the notifier gets free text, even if the application supplied the
    notifier.
    """

    def __init__(
        self,
        notifier: Notifier,
        on_delivery: OnDelivery = lambda *_: None,
        config: Config | None = None,
    ) -> None:
        self._config = config
        self.notifier = notifier
        self._on_delivery = on_delivery
        self._changed = threading.Condition()
        self._waiting: list[QueuedNotification] = []
        self._loops = LoopThreads(prefix="")
        self._closed = False
        self._spaced_until_s = float("-inf")
        """The end of the notifier's ``spacing_s`` after the last attempt."""
        self._paused_until_s = float("-inf")
        """The end of the pause that the receiver has asked for."""

    def __len__(self) -> int:
        return len(self._waiting)

    def put(self, escalation: Escalation) -> QueuedNotification:
        """Queue a notification, unless the same one still waits."""
        with self._changed:
            for waiting in self._waiting:
                if waiting.escalation == escalation:
                    return waiting
            if len(self._waiting) >= _MOST_WAITING:
                self._drop(self._waiting[0])
            delivery = QueuedNotification(
                escalation, queued_s=time.monotonic(), due_s=time.monotonic()
            )
            self._waiting.append(delivery)
            if self._paused_until_s > delivery.queued_s:
                delivery.tried.set()
            self._changed.notify_all()
            self._loops.on_demand("notifier", self._run, Restart(), self._changed)
            return delivery

    def close(self) -> None:
        """Stop retrying, and wait a few seconds for the first attempts that are still due."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._loops.join(_CLOSE_S)

    def _run(self, _: threading.Event) -> None:
        while (delivery := self._next()) is not None:
            problem = self._attempt(delivery.escalation)
            delivery.attempts += 1
            try:
                if not problem or delivery.attempts == 1:
                    self._on_delivery(delivery.escalation, self.notifier, problem)
            finally:  # or a bug in the callback would repeat the notification without end
                self._conclude(delivery, problem)

    def _conclude(self, delivery: QueuedNotification, problem: str) -> None:
        """After an attempt, remove the notification, or schedule its retry."""
        with self._changed:
            self._spaced_until_s = time.monotonic() + getattr(self.notifier, "spacing_s", 0.0)
            delivery.due_s = time.monotonic() + back_off(delivery.attempts, _FIRST_S, _LONGEST_S)
            if not problem:
                self._remove(delivery)
            elif delivery.due_s > delivery.queued_s + RETRY_FOR_S:
                self._drop(delivery)
        delivery.tried.set()

    def _next(self) -> QueuedNotification | None:
        """Wait until a notification is due. Returns None if there is nothing more to send."""
        with self._changed:
            while self._waiting:
                # Only the oldest notification of each escalation may be sent, to keep their order.
                oldest = {
                    waiting.escalation.failure_id: waiting for waiting in reversed(self._waiting)
                }
                delivery = min(oldest.values(), key=lambda waiting: waiting.due_s)
                if self._closed and (delivery.attempts or self._paused_until_s > time.monotonic()):
                    break  # a closed queue makes only first attempts, and waits for no pause
                due_s = max(delivery.due_s, self._spaced_until_s, self._paused_until_s)
                left_s = due_s - time.monotonic()
                if left_s <= 0:
                    return delivery
                self._changed.wait(left_s)
            return None

    def _attempt(self, escalation: Escalation) -> str:
        """Call the notifier once. Returns the problem, or an empty string on success."""
        try:
            self.notifier.notify(outgoing(escalation, self._config))
        except HeadwaterError as error:
            log.error("escalation %s not delivered, retrying: %s", escalation.failure_id, error)
            if isinstance(error, RateLimited):
                self._pause(error.pause_s)
            return str(error)
        except Exception as error:
            log.exception("notifier %s failed", self.notifier.name)
            return f"{self.notifier.name}: {type(error).__name__}"
        return ""

    def _pause(self, pause_s: float) -> None:
        with self._changed:
            self._paused_until_s = time.monotonic() + pause_s
            for waiting in self._waiting:  # no recovery waits for the pause's end
                waiting.tried.set()

    def _remove(self, delivery: QueuedNotification) -> None:
        self._waiting = [waiting for waiting in self._waiting if waiting is not delivery]

    def _drop(self, delivery: QueuedNotification) -> None:
        failure_id = delivery.escalation.failure_id
        log.error("escalation %s: gave up delivering it to %s", failure_id, self.notifier.name)
        self._remove(delivery)


def await_attempts(deliveries: Iterable[QueuedNotification], timeout_s: float) -> None:
    """Wait until each delivery was tried once, for at most ``timeout_s`` in total."""
    deadline_s = time.monotonic() + timeout_s
    for delivery in deliveries:
        delivery.tried.wait(max(0.0, deadline_s - time.monotonic()))


class DeliveryReceipts:
    """Which version of each escalation each notifier has received, so that another instance can
    deliver the rest.

    A receipt is the key of a tombstone in ``escalations``: other readers ignore it, and Kafka
    deletes it after a day.
    """

    _MARK = "!notified"
    _MOST_RECEIPTS = 100_000

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._updated_at: dict[tuple[str, str], str] = {}
        """The version that was received last, by failure id and name of the notifier."""

    def key(self, escalation: Escalation, notifier: Notifier) -> str:
        """The receipt of a delivery."""
        return f"{self._MARK}|{escalation.updated_at}|{escalation.failure_id}|{notifier.name}"

    def take(self, key: str) -> None:
        """Register the key of a tombstone, if it is a receipt."""
        parts = key.split("|", 3)
        if len(parts) != 4 or parts[0] != self._MARK:
            return
        _, updated_at, failure_id, notifier_name = parts
        with self._lock:
            self._updated_at[failure_id, notifier_name] = updated_at
            if len(self._updated_at) > self._MOST_RECEIPTS:
                oldest = next(iter(self._updated_at))
                del self._updated_at[oldest]

    def has(self, escalation: Escalation, notifier: Notifier, *, any_version: bool = False) -> bool:
        """Whether the notifier has received this version of the escalation, which ``updated_at``
        identifies, or with ``any_version`` any of them.
        """
        received = self._updated_at.get((escalation.failure_id, notifier.name))
        if received is None:
            return False
        return any_version or received == str(escalation.updated_at)
