"""The Faust app: three agents that convert records to samples, and one that aggregates them.

Samples go through a topic with one partition, so one instance aggregates all of them, whichever
input partitions it has; another instance takes over when it ends. A table stores the board's
records. Offsets are committed once all earlier writes are acknowledged. Processing is idempotent:
after a crash, boards ignore repeated samples, and repeated metrics have the same keys.

Faust takes longer for an event than the agents for a record, so an event is a batch of records.

Faust has its own Kafka client, so the agents decrypt what they read. Samples, table and metrics
have only ids and numbers, and are written as plain text.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import os
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NoReturn

import faust
import msgspec
from faust.transport.drivers.aiokafka import AIOKafkaConsumerThread, Consumer
from yarl import URL

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.encryption.records import data_key_of, record_place
from headwater.errors import CorruptData, UndecodableRecord, UnsupportedFormat
from headwater.fleet.clients import partitions_of
from headwater.fleet.records import Heartbeat, Metric, RecoveryResult
from headwater.kafka.encryption.data_keys import data_keys
from headwater.kafka.topics.acls import INSIGHTS
from headwater.log.chain import partition_of
from headwater.wire import codec

from .aggregates import metric_key
from .batches import SampleBatch, take_samples
from .credentials import credentials
from .samples import (
    Sample,
    decode_sample,
    encode_sample,
    sample_beat,
    sample_commit,
    sample_outcome,
)
from .strategies import PERIODIC
from .windows import Board, Windows

log = logging.getLogger("headwater.insights")

TICK_S = 1.0
_HANGS_S = 60.0
_FAILED = 70
_SESSION_S = 6.0
_COMMIT_S = 15.0
_LINGER_MS = 50
_FETCH_BYTES, _FETCH_WAIT_MS = 256 << 10, 1000
_RECORDS_AN_EVENT, _BUFFERED_EVENTS = 64, 256
_AFTER_SECOND_S = 0.005
_decode_event = msgspec.msgpack.Decoder(list[tuple[int, int, bytes | None, bytes | None]]).decode
_METRICS = partitions_of("metrics")


class ExitOnSendError(faust.Sensor):
    """Ends the process after a failed write, which Faust would ignore and commit past."""

    def on_send_error(self, producer: Any, exc: BaseException, state: Any) -> None:
        """End the process; the next one resumes from the committed offsets."""
        _die(f"a record could not be written: {exc!r}")


class BatchFetchingThread(AIOKafkaConsumerThread):
    """Lets the broker collect records for the app's ``fetch_wait_ms``, which Faust cannot set."""

    def _create_worker_consumer(self, transport: Any) -> Any:
        app: Any = self.app
        consumer = super()._create_worker_consumer(transport)
        if app.fetch_wait_ms:
            consumer._fetch_min_bytes, consumer._fetch_max_wait_ms = _FETCH_BYTES, app.fetch_wait_ms
        return consumer


class BatchConsumer(Consumer):
    """Gives streams batches: an event's value lists time, partition, key and value of successive
    records, and its offset is that of the last one. A stream must process its events in order.
    """

    def _new_consumer_thread(self) -> AIOKafkaConsumerThread:
        return BatchFetchingThread(self, loop=self.loop, beacon=self.beacon)

    async def _getmany(self, *args: Any, **options: Any) -> Any:
        fetched = await super()._getmany(*args, **options)
        return {
            tp: records if self._is_changelog_tp(tp) else _as_events(records)
            for tp, records in fetched.items()
        }

    async def _add_gap(self, tp: Any, offset_from: int, offset_to: int) -> None:
        """The offsets between two events are those of the second one."""

    def _new_offset(self, tp: Any) -> int | None:
        last = max(self._acked[tp], default=None)
        self._acked[tp].clear()
        self._acked_index[tp].clear()
        return None if last is None else last + 1


def _as_events(records: list[Any]) -> list[Any]:
    events = []
    for start in range(0, len(records), _RECORDS_AN_EVENT):
        batch = records[start : start + _RECORDS_AN_EVENT]
        value = msgspec.msgpack.encode([(r.timestamp, r.partition, r.key, r.value) for r in batch])
        events.append(dataclasses.replace(batch[-1], value=value))
    return events


class PausedSeekConsumer(BatchConsumer):
    """Pauses streams until their start offsets are set.

    Faust resumes them earlier. It then marks a record that arrives in between as read, and drops
    the records before it, so a restart would lose samples. It also drops what it fetches during the
    pause, and seeks back only in partitions that have a committed offset.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._fetching = asyncio.Lock()

    async def perform_seek(self) -> None:
        """Pause all streams and seek to their start offsets; the caller resumes them."""
        self.stop_flow()
        async with self._fetching:
            await super().perform_seek()
            streams = (tp for tp in self.assignment() if not self._is_changelog_tp(tp))
            # The brokers' answer. Faust's own record also has the offsets of a commit that failed.
            if new := [tp for tp in streams if self._read_offset[tp] is None]:
                await self.seek_wait(await self.earliest_offsets(*new))

    async def _getmany(self, *args: Any, **options: Any) -> Any:
        async with self._fetching:
            return await super()._getmany(*args, **options)

    async def _commit_offsets(self, *args: Any, **options: Any) -> Any:
        # The offsets are chosen by now, and Faust flushes its producer next.
        app: Any = self.app
        await app.before_commit()
        return await super()._commit_offsets(*args, **options)


class Insights:
    """The app and the state of its agents. It calls ``alive`` while it makes progress."""

    def __init__(
        self, config: Config, windows: Windows, directory: Path, alive: Callable[[], None]
    ) -> None:
        self.app = _make_app(config, directory)
        self._windows = windows
        self._batch = SampleBatch(windows)
        self._writing = asyncio.Lock()
        self.app.before_commit = self._write_batch
        is_periodic = windows.strategy == PERIODIC  # the others publish samples at once
        self.app.fetch_wait_ms = min(_FETCH_WAIT_MS, windows.pane_ms) if is_periodic else 0
        self._alive = alive
        self._board: Board | None = None
        self._counted_s = time.monotonic()
        self._samples = self._topic(config.topic("samples"), 1)
        self._metrics = config.topic("metrics")
        self._table = self.app.Table(
            "sources",
            key_type=bytes,
            value_type=bytes,
            partitions=1,
            options={"driver": "rocksdict"},
        )
        self._build(config)

    def _topic(self, name: str, partitions: int) -> Any:
        return self.app.topic(
            name, key_type=bytes, value_type=bytes, value_serializer="raw", partitions=partitions
        )

    def _build(self, config: Config) -> None:
        for name, partitions, read in (
            ("heartbeats", partitions_of("heartbeats"), _read_beat),
            ("outcomes", partitions_of("outcomes"), _read_outcome),
            ("commits", 1, _read_commit),
        ):
            topic = self._topic(config.topic(name), partitions)
            self.app.agent(topic, name=name)(self._reader(config, name, read))
        self.app.agent(self._samples, name="count")(self._count)
        self.app.task(self._tick_each_second)
        self.app.on_partitions_revoked.connect(self._forget, weak=False)

    def _reader(self, config: Config, topic: str, read: Callable[[bytes], Sample | None]) -> Any:
        """An agent that converts a topic's records to samples."""

        async def forward(stream: Any) -> None:
            async for event in stream:
                # Metrics of older windows are not published, and their panes are deleted.
                oldest_ms = wall_ms() - self._windows.keep_ms
                for _, partition, key, value in _decode_event(event):
                    sample = _sample(read, _decrypted(config, topic, partition, key, value))
                    if sample is not None and sample.at_ms >= oldest_ms:
                        self._batch.add(sample)
                if self._batch.is_due(wall_ms()):
                    await self._write_batch()

        return self._guarded(forward)

    async def _write_batch(self) -> None:
        # Shielded: a rebalance may cancel the caller, and the batch has other agents' samples.
        await asyncio.shield(self._guarded(self._write)(self._batch))

    async def _write(self, batch: SampleBatch) -> None:
        async with self._writing:  # keeps their order, and a commit behind them
            records = [(None, encode_sample(sample), 0) for sample in batch.take()]
            await self._send(self._samples.get_topic_name(), records)

    def _guarded(self, agent: Any) -> Any:
        """End the process if an agent fails: Faust's worker may then ignore even SIGTERM."""

        async def guarded(stream: Any) -> None:
            try:
                await agent(stream)
            except Exception:
                log.exception("insights failed")
                _die("an agent failed")

        return guarded

    async def _tick_each_second(self) -> None:
        """At whole seconds, when panes end and windows close."""
        while not self.app.should_stop:
            await asyncio.sleep(TICK_S - time.time() % TICK_S + _AFTER_SECOND_S)
            await self._tick()

    async def _tick(self) -> None:
        now_ms = wall_ms()
        if self._batch.is_due(now_ms):
            await self._write_batch()
        if (tick := self._batch.tick(now_ms)) is not None:
            async with self._writing:
                await self._samples.send(value=encode_sample(tick), partition=0)
        now_s = time.monotonic()
        if not self._counts_here():
            self._counted_s = now_s
        if now_s - self._counted_s < _HANGS_S:
            self._alive()

    def _counts_here(self) -> bool:
        topic = self._samples.get_topic_name()
        return any(tp.topic == topic for tp in self.app.consumer.assignment())

    async def _forget(self, *_: Any, **__: Any) -> None:
        # The partition's next owner changes the table; load it again after the next assignment.
        self._board = None

    def _loaded(self) -> Board:
        if self._board is None:
            records = ((key.decode(), value) for key, value in self._table.items())
            self._board = Board(self._windows, records)
        return self._board

    async def _count(self, stream: Any) -> None:
        await self._guarded(self._take_all)(stream)

    async def _take_all(self, stream: AsyncIterator[bytes]) -> None:
        async for event in stream:
            board = self._loaded()
            taken = take_samples(board, _samples_in(event), wall_ms())
            # Before any await: Faust acknowledges an event even if its agent is cancelled.
            self._store(taken.writes)
            await self._publish(taken.metrics)
            if taken.has_tick:
                self._counted_s = time.monotonic()
            if board is self._board:
                self._store(taken.once_published)

    def _store(self, writes: dict[str, bytes | None]) -> None:
        for key, record in writes.items():
            if record is None:
                self._table.pop(key.encode(), None)
            else:
                self._table[key.encode()] = record

    async def _publish(self, metrics: list[Metric]) -> None:
        records = (
            (metric_key(m).encode(), m.encode(), partition_of(m.component.encode(), _METRICS))
            for m in metrics
        )
        await self._send(self._metrics, records)

    async def _send(self, topic: str, records: Iterable[tuple[bytes | None, bytes, int]]) -> None:
        """Write keys and values to their partitions, and wait for the acknowledgements."""
        # Directly by the producer: a third of the cost of the topic's own send.
        send = self.app.producer.send
        for sent in [await send(topic, *record, None, None) for record in records]:
            await sent


def _make_app(config: Config, directory: Path) -> Any:
    servers = config.bootstrap_servers.split(",")
    app: Any = faust.App(
        INSIGHTS.group_id(config),
        broker=[URL(f"kafka://{server.strip()}") for server in servers],
        broker_credentials=credentials(config),
        broker_client_id=f"headwater-{config.node_id}",
        broker_session_timeout=_SESSION_S,
        broker_heartbeat_interval=_SESSION_S / 4,
        broker_commit_interval=_COMMIT_S,
        consumer_auto_offset_reset="earliest",
        datadir=directory,
        # The one codec for which aiokafka needs no further package.
        producer_compression_type=None
        if config.kafka.get("compression.type") == "none"
        else "gzip",
        producer_linger=_LINGER_MS / 1000,
        store=URL("rocksdb://"),
        stream_buffer_maxsize=_BUFFERED_EVENTS,
        stream_wait_empty=False,
        # The topics exist. With another number of partitions, the metrics would be wrong.
        topic_allow_declare=False,
        topic_disable_leader=True,
        web_enabled=False,
    )
    app.transport.Consumer = PausedSeekConsumer
    return app


def _samples_in(event: bytes) -> Iterator[Sample]:
    for *_, value in _decode_event(event):
        try:
            yield decode_sample(value or b"")
        except msgspec.MsgspecError:
            log.warning("ignored a record of %d bytes in samples: not a sample", len(value or b""))


def _decrypted(
    config: Config, topic: str, partition: int, key: bytes | None, value: bytes | None
) -> bytes | None:
    """A record's value; None if it is damaged. A missing key raises, which ends the process before
    the record's offset is committed.
    """
    if value is None or data_key_of(value) is None:
        return value
    try:
        return data_keys(config).opener.open(value, record_place(topic, partition, key))[0]
    except CorruptData as error:
        log.warning("ignored a record of %s: %s", topic, error)
        return None


def _sample(read: Callable[[bytes], Sample | None], value: Any) -> Any:
    if not value:
        return None
    try:
        return read(value)
    except (UndecodableRecord, UnsupportedFormat) as error:
        log.warning("ignored an unreadable record: %s", error)
        return None


def _read_beat(value: bytes) -> Sample | None:
    beat = Heartbeat.decode(value)
    return sample_beat(beat, beat.sent_at)  # the record's time is the broker's, which may be off


def _read_outcome(value: bytes) -> Sample | None:
    return sample_outcome(RecoveryResult.decode(value))


def _read_commit(value: bytes) -> Sample | None:
    return sample_commit(codec("CompactorCommit").decode(value))


def _die(why: str) -> NoReturn:
    log.critical("%s; exiting, to resume from the committed offsets", why)
    os._exit(_FAILED)
