"""What nodes and services need of a `Client` beyond its public interface."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from typing import Any

from headwater.agent.heartbeats import HeartbeatTracker
from headwater.agent.session import Opened
from headwater.client.sync import Client
from headwater.life.lifecycle import Lifecycle


def lifecycle_of(client: Client) -> Lifecycle:
    """The lifecycle objects of a connection."""
    return client._life


def claim_many(
    client: Client,
    agent_ids: Iterable[str],
    receivers: Iterable[str],
    young: Container[str],
    **options: Any,
) -> Iterator[Opened]:
    """Claim agents for a node, with the ``options`` of ``Client._open_many``. The inboxes of the
    ``receivers`` are loaded meanwhile. ``young`` agents have never been claimed.
    """
    _inboxes = client._inboxes.prefetch(receivers, young)  # kept while this reference exists
    yield from client._open_many(agent_ids, **options)


def share_heartbeats(client: Client, heartbeats: HeartbeatTracker) -> None:
    """Let the client's limits use a tracker that the caller feeds."""
    client._permits.heartbeats = heartbeats
