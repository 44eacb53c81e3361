"""The delivery report of one record."""

from __future__ import annotations

from confluent_kafka import KafkaError, Message

from headwater.errors import HeadwaterError
from headwater.kafka.errors import to_headwater
from headwater.kafka.offsets import offset_of


class DeliveryReport:
    """The producer's callback for one record. Once it is ``done``, it has an ``error``, which says
    that it occurred in ``doing``, or else an ``offset``. ``message`` is the reported record.
    """

    __slots__ = ("doing", "done", "error", "message", "offset")

    def __init__(self, doing: str) -> None:
        self.doing = doing
        self.done = False
        self.error: HeadwaterError | None = None
        self.message: Message | None = None
        self.offset = -1

    def __call__(self, error: KafkaError | None, message: Message) -> None:
        """Take the report."""
        self.message = message
        if error is not None:
            self.fail(to_headwater(error, self.doing))
        else:
            self.offset, self.done = offset_of(message), True

    def fail(self, error: HeadwaterError) -> None:
        """End with an error."""
        self.error, self.done = error, True
