"""The wait for a broker that starts, with other processes in its place."""

import os
import sys
from pathlib import Path

import pytest

from headwater.errors import LocalKafkaError
from headwater.local import brokers
from headwater.local_machine.kafka_clusters import BrokerNode, Cluster
from headwater.local_machine.process import spawn

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's process states")


def await_ready(folder: Path, monkeypatch, *, is_paused, answers_after, most_timeouts):
    """Every poll uses a timeout up."""
    polls = iter(range(1, 100))
    monkeypatch.setattr(brokers.PolledTimeout, "has_expired", lambda _: True)
    monkeypatch.setattr(brokers, "warm_up", lambda *_: None)
    monkeypatch.setattr(
        brokers, "live_brokers", lambda *_, **__: {1} if next(polls) > answers_after else set()
    )
    child = spawn(["sh", "-c", "while :; do :; done"], None, environment=os.environ, group=None)
    try:
        if is_paused:
            child.pause()
            os.waitpid(child.pid, os.WUNTRACED)
        nodes = (BrokerNode(id=1, port=1, controller_port=2),)
        cluster = Cluster(cluster_id="any", nodes=nodes, kafka="4.3.1")
        started = brokers.Brokers(folder, cluster, keeps_logs=False)
        started.adopt({1: child.identity})
        started.await_ready([1], frozenset({1}), 60, most_timeouts)
        return next(polls) - 1
    finally:
        child.kill()


def test_a_busy_broker_gets_more_time(tmp_path, monkeypatch):
    assert (
        await_ready(tmp_path, monkeypatch, is_paused=False, answers_after=2, most_timeouts=3) == 3
    )


@pytest.mark.parametrize(("is_paused", "waited_s"), [(True, 60), (False, 180)])
def test_the_wait_ends_if_it_stands_still_or_never_ends(tmp_path, monkeypatch, is_paused, waited_s):
    with pytest.raises(LocalKafkaError, match=f"did not answer within {waited_s} s"):
        await_ready(tmp_path, monkeypatch, is_paused=is_paused, answers_after=9, most_timeouts=3)
