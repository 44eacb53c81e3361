"""Where the worker's consumer starts after a rebalance."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from headwater import Config

pytestmark = pytest.mark.faust


def test_a_partition_whose_first_commit_failed_is_read_from_its_start(tmp_path):
    from faust.types import TP

    from streams.insights.app import _make_app

    committed, uncommitted = TP("outcomes", 0), TP("outcomes", 1)

    async def rebalance():
        app = _make_app(Config(bootstrap_servers="unused.invalid:9092"), tmp_path)
        app.before_commit = app.producer.flush = AsyncMock()
        consumer = app.consumer
        consumer.assignment = lambda: {committed, uncommitted}
        consumer._commit = AsyncMock(return_value=False)
        consumer.seek_to_committed = AsyncMock(return_value={committed: 3, uncommitted: None})
        consumer.earliest_offsets = AsyncMock(side_effect=lambda *tps: dict.fromkeys(tps, 0))
        consumer.seek_wait = AsyncMock()
        assert not await consumer._commit_offsets({committed: 5, uncommitted: 5})
        await consumer.perform_seek()
        consumer.seek_wait.assert_awaited_once_with({uncommitted: 0})

    asyncio.run(rebalance())
