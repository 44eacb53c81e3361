"""Recovering many agents at once."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from headwater.config import Config
from headwater.errors import AgentNotFound, CorruptData, Unavailable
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


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"asked_for": True}, [Failed]),
        ({"asked_for": False}, []),
        ({"asked_for": True, "missing_ok": True}, [SimpleNamespace]),
    ],
)
def test_a_deleted_agent_with_damaged_snapshots_counts_as_any_other_deleted_agent(
    monkeypatch, options, expected
):
    def fail(*_):
        raise CorruptData("a snapshot is damaged", "checksum")

    monkeypatch.setattr(bulk, "_verify_snapshots", fail)
    recovery = Recovery(Config(bootstrap_servers="127.0.0.1:1"), 1)
    deleted = SimpleNamespace(head=SimpleNamespace(exists=False, deleted=True))
    monkeypatch.setattr(recovery, "recover_or_empty", lambda *_, **__: deleted)
    portion = bulk._Portion(partition=0, end=0, agents=[bulk.ReadAgent(key=b"a", entry=None)])
    try:
        assert [type(e) for e in bulk._recover_portion(recovery, portion, **options)] == expected
    finally:
        recovery.close()
