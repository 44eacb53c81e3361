"""``hw.states`` on a log in memory, where ``events`` stands in for the index."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from headwater.client.state_stream import Items, StatesRequest
from headwater.recovery.state_stream.cursor import IndexCursor
from headwater.recovery.state_stream.items import StateItem, item_for, needs_state
from headwater.testing.memory import EnclosingFleet


def memory_items(fleet: EnclosingFleet, request: StatesRequest, check: Callable[[], None]) -> Items:
    """As ``group_items``. The iterators of a group share one cursor."""
    cluster = fleet.cluster
    cursor = cluster.state_groups.setdefault(request.group, IndexCursor())

    def has_news() -> bool:
        check()
        with cluster.lock:
            for record in cluster.records[cursor.end :]:
                cursor.note(record.offset(), record.key())
        return bool(cursor.waiting)

    try:
        while fleet.wait(has_news, request.timeout_s, lambda: "hw.states has no further item"):
            if (item := _next_item(fleet, cursor, request)) is not None:
                yield item
                with cluster.lock:
                    cursor.finish(item)
    finally:
        with cluster.lock:
            cursor.retry()


def _next_item(
    fleet: EnclosingFleet, cursor: IndexCursor, request: StatesRequest
) -> StateItem | None:
    with fleet.cluster.lock:
        keys = cursor.take(1)
    if not keys:  # another iterator was faster
        return None
    found = fleet.recovery.recover_or_empty(keys[0].decode())
    with fleet.cluster.lock:
        life, position = fleet.cluster.lives.get(keys[0]), len(fleet.cluster.records)
        item = item_for(found.head, life, position, request.kinds)
        if item is None or not cursor.is_news(item):
            cursor.skip(keys[0])
            return None
    return replace(item, recovered=found) if needs_state(item) else item
