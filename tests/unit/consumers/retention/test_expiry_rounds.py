"""What a round of expiries spends on due agents that it may not erase."""

import threading
from contextlib import closing
from unittest.mock import Mock

import pytest

from consumers.retention.agent_expiry import ExpiryRounds
from consumers.retention.cache import RetentionCache
from consumers.retention.expiry_share import ExpiryShare
from consumers.retention.inventory import Followed
from headwater import Config

CONFIG = Config(bootstrap_servers="none:1", idle_keep="1h")


@pytest.fixture
def cache():
    """5,000 idle agents are due in the first of two partitions."""
    with closing(RetentionCache()) as cache:
        cache.validate("topics", 2, 0, 1)
        cache._db.executemany(
            "INSERT INTO agents (name, part, expires_at, value) VALUES (?, 0, 0, ?)",
            [(b"%d" % number, cache._pack(Followed())) for number in range(5000)],
        )
        yield cache


def test_the_backlog_of_another_instance_costs_no_requests(cache):
    read_own = Mock(return_value=[1])
    ExpiryRounds(CONFIG, cache, ExpiryShare(CONFIG), read_own).run(1, None, with_idle=True)
    assert read_own.call_count == 1


def test_a_round_stops_while_it_skips_idle_agents(cache):
    stop = threading.Event()
    cache.is_attached = Mock(side_effect=lambda _: stop.set())
    ExpiryRounds(CONFIG, cache, ExpiryShare(CONFIG), lambda: [0, 1]).run(1, stop, with_idle=False)
    assert cache.is_attached.call_count <= 512
