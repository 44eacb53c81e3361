"""A process visits the queues of unused keys a few at a time."""

from types import SimpleNamespace
from unittest.mock import MagicMock

from headwater.producer.limits import permits


def test_a_sweep_visits_few_keys_and_all_in_turn(monkeypatch):
    data = {str(n): {"entries": {}, "starts": [[1, 1, 1]], "paused_until": 0} for n in range(250)}
    state = MagicMock(head=SimpleNamespace(version=1))
    state.agent.document = {"data": data}
    monkeypatch.setattr(permits, "Appender", lambda *_: state)
    writer = permits.LimitWriter(permits.Permits(MagicMock), "limit")
    removed = [[path[1] for _, path in writer._plan()[0]] for _ in range(3)]
    assert list(map(len, removed)) == [100, 100, 50]
    assert set().union(*removed) == set(data)
