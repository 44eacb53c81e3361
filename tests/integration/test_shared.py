"""Shared states on a real broker, written by several processes."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from headwater import Client, Config
from headwater.concurrency.clock import wall_ms
from headwater.concurrency.staged import alone
from headwater.ext._unclaimed import update
from headwater.producer.consistency.barriers import Barriers
from headwater.producer.messages.inbox_writer import InboxWriter
from headwater.producer.messages.inboxes import new_message
from headwater.shared import MULTI_VALUE
from tests.support.at_once import at_once
from tests.support.processes import programs
from tests.support.shared import UPDATES

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(120)]


def test_no_update_is_lost_or_made_twice(hw: Client, config: Config, tmp_path: Path) -> None:
    """Three processes write at the same time, and one of them is killed within a write."""

    def count(data: Any) -> None:
        data["n"] = data.get("n", 0) + 1

    state = hw.shared("counter")
    with programs(config, tmp_path) as started, ThreadPoolExecutor(8) as threads:
        others = started.start("writers", "tests.support.shared", ["counter", "0", "0", "10"])
        mine = [threads.submit(state.update, count) for _ in range(100)]
        for each in mine:
            each.result()
        others.await_status(0)
    found = hw.recover("counter")
    assert state.read() == {"n": 100 + 2 * UPDATES + 9, "p0": UPDATES, "p1": UPDATES, "p2": 9}
    assert found.version < state.read()["n"]  # a process makes the writes of its threads together
    assert not found.head.owned


def test_equal_writes_of_one_connection_each_count(hw, monkeypatch):
    """Under one session id, and in one millisecond."""
    now_ms = wall_ms()
    monkeypatch.setattr("headwater.producer.sessions.context.wall_ms", lambda: now_ms)

    def count(state):
        state.data["n"] = state.data.get("n", 0) + 1
        return state.data["n"]

    assert sorted(at_once([partial(update, hw, "equal", count)] * 12)) == list(range(1, 13))
    context = hw._context
    message = new_message(context.recovery.types, "same", "", None, "", now_ms)
    writers = [InboxWriter(context, Barriers(context), "equal") for _ in range(6)]
    ids = at_once([partial(alone, each.sending(message, None)) for each in writers])
    assert sorted(ids) == [each.id for each in hw.inbox("equal")]


def test_concurrent_writes_of_two_connections(hw: Client, other: Client) -> None:
    """Each sees what the other wrote, and a restore in between only delays a write."""
    here, there = (each.shared("board", conflicts=MULTI_VALUE) for each in (hw, other))
    here.write(plan="a")
    assert there.write(plan="b") == ("plan",)
    assert here.read_all() == {"plan": ["a", "b"]}
    assert here.write(plan="c") == ()
    assert there.read() == {"plan": "c"}
    with ThreadPoolExecutor(1) as thread, hw.agent("board", timeout=timedelta(seconds=5)):
        waits = thread.submit(there.write, plan="d")
    assert waits.result() == ()
    assert here.read() == {"plan": "d"}
