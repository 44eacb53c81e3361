"""For tests of the compactor: writers of events, a store in memory, and what readers see of it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any

import msgspec
from confluent_kafka import Message

from headwater.errors import HeadwaterError
from headwater.log.chain import genesis_hash, hash_after_claim, record_digest
from headwater.log.fold import OUTSIDE, FoldedAgent, fold, new_agent
from headwater.log.large_patches import ReadEvents, encode_large, joined
from headwater.log.records import Encoder, parse
from headwater.log.snapshots.chunks import Fetch
from headwater.log.snapshots.encoding import IndexEntry, Pointer, Snapshot
from headwater.log.snapshots.full_and_incremental import POSITION_KEY, decode_entry
from headwater.log.snapshots.index_lists import apply_changes
from headwater.log.snapshots.integrity import check_head, start_agent, verify_chain, verify_records
from headwater.log.snapshots.reader import SnapshotReader
from headwater.state.model import state_hash
from headwater.state.patch import APPEND, SET, encode_patch
from headwater.wire import MARKER
from streams.snapshots.store import Committed, committed_in, decode_position
from streams.snapshots.tracked import Position

NONCE = b"0123456789abcdef"
STARTS = [(SET, ["session_id"], "s-1"), (SET, ["status"], "busy")]


class Author:
    """Writes one agent's records, each extending the one before."""

    def __init__(self, agent_id: str, node_id: str = "node-1") -> None:
        self.agent_id = agent_id
        self.key = agent_id.encode()
        self.node_id = node_id
        self.now_ms = 2
        self.epoch = 0
        self.sequence = 0
        self.hash = genesis_hash(agent_id)
        self._session = self._encoder(None)

    def _encoder(self, nonce: bytes | None) -> Encoder:
        return Encoder(
            agent_id=self.agent_id,
            epoch=self.epoch,
            nonce=nonce,
            session_id="s-1",
            request_id=None,
            node_id=self.node_id,
            incarnation=NONCE,
            lease_ms=3000,
        )

    def newer(self, body: bytes = b"") -> bytes:
        """A change of a schema that this release does not know."""
        return self._written(b"".join((MARKER, b"newer...", self.hash, body)))

    def _written(self, value: bytes) -> bytes:
        self.hash = record_digest(value)
        self.sequence += 1
        return value

    def claim(self) -> bytes:
        """A claim; what follows is the owner's."""
        self.epoch += 1
        self._session = self._encoder(NONCE)
        value = self._session.claim(self.now_ms - 1)
        self.hash = hash_after_claim(self.hash, record_digest(value))
        self.sequence += 1
        return value

    def change(self, *ops: tuple[Any, ...]) -> bytes:
        """A change; the first one ever should contain ``STARTS``, or the state is invalid."""
        return self.raw("CHANGE", encode_patch(list(ops)))

    def say(self, text: str) -> bytes:
        """A change that appends a message, on top of what makes the state valid."""
        return self.change(*STARTS, (APPEND, ["messages"], text), (SET, ["step"], self.sequence))

    def raw(self, kind: str, patch: bytes = b"") -> bytes:
        """Any record that extends the head."""
        value = self._session.record(kind, self.hash, self.sequence + 1, patch, self.now_ms)
        if kind in ("RELEASE", "DELETE"):
            self._session = self._encoder(None)
        return self._written(value)

    def parts(self, patch: bytes, count: int = 3) -> list[bytes]:
        """The records that hold a patch."""
        size = max(1, -(-len(patch) // count))
        pieces = [patch[at : at + size] for at in range(0, len(patch), size)]
        return [self._session.record("PART", bytes(32), 0, piece, 2) for piece in pieces]

    def large(self, kind: str, patch: bytes, offsets: Sequence[int]) -> bytes:
        """A record whose patch is in the records at ``offsets``."""
        return self.raw(kind, encode_large(patch, offsets))


def messages(
    records: Iterable[tuple[bytes | None, bytes | None]], start: int = 0, partition: int = 0
) -> list[Message]:
    """Keys and values as records of the log, at offsets from ``start``."""
    return [
        Message(topic="events", partition=partition, offset=offset, key=key, value=value)
        for offset, (key, value) in enumerate(records, start)
    ]


class Failure(HeadwaterError):
    """What a store in memory fails with."""


class MemoryStore:
    """A store whose transactions are lists. ``fail_at`` names a method that fails once."""

    def __init__(self) -> None:
        self.snapshots: dict[int, tuple[str, bytes]] = {}
        self.index: dict[bytes, bytes] = {}
        self.rows: dict[bytes, int] = {}
        self.checkpoints: dict[bytes, bytes] = {}
        self.dead_letters: list[bytes] = []
        self.commits: list[bytes] = []
        self.events: list[Message] = []
        self.fail_at: str | None = None
        self.reads = self.checkpoint_scans = 0
        self.closed = 0
        self._offset = 0
        self._undone: list[Callable[[], None]] = []

    def _maybe_fail(self, where: str) -> None:
        if self.fail_at == where:
            self.fail_at = None
            raise Failure(where)

    def take_over(self) -> Committed:
        """What was committed."""
        self._maybe_fail("take_over")
        self._undone.clear()
        return committed_in(dict(self.index), self._checkpoint_keys)

    def _checkpoint_keys(self):
        self.checkpoint_scans += 1
        return list(self.checkpoints)

    def begin(self) -> None:
        """Begin a transaction."""
        self._maybe_fail("begin")
        self._undone.clear()

    def put_snapshot(self, key: str, value: bytes, written: Callable[[int], None]) -> None:
        """Write to snapshots."""
        offset, self._offset = self._offset, self._offset + 1
        self._undone.append(lambda: self.snapshots.__setitem__(offset, (key, value)))
        written(offset)

    def settle(self) -> None:
        """Wait until everything so far is written."""
        self._maybe_fail("settle")

    def put_index(self, key: bytes, value: bytes) -> None:
        """Write to the index."""
        self._undone.append(lambda: self.index.__setitem__(key, value or b""))

    def put_rows(self, changes, *, is_complete) -> None:
        """Change the lists."""
        self._undone.append(lambda: apply_changes(self.rows, changes))

    def put_checkpoint(self, key: bytes, value: bytes) -> None:
        """Write to checkpoints."""
        self._undone.append(lambda: self.checkpoints.__setitem__(key, value))

    def put_dead_letter(self, value: bytes) -> None:
        """Write to dead-letters."""
        self._undone.append(lambda: self.dead_letters.append(value))

    def put_commit(self, value: bytes) -> None:
        """Write to commits."""
        self._undone.append(lambda: self.commits.append(value))

    def commit(self) -> None:
        """Make the transaction's writes visible."""
        self._maybe_fail("commit")
        for do in self._undone:
            do()
        self._undone.clear()
        self._offset += 1  # the marker's

    def fetch_snapshots(self, offsets: Sequence[int]) -> dict[int, bytes]:
        """Committed snapshots."""
        self.reads += 1
        return {at: self.snapshots[at][1] for at in offsets if at in self.snapshots}

    def fetch_events(self, offsets: Sequence[int]) -> dict[int, bytes]:
        """Values of events."""
        return dict(reading(self.events)("", offsets))

    def read_events(self, start: int | None, until: int) -> Iterator[list[Message]]:
        """The records of events."""
        yield [m for m in self.events if (start or 0) <= (m.offset() or 0) < until]

    def close(self) -> None:
        """Forget an open transaction."""
        self.closed += 1
        self._undone.clear()

    def entry(self, agent_id: str) -> IndexEntry:
        """An agent's committed index entry."""
        return decode_entry(self.index[agent_id.encode()])

    def position(self) -> Position:
        """The committed position."""
        return decode_position(self.index[POSITION_KEY])


def reading(events: Sequence[Message]) -> ReadEvents:
    """Reads values of a log in memory."""

    def read(agent_id: str, offsets: Sequence[int]) -> dict[int, bytes]:
        wanted = frozenset(offsets)
        return {m.offset() or 0: m.value() or b"" for m in events if m.offset() in wanted}

    return read


def skips_of(index: dict[bytes, bytes]) -> frozenset[bytes]:
    """The digests of the records that an index partition says are skipped."""
    return frozenset(skip.digest for skip in committed_in(dict(index)).skips.values())


def folded(
    events: Sequence[Message], until: int, skips: Collection[bytes] = frozenset()
) -> dict[str, FoldedAgent]:
    """Every agent straight from the log, up to before an offset."""
    agents: dict[str, FoldedAgent] = {}
    for message in events:
        if (message.offset() or 0) >= until:
            break
        try:
            change = parse(message.key(), message.value(), skips)
        except HeadwaterError:
            continue
        if change.kind not in OUTSIDE:
            agent = agents.get(change.agent_id) or new_agent(change.agent_id)
            fold(agent, joined(agent.head, change, message.offset() or 0, reading(events)))
            if agent.head.sequence:
                agents[change.agent_id] = agent
    return agents


def chain_at(fetch: Fetch, agent_id: str, pointers: Iterable[Pointer]) -> list[Snapshot]:
    """The snapshots at pointers."""
    reader = SnapshotReader(0, fetch)
    return [reader.read(agent_id, pointer) for pointer in pointers]


def check_entry(entry: IndexEntry, truth: FoldedAgent, fetch: Fetch) -> None:
    """Holds what a reader proves from index and snapshots against the fold of the log."""
    assert entry.head == truth.head
    check_head(entry)
    if not entry.snapshots:
        assert truth.document == new_agent("x").document
        return
    agent_id = truth.head.agent_id
    chain = chain_at(fetch, agent_id, entry.snapshots)
    records = [fetch([pointer.offset])[pointer.offset] for pointer in entry.snapshots]
    for proved in (verify_chain(chain, entry), (verify_records(records, entry) or [None])[0]):
        if proved is not None:  # large ones have another form
            assert state_hash(agent_id, proved.document) == state_hash(agent_id, truth.document)
            assert proved.inapplicable == truth.inapplicable


def check_previous(entry: IndexEntry, fetch: Fetch) -> int:
    """Walks back from chain to chain: each leads to the state with which the next one begins.
    Returns how many there are.
    """
    agent_id, count, pointers = entry.head.agent_id, 0, entry.snapshots
    while pointers:
        count += 1
        (first,) = chain_at(fetch, agent_id, pointers[:1])
        pointers = first.previous
        if pointers and pointers[-1].to_version == first.to_version:
            last = msgspec.structs.replace(entry, snapshot_hash=first.to_hash)
            ended = verify_chain(chain_at(fetch, agent_id, pointers), last)
            begun = start_agent(first)
            assert state_hash(agent_id, ended.document) == state_hash(agent_id, begun.document)
    return count


def check_store(store: MemoryStore, events: Sequence[Message], *, previous: bool = True) -> None:
    """Everything committed is what the log says up to the position, now and (``previous``) in
    the chains before.
    """
    agents = folded(events, store.position().next_offset, skips_of(store.index))
    entries = {k.decode(): decode_entry(v) for k, v in store.index.items() if k[:1] != b"!"}
    assert entries.keys() == agents.keys()
    for agent_id, entry in entries.items():
        check_entry(entry, agents[agent_id], store.fetch_snapshots)
        if previous:
            check_previous(entry, store.fetch_snapshots)
