"""Commands do not expire because clocks differ."""

from types import SimpleNamespace

import pytest

from headwater.fleet import nodes


@pytest.mark.parametrize(("sent_at", "expected"), [(500_000, 502_000), (1_000, 100_000)])
def test_a_command_has_the_later_of_both_clocks(monkeypatch, sent_at, expected):
    monkeypatch.setattr(nodes, "wall_ms", lambda: 100_000)
    monkeypatch.setattr(nodes, "suspended_clock", lambda: 12.0)
    receiver = SimpleNamespace(read_s=10.0, beat=SimpleNamespace(sent_at=sent_at))
    assert nodes.command_time_ms(receiver) == expected
    assert nodes.command_time_ms(None) == 100_000
