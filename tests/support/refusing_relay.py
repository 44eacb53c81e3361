"""A relay that refuses a producer's first batch, as a broker that is not yet the leader does."""

import asyncio
import socket

from tests.support.relay import Relay, framed

PRODUCE, LIST_OFFSETS, ADD_PARTITIONS, END_TXN = 0, 2, 24, 26
UNKNOWN, NOT_LEADER, DUPLICATE_SEQUENCE = -1, 6, 46
NO_PARTITION = (9999).to_bytes(4)
EARLIEST = (-2).to_bytes(8, signed=True)


def after_varint(frame, at):
    while frame[at] & 0x80:
        at += 1
    return at + 1


def after_topic(frame, at, version):
    """From the count of topics to the first partition's number."""
    at += 1
    return at + (16 if version >= 13 else frame[at]) + 1


def with_error(answer, start, request, code, numbers):
    """An answer whose first partition has an error, and -1 in its first `numbers` fields."""
    at = after_topic(answer, start, int.from_bytes(request[2:4])) + 4
    fields = code.to_bytes(2) + b"\xff" * 8 * numbers
    return answer[:at] + fields + answer[at + len(fields) :]


class RefusingRelay(Relay):
    """Refuses the next batch with sequence 0 that contains `marker`, 300 ms late."""

    def __init__(self):
        self.marker, self.refused = None, 0
        self.delays_end, self.delayed = False, None
        """Whether to withhold the next EndTxn and disconnect its client; that request."""
        self.begun_after_end = 0
        """How often the producer of that request has added partitions to a transaction since."""
        self.fails_end = False
        """Whether to answer the next EndTxn as a coordinator that is fencing its producer does."""
        self.hides_offset = None
        """The next batch that contains this is stored, but answered as a duplicate: no offset."""
        self.refuses_start = None
        """The next request for the first offset of the topic with this name is refused."""
        super().__init__()

    def deliver_delayed(self):
        """Send the withheld request, and wait for its answer."""
        with socket.create_connection(("127.0.0.1", self.broker)) as connection:
            connection.sendall(self.delayed)
            connection.recv(4)

    def partition_to_refuse(self, frame, version):
        """Where the partition's number is, if this is the batch to refuse."""
        if frame[1] != PRODUCE or version < 9 or not self.marker or self.marker not in frame:
            return None
        at = 10 + int.from_bytes(frame[8:10]) + 1
        at = after_topic(frame, at + max(frame[at], 1) + 6, version)
        batch = after_varint(frame, at + 4)
        return None if int.from_bytes(frame[batch + 53 : batch + 57]) else at

    async def answer(self, request, exchange):
        if request[1] == PRODUCE and self.hides_offset and self.hides_offset in request:
            self.hides_offset = None
            return with_error(await exchange(request), 5, request, DUPLICATE_SEQUENCE, 1)
        asks_start = request[1] == LIST_OFFSETS and EARLIEST in request
        if asks_start and self.refuses_start and self.refuses_start in request:
            self.refuses_start = None
            return with_error(await exchange(request), 9, request, NOT_LEADER, 2)
        if request[1] == ADD_PARTITIONS and self.delayed:
            end = self.delayed[4:]  # a header, transactional id, producer id and epoch, a flag
            self.begun_after_end += end[10 + int.from_bytes(end[8:10]) : -1] in request
        if request[1] == END_TXN and self.fails_end:
            self.fails_end = False
            return request[4:8] + bytes(4) + UNKNOWN.to_bytes(2, signed=True)
        if request[1] == END_TXN and self.delays_end:
            self.begun_after_end = 0
            self.delays_end, self.delayed = False, framed(request)
            raise ConnectionResetError
        version = int.from_bytes(request[2:4])
        if (at := self.partition_to_refuse(request, version)) is None:
            return await exchange(request)
        self.marker, self.refused = None, self.refused + 1
        partition = request[at : at + 4]
        # A partition that does not exist, so that the batch is not stored.
        answer = await exchange(request[:at] + NO_PARTITION + request[at + 4 :])
        at = after_topic(answer, 5, version)
        await asyncio.sleep(0.3)
        return answer[:at] + partition + NOT_LEADER.to_bytes(2) + answer[at + 6 :]
