"""Recovering many agents at once."""

from __future__ import annotations

from typing import Any

import pytest

from headwater.config import Config
from headwater.errors import AgentNotFound, Unavailable
from headwater.recovery import Failed, Recovery, bulk


def test_a_partition_that_cannot_be_read_fails_only_its_own_agents(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If no names were given, the error is raised, because its agents are not known."""

    def indexed(_: Recovery, partition: int, __: object, **options: bool) -> tuple[Any, Any, int]:
        if partition == 1:
            raise Unavailable("no leader")
        return Index(), {}, 0

    class Index:
        entries: dict[bytes, Any] = {}  # noqa: RUF012 - stays empty

        def entry(self, _: bytes) -> None:
            """None: no agent has one."""

    monkeypatch.setattr(bulk, "_read_index_and_tails", indexed)
    recovery = Recovery(Config(bootstrap_servers="127.0.0.1:1"), 4)
    monkeypatch.setattr(recovery.check_position, "_check", lambda _: None)  # it needs a broker
    try:
        names = [f"agent-{number}" for number in range(20)]
        found = list(bulk.recover_many(recovery, names))
        assert sorted(each.agent_id for each in found) == sorted(names)
        for each in found:
            assert isinstance(each, Failed)
            unread = recovery.partition_of(each.agent_id) == 1
            assert isinstance(each.error, Unavailable if unread else AgentNotFound)
        with pytest.raises(Unavailable):
            list(bulk.recover_many(recovery))
    finally:
        recovery.close()
