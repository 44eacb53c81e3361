"""How new topics are made."""

from __future__ import annotations

import pytest

from headwater import Config, Unavailable
from headwater.kafka.topics.setup import replicas


def test_replicas_of_new_topics() -> None:
    """As many as there are brokers, up to 3; with none registered it is no wrong setting."""
    config = Config(bootstrap_servers="127.0.0.1:1")
    assert [replicas(config, brokers) for brokers in (1, 2, 3, 9)] == [1, 2, 3, 3]
    assert replicas(config.with_(replication=2), 0) == 2
    with pytest.raises(Unavailable, match="no broker is registered"):
        replicas(config, 0)
