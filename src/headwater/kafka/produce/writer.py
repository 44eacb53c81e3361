"""Writes records and waits for their acknowledgements, in transactions or without."""

from __future__ import annotations

import logging
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Any

from confluent_kafka import KafkaError, KafkaException, Message, Producer, TopicPartition

from headwater.config import Config
from headwater.errors import Fenced, HeadwaterError, Unavailable
from headwater.kafka import clients
from headwater.kafka.errors import is_retryable, mapped, to_headwater
from headwater.kafka.headers import with_headers
from headwater.kafka.health.quotas import quota_clause
from headwater.kafka.offsets import offset_of

log = logging.getLogger("headwater.kafka")

_FULL_S = 0.05
_WAIT_S = 0.25
_CONNECT_S = 0.05
_PATIENCES_S = (0.05, 0.1, 0.2)
_GLANCE_S = 0.01
_CLIENT_RETRY_S = 0.5
# What one request takes: the client's batches have up to 1,000,000 bytes.
_REQUEST_BYTES = 950_000
_RECORD_BYTES = 70
"""The most that a record needs in a batch besides key and value."""

Written = Callable[[int], object]
"""Called with the offset of an acknowledged record."""
Headers = Sequence[tuple[str, bytes]] | None


class Writer:
    """The records of one producer. Not for use by two threads."""

    _can_be_fenced = False

    def __init__(self, producer: Producer, timeout_s: float, doing: str = "writing") -> None:
        self.producer = producer
        self._timeout_s = timeout_s
        self._doing = doing
        self._failed: KafkaError | None = None
        self.waiting: Callable[[], object] | None = None
        """Called repeatedly while a caller waits; it may raise."""

    def put(
        self,
        topic: str,
        partition: int,
        key: bytes | None,
        value: bytes | None,
        written: Written | None = None,
        *,
        timestamp_ms: int | None = None,
        headers: Headers = None,
    ) -> None:
        """Send one record; waits while the send buffer is full. ``written`` is called with its
        offset, at the latest by :meth:`settle`.
        """
        options: dict[str, Any] = {} if timestamp_ms is None else {"timestamp": timestamp_ms}
        produce: Callable[..., object] = self.producer.produce
        if headers:
            produce = partial(with_headers, produce)
            options["headers"] = headers
        options["on_delivery"] = partial(self._delivered, written)
        while True:
            try:
                produce(topic, value, key, partition, **options)
            except BufferError:
                self.producer.poll(_FULL_S)
            except KafkaException as error:
                raise self._refusal(error.args[0], f"writing to {topic}") from error
            else:
                return

    def _refusal(self, error: KafkaError, doing: str) -> HeadwaterError:
        return to_headwater(error, doing)

    def check(self) -> None:
        """Raise the first error that was reported, without waiting."""
        self.producer.poll(0)
        if self._failed is not None:
            raise to_headwater(self._failed, self._doing)

    def settle(self) -> None:
        """Wait until all records are acknowledged. Raises the first error, and
        :class:`Unavailable` after the timeout.
        """
        left = self._flush()
        failed, self._failed = self._failed, None  # the next records may succeed
        if failed is not None:
            raise to_headwater(failed, self._doing)
        if left:
            raise Unavailable(
                f"{self._doing}: {left} records not written in {self._timeout_s:g} s"
                + quota_clause()
            )

    def _delivered(self, written: Written | None, error: KafkaError | None, sent: Message) -> None:
        if error is not None:
            self._failed = self._failed or error
        elif written is not None:
            written(offset_of(sent))

    def _flush(self) -> int:
        deadline = time.monotonic() + self._timeout_s
        try:
            with mapped(self._doing):
                while left := int(self.producer.flush(self._step_s)):
                    if time.monotonic() >= deadline:
                        break
                    if self.waiting is not None:
                        self.waiting()
                return left
        except Exception as error:
            # A fenced producer reports that from within a callback: as a bare KafkaError, or as a
            # SystemError without a cause.
            if isinstance(error, KafkaError):
                raise to_headwater(error, self._doing) from error
            if isinstance(error, SystemError):
                raise self._failed_in_callback(error) from error
            raise

    def _failed_in_callback(self, error: SystemError) -> HeadwaterError:
        error.__traceback__ = None  # see _clean_up()
        if self._can_be_fenced:
            return Fenced(f"{self._doing}: another process has taken over")
        return Unavailable(f"{self._doing}: the producer has failed; try again")

    def _clean_up(self, call: Callable[[], object], what: str) -> bool:
        """Abort or close, and return whether it succeeded. Both can fail on a fenced producer.

        The client may never free a callback's error, nor the exception that is being
        handled when it raises. Their frames would keep the producer, and a process can have only
        about a thousand. So the call runs in the handler of an exception without frames.
        """
        try:
            raise RuntimeError
        except RuntimeError as empty:
            empty.__context__ = empty.__traceback__ = None
            try:
                call()
            except (KafkaException, SystemError) as error:  # as in _flush()
                if isinstance(error.__cause__, KeyboardInterrupt | SystemExit):
                    raise error.__cause__ from None
                log.debug("%s: %s failed: %s", self._doing, what, error.with_traceback(None))
                return False
        return True

    @property
    def _step_s(self) -> float:
        """How long one call of the client may take."""
        return self._timeout_s if self.waiting is None else min(_WAIT_S, self._timeout_s)

    def close(self) -> None:
        """Drop what was not sent, and disconnect."""
        self._disconnect(self.producer)

    def _disconnect(self, producer: Producer) -> None:
        producer.purge()
        # A fenced producer warns that it cannot abort. catch_warnings() is not for several threads.
        warnings.filterwarnings("ignore", "Producer .* failed during close", RuntimeWarning)
        self._clean_up(producer.close, "closing")


def open_writer(
    config: Config, doing: str, timeout: timedelta | None = None, **properties: Any
) -> Writer:
    """A writer with its own producer, which has these ``properties``. Its errors begin with
    ``doing``. It waits for acknowledgements for ``timeout``, by default the send timeout.
    """
    timeout_s = (timeout or config.send_timeout).total_seconds()
    return Writer(clients.producer(config, **properties), timeout_s, doing)


class OnDemandWriter:
    """A writer that ``make`` provides at the first write, and again after a failed one: its
    producer may refuse every record by then, or still report on earlier ones. For one thread at a
    time.
    """

    def __init__(self, make: Callable[[], Writer]) -> None:
        self._make = make
        self._writer: Writer | None = None

    def connect(self) -> Writer:
        """The present writer."""
        if self._writer is None:
            self._writer = self._make()
        return self._writer

    def write(
        self, topic: str, partition: int, records: Iterable[tuple[bytes | None, bytes | None]]
    ) -> tuple[int, ...]:
        """Write keys and values, and return their offsets once all are acknowledged."""
        writer, offsets = self.connect(), list[int]()
        try:
            for key, value in records:
                writer.put(topic, partition, key, value, offsets.append)
            writer.settle()
        except BaseException:
            self.close()
            raise
        return tuple(sorted(offsets))

    def close(self) -> None:
        """Disconnect, until the next write."""
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.close()


class TransactionalWriter(Writer):
    """Records that count together, once they are committed. ``make`` makes a producer, always with
    the same transactional id.

    No more wait to be sent than one request takes. librdkafka has one request at a time on its way
    to a partition, and while others wait for that, its thread polls without a pause.
    """

    _can_be_fenced = True

    def __init__(
        self, make: Callable[[], Producer], timeout_s: float, doing: str = "writing"
    ) -> None:
        super().__init__(make(), timeout_s, doing)
        self._make = make
        self._open = False
        self._waiting_bytes = 0
        self._unsettled: HeadwaterError | None = None

    def put(
        self,
        topic: str,
        partition: int,
        key: bytes | None,
        value: bytes | None,
        written: Written | None = None,
        **options: Any,
    ) -> None:
        """As :meth:`Writer.put`; first waits for the records before if the request is full."""
        size = len(key or b"") + len(value or b"") + _RECORD_BYTES
        if self._waiting_bytes + size > _REQUEST_BYTES:
            self.settle()
        self._waiting_bytes += size
        super().put(topic, partition, key, value, written, **options)

    def _refusal(self, error: KafkaError, doing: str) -> HeadwaterError:
        if error.code() == KafkaError._FATAL:
            # produce() does not name the cause, such as a takeover; the calls for transactions do.
            try:
                self.producer.begin_transaction()
            except KafkaException as cause:
                error = cause.args[0]
        return to_headwater(error, doing)

    def settle(self) -> None:
        """Wait until all records are acknowledged. After an error, it can only abort."""
        if self._unsettled is not None:
            raise self._unsettled
        try:
            super().settle()
        except HeadwaterError as error:
            self._unsettled = error
            raise
        self._waiting_bytes = 0

    def take_over(self, topic: str) -> None:
        """Initialise the transactional id: fences every other producer with it, and aborts its
        transaction. What was decided before is final afterwards. ``topic`` is one that it writes.

        While the coordinator aborts, it asks the client to retry, which librdkafka does only after
        half a second. The same holds while it knows no broker. So let the client connect first, and
        if it has to retry, replace it by a new one that asks at once. Asking takes about
        as many round trips as connecting, so a slow broker gets no more clients than a fast one.
        """
        asking_s = 2 * self._connect(self.producer, topic)
        for patience_s in _PATIENCES_S if asking_s < _CLIENT_RETRY_S else ():
            if self._is_initialised(patience_s + asking_s):
                return
            spare = self._make()
            self._connect(spare, topic)
            if self._is_initialised(_GLANCE_S):
                return
            # The first producer keeps asking until it is closed, and would fence this one.
            first, self.producer = self.producer, spare
            self._disconnect(first)
        self._retry(lambda: self.producer.init_transactions(self._step_s), "taking over")

    def _is_initialised(self, patience_s: float) -> bool:
        try:
            self.producer.init_transactions(patience_s)
        except KafkaException as error:
            cause: KafkaError = error.args[0]
            if not is_retryable(cause):
                raise to_headwater(cause, f"{self._doing}: taking over") from error
            return False
        return True

    def _connect(self, producer: Producer, topic: str) -> float:
        """Returns how long the brokers took."""
        began_s = time.monotonic()
        try:
            producer.list_topics(topic, timeout=self._timeout_s)
        except KafkaException as error:
            if not is_retryable(error.args[0]):
                raise to_headwater(error.args[0], f"{self._doing}: taking over") from error
            log.debug("%s: not connected yet: %s", self._doing, error)
        took_s = time.monotonic() - began_s
        time.sleep(_CONNECT_S)
        return took_s

    def refusal_of(self, topic: str) -> HeadwaterError | None:
        """The error in a topic's metadata, if any. Raises if no broker answers."""
        doing = f"looking up {topic}"
        with mapped(doing):
            error = self.producer.list_topics(topic, timeout=self._timeout_s).topics[topic].error
        return None if error is None else to_headwater(error, doing)

    def begin(self) -> None:
        """Begin a transaction."""
        with mapped(f"{self._doing}: beginning a transaction"):
            self.producer.begin_transaction()
        self._open = True

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Commit everything that is written in the block, or abort if it raises."""
        self.begin()
        try:
            yield
            self.commit()
        except BaseException:
            self.abort()
            raise

    def add_offsets(self, offsets: list[TopicPartition], group: object) -> None:
        """Commit offsets of a consumer group with the transaction; ``group`` is the metadata of the
        consumer that read up to them.
        """
        self._retry(
            lambda: self.producer.send_offsets_to_transaction(offsets, group, self._step_s),
            "committing the offsets of its input",
        )

    def commit(self) -> None:
        """Commit the transaction. Raises :class:`Fenced` once another process has taken over."""
        self.settle()  # librdkafka would commit without a record that it reported without an offset
        self._retry(lambda: self.producer.commit_transaction(self._step_s), "committing")
        self._open = False

    def abort(self) -> bool:
        """Abort the transaction, if one is open. False where this fails: a successor does it, and
        this writer can only be closed.
        """
        self._failed = self._unsettled = None
        if not self._open:
            return True
        self._open = False
        # This also discards queued records. After a purge() the next transaction would fail,
        # because the sequence numbers of the purged records are missing.
        if not self._clean_up(lambda: self.producer.abort_transaction(self._timeout_s), "aborting"):
            return False
        self._failed = None
        return True

    def close(self) -> None:
        """Abort what is open, and disconnect."""
        self.abort()
        super().close()

    def _retry(self, call: Callable[[], Any], what: str) -> None:
        """Repeat a call while its transaction can still succeed, up to the timeout."""
        deadline = time.monotonic() + self._timeout_s
        while True:
            try:
                call()
            except KafkaException as error:
                cause: KafkaError = error.args[0]
                again = cause.retriable() and not cause.txn_requires_abort()
                if not again or time.monotonic() > deadline:
                    raise to_headwater(cause, f"{self._doing}: {what}") from error
                if self.waiting is not None:
                    self.waiting()
            except SystemError as error:  # as in _flush()
                raise self._failed_in_callback(error) from error
            else:
                return


def take_over_id(
    config: Config,
    name: str,
    topic: str,
    doing: str,
    waiting: Callable[[], object] | None = None,
    **properties: Any,
) -> TransactionalWriter:
    """A writer that has taken over the transactional id ``name``. ``topic`` is one that it writes,
    without the prefix; ``properties`` are the producer's.
    """
    make = partial(clients.producer, config, transactional_id=name, **properties)
    writer = TransactionalWriter(make, config.send_timeout.total_seconds(), doing)
    writer.waiting = waiting
    try:
        writer.take_over(config.topic(topic))
    except BaseException:
        writer.close()
        raise
    return writer
