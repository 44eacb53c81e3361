"""Expiry: erases hosted agents that finished ``finished_keep`` ago."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Mapping
from contextlib import closing
from datetime import timedelta

from headwater.client import Client
from headwater.config import Config
from headwater.config.durations import format_duration
from headwater.errors import AgentNotFound, HeadwaterError
from headwater.fleet.audit import audit_record
from headwater.fleet.components import agent_component
from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes import Routes
from headwater.state.life import children_of, outcome_of, parent_of, start_of

log = logging.getLogger("headwater.retention")

_CLAIM_TIMEOUT = timedelta(seconds=10)
_LONGEST_S = 600.0
"""Then the rest waits for the next pass, which a backlog must not hold up."""


def expire_finished(config: Config, now_ms: int, stop: threading.Event | None = None) -> int:
    """Erase the agents that have expired at ``now_ms``; their number, without their children."""
    if (keep := config.finished_keep) is None:
        return 0
    before_ms = now_ms - keep // timedelta(milliseconds=1)
    with closing(Routes(config)) as table:
        table.wait()
        done = {r.agent_id: r for r in table.all() if r.status is RouteStatus.DONE}
    due = {name: route for name, route in done.items() if route.updated_at <= before_ms}
    if not due:
        return 0
    expired, deadline_s = 0, time.monotonic() + _LONGEST_S
    actor, message = f"retention:{config.node_id}", f"expired after {format_duration(keep)}"
    # Its heartbeats are a client's, and must not pass for the service's.
    own = config.with_(node_id=f"{config.node_id}-expiry")
    with closing(Client(own, follow_index=True)) as client:
        for agent_id in due:
            if time.monotonic() > deadline_s or (stop is not None and stop.is_set()):
                break
            if _expire(client, agent_id, due, before_ms):
                record = audit_record(
                    actor, "agent.erased", agent_component(agent_id), message=message
                )
                client._publisher.audit(record)
                expired += 1
    return expired


def _expire(client: Client, agent_id: str, due: Mapping[str, Route], before_ms: int) -> bool:
    try:
        version = _expired_version(client, agent_id, due, before_ms)
        if version is not None:
            client._deleter.delete(agent_id, True, _CLAIM_TIMEOUT, version)
            return True
    except AgentNotFound:
        pass  # with its parent
    except HeadwaterError as error:
        log.warning("agent %r has expired, and is not erased yet: %s", agent_id, error)
    return False


def _expired_version(
    client: Client, agent_id: str, due: Mapping[str, Route], before_ms: int
) -> int | None:
    """The agent's version, if it has expired with all its descendants."""
    root = client._recovery.look(agent_id)
    family = [root] if root.head.exists else []
    while family:
        found = family.pop()
        head, document, route = found.head, found.agent.document, due.get(found.agent_id)
        if route is None or head.updated_at > before_ms:
            return None
        # A route outlives a restore of an unfinished version, and can outlive a predecessor.
        if not (outcome_of(document) or (route.epoch == head.epoch and not start_of(document))):
            return None
        children = map(client._recovery.look, children_of(document).keys() - {agent_id})
        family += [each for each in children if parent_of(each.agent.document) == head.agent_id]
    return root.version
