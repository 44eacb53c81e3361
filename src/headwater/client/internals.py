"""What nodes and services need of a `Client` beyond its public interface."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any

from headwater.client.migrations import Migrations
from headwater.client.sync import Client
from headwater.lifecycle.lifecycle import Lifecycle
from headwater.producer.messages.inboxes import BULK_FROM
from headwater.producer.ownership.heartbeats import HeartbeatTracker
from headwater.producer.sessions.session import Opened
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.inbox import CURSOR


def lifecycle_of(client: Client) -> Lifecycle:
    """The lifecycle objects of a connection."""
    return client._life


def close_client(client: Client, timeout_s: float) -> None:
    """``Client.close``, which waits at most ``timeout_s`` for what is in flight."""
    client._close(min(timeout_s, client.config.send_timeout.total_seconds()))


def use_migrations(client: Client, by_kind: Mapping[str, Migrations | None]) -> None:
    """Let a connection upgrade the agents of these kinds when it reads or opens them."""
    client._upgrades.by_kind = {name: each for name, each in by_kind.items() if each is not None}


def claim_many(
    client: Client,
    agent_ids: Iterable[str],
    receivers: Iterable[str],
    young: Container[str],
    **options: Any,
) -> Iterator[Opened]:
    """Claim agents for a node, with the ``options`` of ``Client._open_many``. The inboxes of the
    ``receivers`` are loaded meanwhile, and in a takeover those of all agents. ``young`` agents have
    never been claimed.
    """
    names = list(agent_ids)
    older = [name for name in names if name not in young]
    loaded = dict.fromkeys([*receivers, *(older if len(older) >= BULK_FROM else ())])
    # They are kept while this reference exists.
    _inboxes = client._inboxes.prefetch(loaded, young, options.get("replicas", {}))
    for each in client._open_many(names, **options):
        session = each.session
        if session and each.agent_id in loaded and CURSOR in runtime_of(session._document):
            session._inbox.feed.arrived()  # it has taken messages before, so it keeps the inbox
        yield each


def share_heartbeats(client: Client, heartbeats: HeartbeatTracker) -> None:
    """Let the client's claims and limits use a tracker that the caller feeds."""
    client._context.claimer.owners.node_tracker = heartbeats
    client._permits.heartbeats = heartbeats
