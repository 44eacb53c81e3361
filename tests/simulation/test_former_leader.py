"""What a simulated broker serves after it was replaced."""

from types import SimpleNamespace

from tests.simulation import kernel
from tests.simulation.broker.cluster import Cluster
from tests.simulation.broker.partition import Partition


def test_it_keeps_the_records_that_the_new_leader_deletes(monkeypatch):
    monkeypatch.setattr(kernel, "sim", kernel.Simulation(0, active=False), raising=False)
    cluster = Cluster()
    partition = Partition(cluster, "events", 0, [1, 2, 3], {}, {})
    record = SimpleNamespace(key=b"a", value=b"", timestamp_ms=1, headers=None)
    partition.append([record] * 3, None, 1)
    partition.high = 3
    cluster.brokers[1].isolated = True
    partition.lose_replica(1)
    partition.delete_before(2)
    old = partition.view(1)
    messages, _ = partition.read(old.start, old.high, False, 1000)
    assert [each.offset() for each in messages] == [0, 1, 2]
    assert partition.view(partition.leader).start == partition.offset_since(0) == 2
