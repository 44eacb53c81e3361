"""A relay that refuses a producer's first batch, as a broker that is not yet the leader does."""

import asyncio
import socket
import threading
from contextlib import suppress

PRODUCE, END_TXN, NOT_LEADER, NO_PARTITION = 0, 26, 6, (9999).to_bytes(4)


def after_varint(frame, at):
    while frame[at] & 0x80:
        at += 1
    return at + 1


def after_topic(frame, at, version):
    """From the count of topics to the first partition's number."""
    at += 1
    return at + (16 if version >= 13 else frame[at]) + 1


class RefusingRelay:
    """Refuses the next batch with sequence 0 that contains `marker`, 300 ms late."""

    def __init__(self):
        self.marker, self.refused, self.tasks = None, 0, set()
        self.delays_end, self.delayed = False, None
        """Whether to withhold the next EndTxn and disconnect its client; that request."""
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.broker = free.getsockname()[1]
        threading.Thread(target=asyncio.run, args=(self.serve(),), daemon=True).start()

    def deliver_delayed(self):
        """Send the withheld request, and wait for its answer."""
        with socket.create_connection(("127.0.0.1", self.broker)) as connection:
            connection.sendall(self.delayed)
            connection.recv(4)

    async def serve(self):
        await (await asyncio.start_server(self.relay, sock=self.listener)).serve_forever()

    def refuse(self, frame, refused):
        """Sends the batch to a partition that does not exist, so that it is not stored."""
        version = int.from_bytes(frame[2:4])
        if frame[1] != PRODUCE or version < 9 or not self.marker or self.marker not in frame:
            return frame
        at = 10 + int.from_bytes(frame[8:10]) + 1
        at = after_topic(frame, at + max(frame[at], 1) + 6, version)
        batch = after_varint(frame, at + 4)
        if int.from_bytes(frame[batch + 53 : batch + 57]):
            return frame
        self.marker, self.refused = None, self.refused + 1
        refused[frame[4:8]] = version, frame[at : at + 4]
        return frame[:at] + NO_PARTITION + frame[at + 4 :]

    async def relay(self, requests, to_client):
        self.tasks.add(asyncio.current_task())
        refused = {}

        async def pump(reader, writer):
            with suppress(OSError, EOFError):
                while size := await reader.readexactly(4):
                    frame = await reader.readexactly(int.from_bytes(size))
                    if reader is requests and frame[1] == END_TXN and self.delays_end:
                        self.delays_end, self.delayed = False, size + frame
                        to_client.close()
                        break
                    if reader is requests:
                        frame = self.refuse(frame, refused)
                    elif frame[:4] in refused:
                        version, partition = refused.pop(frame[:4])
                        at = after_topic(frame, 5, version)
                        frame = frame[:at] + partition + NOT_LEADER.to_bytes(2) + frame[at + 6 :]
                        await asyncio.sleep(0.3)
                    writer.write(size + frame)
            writer.close()

        with suppress(OSError):
            answers, to_broker = await asyncio.open_connection("127.0.0.1", self.broker)
            await asyncio.gather(pump(requests, to_broker), pump(answers, to_client))
        to_client.close()
