"""Writes the old agents of `year` with the compactor's store, as they are once their events, routes
and checkpoints are deleted: a snapshot, an index entry, a life entry, and rows of pages and lists.
"""

from __future__ import annotations

import gc
import multiprocessing
import time
import uuid
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from datetime import timedelta
from functools import partial
from hashlib import sha256
from typing import NamedTuple

from benchmarks.year_agents import ANSWER
from consumers.detectors.audit.index_cursors import RECORDS_A_ROUND
from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.kafka import clients
from headwater.kafka.offsets import delete_before
from headwater.kafka.produce.writer import Writer
from headwater.kafka.topics.setup import DEFAULT_PARTITIONS
from headwater.log.chain import partition_of
from headwater.log.fold import FoldedAgent, Head
from headwater.log.lifecycle.entry import (
    DONE,
    LIFE_KEY,
    SLEEPER_KEY,
    LifeEntry,
    SleepNote,
    encode_life,
)
from headwater.log.lifecycle.waits import wait_names
from headwater.log.messages.inboxes import inbox_id
from headwater.log.snapshots.chunks import seal
from headwater.log.snapshots.encoding import IndexEntry, Pointer
from headwater.log.snapshots.full_and_incremental import (
    OWNER_KEY,
    POSITION_KEY,
    encode_entry,
    full_snapshot,
)
from headwater.log.snapshots.index_lists import ADDED, Rows, rows_of
from headwater.state.model import new_document
from headwater.state.runtime.entries import NEXT, RUNTIME
from headwater.state.runtime.lifecycle import START, StartRecord
from streams.snapshots.index.derivation import facts_of
from streams.snapshots.index.page_writer import TAIL
from streams.snapshots.store import KafkaStore, Readers, encode_position
from streams.snapshots.tracked import Position

PARTITIONS = range(DEFAULT_PARTITIONS)
OF_A_USER = 5
_DAY_MS = 86_400_000
_AGE_MS, _WAIT_MS = 8 * _DAY_MS, 30 * _DAY_MS
_VERSION, _SEQUENCE = 3, 5
"""After a start, a claim, two changes and a release."""
_FIRST_EVENT = 1
_AFTER_ROOT = TAIL // 4
"""Conversations of a partition, of two records each, that follow the last root."""
_CHUNK = 50_000
# A point read fetches a whole batch, and a compactor that keeps up writes small ones.
_BATCHES = {"batch.num.messages": "200"}


def name_of(number: int) -> str:
    """The id of an old agent: a UUID."""
    return str(uuid.UUID(bytes=sha256(b"%d" % number).digest()[:16]))


def labels_of(number: int) -> dict[str, str]:
    """Each user has `OF_A_USER` agents."""
    return {"user_id": f"user-{number // OF_A_USER:08}", "tenant": f"tenant-{number % 50:02}"}


def _pass_events(config: Config, partitions: Sequence[int] = PARTITIONS) -> None:
    """Let each partition of new ``events`` begin after offset 0, as it does after retention."""
    topic = config.topic("events")
    with closing(Writer(clients.producer(config), 60)) as writer:
        for partition in partitions:
            writer.put(topic, partition, None, b"")
        writer.settle()
    delete_before(clients.admin(config), topic, dict.fromkeys(partitions, _FIRST_EVENT), 60)


def fill(
    config: Config, numbers: range, *, asleep: bool, partitions: Sequence[int] = PARTITIONS
) -> dict[str, float]:
    """Add finished or sleeping agents, while no compactor runs. Leaves out those of other
    ``partitions``. Returns, for each agent, the CPU time of that and the bytes of its records
    before compression.
    """
    if not numbers.start:
        _pass_events(config, partitions)
    config = config.with_(send_timeout=timedelta(minutes=10), kafka=_BATCHES)
    with ProcessPoolExecutor(2, multiprocessing.get_context("spawn"), gc.disable) as pool:
        chunks = (numbers[at : at + _CHUNK] for at in range(0, len(numbers), _CHUNK))
        split = list(pool.map(_by_partition, chunks))
        parts = [[n for chunk in split for n in chunk[partition]] for partition in partitions]
        used = pool.map(partial(_fill_partition, config, asleep), partitions, parts)
        totals = sum(used, Counter[str]())
    return {name: total / sum(map(len, parts)) for name, total in totals.items()}


def _by_partition(numbers: range) -> list[list[int]]:
    parts: list[list[int]] = [[] for _ in PARTITIONS]
    for number in numbers:
        parts[partition_of(name_of(number).encode(), DEFAULT_PARTITIONS)].append(number)
    return parts


def _fill_partition(
    config: Config, asleep: bool, partition: int, numbers: list[int]
) -> Counter[str]:
    began_s, used = time.process_time(), Counter[str]()
    with (
        closing(Readers(config, DEFAULT_PARTITIONS)) as readers,
        closing(KafkaStore(config, partition, readers)) as store,
    ):
        position = store.take_over().position
        if not position.next_offset:
            position = Position(next_offset=_FIRST_EVENT)
        value = encode_position(partition, position, config.node_id)
        for batch in _commits(numbers, 0 if asleep else _AFTER_ROOT):
            store.begin()
            used += _put_agents(store, batch, asleep)
            # A new detector audits the agents of the newest records as changed ones, for minutes.
            for _ in range(0 if batch or not asleep else RECORDS_A_ROUND):
                store.put_index(OWNER_KEY, value)
            store.put_index(POSITION_KEY, value)
            store.settle()
            store.commit()
    return used + Counter(fill_cpu_us=round((time.process_time() - began_s) * 1e6))


def _commits(numbers: list[int], last: int) -> Iterator[list[int]]:
    """Each has an eighth of the one before, so that runs of all sizes have rows, and writes a root.
    The ``last`` ones come after that.
    """
    start, end = 0, max(len(numbers) - last, 0)
    while start < end:
        left = (end - start) // 8
        stop = end - (left if left > TAIL // 2 else 0)
        yield numbers[start:stop]
        start = stop
    yield numbers[end:]


class _Written(NamedTuple):
    head: Head
    life: LifeEntry
    size: int


def _put_agents(store: KafkaStore, numbers: Sequence[int], asleep: bool) -> Counter[str]:
    at, rows, snapshot_bytes, index_bytes = wall_ms() - _AGE_MS, Rows(), 0, 0
    written: list[_Written] = []
    offsets: list[int] = []
    for number in numbers:
        agent, life = _old_agent(number, at, asleep)
        full = full_snapshot(agent, events_offset=_FIRST_EVENT, node_id="compactor", created_at=at)
        store.put_snapshot(full.snapshot_id, value := seal(full).value(), offsets.append)
        written.append(_Written(agent.head, life, len(full.payload)))
        snapshot_bytes += len(full.snapshot_id) + len(value)
    store.settle()
    for (head, life, size), offset in zip(written, offsets, strict=True):
        key, chain = head.agent_id.encode(), (Pointer(offset, _VERSION, _VERSION, size),)
        records = {
            key: encode_entry(IndexEntry(head, head.hash, chain, _VERSION, at)),
            LIFE_KEY + key: encode_life(life),
        }
        if asleep:
            records[SLEEPER_KEY + inbox_id(head.agent_id, DEFAULT_PARTITIONS).encode()] = key
        for name, value in records.items():
            store.put_index(name, value)
            index_bytes += len(name) + len(value)
        rows.update(dict.fromkeys(rows_of(key, facts_of(head, _VERSION, b""), life), ADDED))
    store.put_rows(rows, is_complete=True)
    return Counter(raw_bytes_snapshots=snapshot_bytes, raw_bytes_entries=index_bytes)


def _old_agent(number: int, at: int, asleep: bool) -> tuple[FoldedAgent, LifeEntry]:
    """Its chain hash is arbitrary: no event is left that it could be compared with."""
    name, labels, kind = name_of(number), labels_of(number), "Approval" if asleep else "Chat"
    digest = sha256(name.encode()).digest()
    session = f"session-{digest[:6].hex()}"
    head = Head(
        name, 1, None, f"node-{number % 4}", b"incarnation-0001", 3000, session, None,
        _SEQUENCE, _VERSION, digest, digest, False, at,
    )  # fmt: skip
    document = new_document()
    following: dict[str, object] = {"at": at, "number": 1}
    if asleep:
        after_ms = _AGE_MS + _WAIT_MS + number
        following |= {"topics": ["answer"], "after_ms": after_ms, "since": 1, "woken": 0}
        note = SleepNote(version=_VERSION, epoch=1, inbox_version=0, due_at=at + after_ms)
        life = LifeEntry(
            kind=kind,
            status="RUNNING",
            has_start=True,
            labels=labels,
            sleep=note,
            waits_for=wait_names(["answer"]),
        )
        document["status"] = "asked"
    else:
        following["value"] = "ok"
        life = LifeEntry(kind=kind, status="DONE", has_start=True, labels=labels, outcome=DONE)
        document["messages"] = [{"role": "user", "content": f"Where is order {name}?"}, ANSWER]
    document["session_id"] = session
    document["tool_contexts"] = {
        RUNTIME: {START: StartRecord(kind, labels)._asdict(), NEXT: following}
    }
    return FoldedAgent(head, document), life
