"""Events that a client keeps of the tails that it has read."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from headwater.config import Config
from headwater.recovery.recover import Recovery
from headwater.recovery.tails import TailCache
from tests.support.memory_log import MemoryLog

KEYS = [b"a", b"b", b"c"]
EVENT_BYTES = 1000


@pytest.fixture
def log() -> MemoryLog:
    """The only partition."""
    return MemoryLog()


@pytest.fixture
def recovery(log: MemoryLog) -> Iterator[Recovery]:
    """One that reads the log in memory."""
    found = Recovery(Config(bootstrap_servers="localhost:1"), 1)
    readers: Any = log
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(found, "undecided", readers)
        patch.setattr(found, "transactions", readers)
        patch.setattr(found, "check_position", lambda _: None)
        yield found
    found.close()


def _grow(log: MemoryLog, rng: Random, count: int) -> None:
    for _ in range(count):
        log.append(rng.choice(KEYS), bytes(EVENT_BYTES))


@pytest.mark.parametrize("limit_bytes", [0, 20 * EVENT_BYTES, 1 << 30])
@pytest.mark.parametrize("seed", range(20))
def test_known_events_change_no_result(
    recovery: Recovery, log: MemoryLog, limit_bytes: int, seed: int
) -> None:
    """Whatever was read before, a tail has the agent's events from the position to the end."""
    rng, tails, position = Random(seed), TailCache(limit_bytes), 0
    for _ in range(60):
        _grow(log, rng, rng.randrange(10))
        position = rng.choice([position, position, rng.randint(position, len(log.records))])
        start = rng.choice([position, position, rng.randint(0, position)])
        until = rng.choice([None, None, rng.randint(start, len(log.records))])
        keys = rng.choice([None, {rng.choice(KEYS)}])
        found, end, _ = recovery.read_tail(0, keys, start, until, tails)
        expected = [r for r in log.records[start:until] if keys is None or r.key() in keys]
        assert sorted(m.offset() or 0 for m in found) == [r.offset() for r in expected]
        assert end == (len(log.records) if until is None else until)


def test_a_tail_is_read_twice(recovery: Recovery, log: MemoryLog) -> None:
    """Later recoveries read only what is new, until leaders may have changed."""
    recovery._tails = TailCache(1 << 20)
    _grow(log, Random(0), 100)
    assert [recovery.read_tail(0, {key}, 0)[2] for key in KEYS] == [100, 100, 0]
    _grow(log, Random(1), 5)
    assert [recovery.read_tail(0, {key}, 10)[2] for key in KEYS] == [5, 0, 0]
    assert [recovery._tails.known_until(0, start) for start in (9, 10, 105, 106)] == [
        9,
        105,
        105,
        106,
    ]
    recovery.doubt_leaders()
    assert [recovery.read_tail(0, {key}, 90)[2] for key in KEYS] == [15, 15, 0]


def test_the_tails_used_last_are_kept(recovery: Recovery, log: MemoryLog) -> None:
    """Memory is limited over all partitions."""
    recovery._tails = TailCache(30 * EVENT_BYTES)
    _grow(log, Random(0), 15)
    for partition in range(3):
        assert [recovery.read_tail(partition, None, 0)[2] for _ in range(3)] == [15, 15, 0]
    assert recovery.read_tail(2, None, 0)[2] == 0
    assert recovery.read_tail(0, None, 0)[2] == 15
