"""Releasing agents that no session uses."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec
import pytest

from headwater.config import Config
from headwater.errors import Unavailable
from headwater.log.chain import partition_of
from headwater.log.fold import new_agent
from headwater.producer.ownership import held_claims
from headwater.producer.ownership.held_claims import Claims
from headwater.recovery import Recovered
from headwater.recovery.recover import HeadsOnly
from tests.support.processes import eventually

NONCE = b"n" * 16


class Heads(HeadsOnly):
    """Every agent has the same claim; the partition of "lost" cannot be read."""

    def recover_or_empty(self, agent_id: str, **_: Any) -> Recovered:
        """The agent's head."""
        if agent_id == "lost":
            raise Unavailable("no leader")
        agent = new_agent(agent_id)
        agent.head = msgspec.structs.replace(agent.head, nonce=NONCE)
        numbers: Any = dict.fromkeys(("records", "size_bytes", "snapshots", "tail_records"), 0)
        return Recovered(agent=agent, partition=0, next_offset=0, seconds=0.0, **numbers)

    def advance_many(self, recovered: Iterable[Recovered], _: Any = None) -> Iterator[Any]:
        """Nothing is new."""
        yield list(recovered)


def look_heads(heads, _partition, keys):
    return [heads.recover_or_empty(key.decode()) for key in keys]


class ReleasingLease:
    """Notes the agents that are released."""

    node_id, incarnation, lease_ms = "n", bytes(16), 3000

    def __init__(self) -> None:
        self.released: set[bytes] = set()

    def send_claims(self, claims: Iterable[tuple[int, bytes, bytes]]) -> None:
        """Take RELEASE records."""
        self.released.update(key for _, key, _ in claims)


def test_an_agent_that_cannot_be_read_holds_up_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """They are in different partitions."""
    monkeypatch.setattr(held_claims, "HeadsOnly", Heads)
    monkeypatch.setattr(held_claims, "look_heads", look_heads)
    lease: Any = ReleasingLease()
    claims = Claims(Config(bootstrap_servers="127.0.0.1:1"), 8, lease)
    claims.add({})
    names = [f"agent-{number}" for number in range(20)]
    for name in ("lost", *names):
        claims.give_up(name, [NONCE])
    others = {n.encode() for n in names if partition_of(n.encode(), 8) != partition_of(b"lost", 8)}
    eventually(lambda: lease.released >= others, 10, "releases")
    claims.close(5)
