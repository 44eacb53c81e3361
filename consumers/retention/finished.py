"""Expiry: erases hosted agents ``finished_keep`` after they have finished, and others ``idle_keep``
after their last change.

The cache only names candidates. Each is checked against its log, and erased only if it and its
inboxes are still as they were checked.
"""

from __future__ import annotations

import logging
import threading
import time
from contextlib import ExitStack, closing
from datetime import timedelta
from functools import cached_property

from headwater.client import Client
from headwater.client.hosting import lifecycle_of
from headwater.config import Config
from headwater.config.durations import format_duration
from headwater.errors import (
    AgentNotFound,
    AgentOwned,
    Conflict,
    HeadwaterError,
    RetryableError,
    Unprovable,
)
from headwater.fleet.audit import audit_record
from headwater.fleet.components import agent_component
from headwater.life.expiring import FamilyMember, expired_family, is_shared
from headwater.life.lifecycle import Lifecycle
from headwater.recovery import Recovered
from headwater.state.belongings import attached_to
from headwater.state.life import parent_of

from .cache import RetentionCache

log = logging.getLogger("headwater.retention")

_CLAIM_TIMEOUT = timedelta(seconds=10)
_LONGEST_S = 600.0
"""Then the rest waits for the next pass, which a backlog must not hold up."""
_CHECKS = 10
"""How often an agent that has to stay is checked again within its keep time."""
_MS = timedelta(milliseconds=1)


def expire_agents(
    config: Config,
    cache: RetentionCache,
    now_ms: int,
    stop: threading.Event | None,
    *,
    with_idle: bool,
) -> int:
    """Erase the agents that have expired at ``now_ms``; their number, without their belongings."""
    began_s = time.monotonic()

    def has_time(seconds: float) -> bool:
        return time.monotonic() - began_s < seconds and not (stop is not None and stop.is_set())

    with _Expirer(config, cache, now_ms) as expirer:
        expirer.callback(cache.commit)
        for owner in cache.unlisted() if with_idle else ():
            if not (with_idle := has_time(_LONGEST_S / 2)):
                break
            expirer.list_attached(owner)
        for name, finished in cache.expiring(now_ms):
            if not has_time(_LONGEST_S):
                break
            if finished and config.finished_keep:
                expirer.expire(name, config.finished_keep, is_hosted=True)
            elif cache.is_attached(name):
                cache.postpone(name, None)
            elif with_idle and config.idle_keep:
                expirer.expire(name, config.idle_keep, is_hosted=False)
        return expirer.expired


class _Expirer(ExitStack):
    """The expiries of one pass."""

    def __init__(self, config: Config, cache: RetentionCache, now_ms: int) -> None:
        super().__init__()
        self._config = config
        self._cache = cache
        self._now_ms = now_ms
        self.expired = 0

    @cached_property
    def _life(self) -> Lifecycle:
        # Its heartbeats are a client's, and must not pass for the service's.
        own = self._config.with_(node_id=f"{self._config.node_id}-expiry")
        return lifecycle_of(self.enter_context(closing(Client(own, follow_index=True))))

    def _look(self, agent_id: str) -> Recovered:
        return self._life.recovery.look(agent_id)

    def list_attached(self, owner: str) -> None:
        """Note what an agent has attached, which no state but its own says."""
        try:
            attached = attached_to(owner, self._look(owner).agent.document)
        except Unprovable as error:
            log.warning("what agent %r has attached is unknown, and may expire: %s", owner, error)
        else:
            self._cache.set_attached(owner, attached.keys() - {owner})

    def expire(self, agent_id: str, keep: timedelta, *, is_hosted: bool) -> None:
        """Erase an agent if it has expired, or else postpone its next check."""
        keep_ms = keep // _MS

        def is_recent(_: str, at_ms: int) -> bool:
            return at_ms > self._now_ms - keep_ms

        again_at: int | None = self._now_ms + max(keep_ms // _CHECKS, 1)
        try:
            root = self._look(agent_id)
            if not root.head.exists or (not is_hosted and is_shared(root)):
                again_at = None
            elif family := expired_family(self._life.context, root, is_recent, is_hosted=is_hosted):
                self._erase(family, keep)
                again_at = None
        except AgentNotFound:
            again_at = None  # with its parent
        except Conflict as error:
            log.info("an expiry is called off: %s", error)
        except HeadwaterError as error:
            log.warning("agent %r has expired, and is not erased yet: %s", agent_id, error)
            is_in_use = isinstance(error, AgentOwned) and not is_hosted
            if isinstance(error, RetryableError) and not is_in_use:
                return
        self._cache.postpone(agent_id, again_at)

    def _erase(self, family: list[FamilyMember], keep: timedelta) -> None:
        root, unread = family[0].found, sum(each.unread for each in family)
        # The lease of a dead owner has to expire.
        lease = timedelta(milliseconds=root.head.lease_ms if root.head.owned else 0)
        timeout = max(_CLAIM_TIMEOUT, 2 * lease)
        self._life.deleter.expire(family, timeout)
        actor = f"retention:{self._config.node_id}"
        message = f"expired after {format_duration(keep)}"
        message += f"; unread messages: {unread}" if unread else ""
        component = agent_component(root.agent_id)
        self._life.context.publisher.audit(
            audit_record(actor, "agent.erased", component, message=message)
        )
        self.expired += 1
        if (parent := parent_of(root.agent.document)) is not None:
            self._cache.make_due(parent.encode())  # it may have been postponed for this child
