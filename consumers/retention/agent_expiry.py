"""Expiry: erases hosted agents ``finished_keep`` after they have finished, and others ``idle_keep``
after their last change.

The cache only names candidates. Each is checked against its log, and erased only if it and its
inboxes are still as they were checked. The candidates of a partition share batches.

Retention looks for due agents at least every five minutes, and works through a backlog without a
pause. If it is killed, the compactor and the next instance complete its expiries. An audit record
precedes its erasure, so it can then appear twice, or for an agent that a new change has spared.

A family does not expire while a child is unfinished or has changed within the keep time, or while
one of its states or inboxes is damaged. A set-aside message keeps it until that is taken or
dropped, and a message with ``start`` until the agent has run for it. Any other unread message
restarts the keep time, and is then erased with its agent. Calling off an expiry changes no state,
status or result. Once an expiry is recorded, a send with ``start`` waits for it, for
``send_timeout`` at most.

``idle_keep`` also spares shared states, agents that a running program owns, and agents whose
attached agents are not all idle. Inboxes and pages go only with their agent. An attached agent is
spared until it is detached or its holder is deleted, but its idle time counts meanwhile.

A spared agent is checked again after a tenth of the keep time, when it changes, or when this
instance erases one of its children. A damaged family counts as overdue, and is checked again within
half an hour.

Only the holder's state records an attachment. So no idle agent expires until every state that is
large or has attachments has been read, or while the compactor is more than ``max_compactor_lag``
behind. For a damaged state, the attachments last read are used. An intact but unreadable one stops
all idle expiry until it is repaired. Finished agents still expire.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from enum import Enum, auto
from itertools import chain, islice, takewhile
from queue import Empty, SimpleQueue
from typing import NamedTuple

from headwater.client import Client
from headwater.client.internals import lifecycle_of
from headwater.concurrency.staged import CALLS_PER_BATCH, Staged
from headwater.config import Config
from headwater.config.durations import format_duration
from headwater.errors import (
    AgentNotFound,
    AgentOwned,
    ConfigError,
    Conflict,
    HeadwaterError,
    RetryableError,
    Unprovable,
)
from headwater.lifecycle.expire import FamilyMember, expired_family, is_shared
from headwater.lifecycle.lifecycle import Lifecycle
from headwater.log.messages.inboxes import inbox_id
from headwater.producer.publish.staged_calls import reading_agent
from headwater.recovery import Recovered
from headwater.recovery.bulk import look_many
from headwater.state.runtime.belongings import attached_to
from headwater.state.runtime.lifecycle import parent_of

from .cache import RetentionCache
from .expiry_share import ExpiryShare
from .inventory import Followed

log = logging.getLogger("headwater.retention")

_CLAIM_TIMEOUT = timedelta(seconds=10)
_LONGEST_S = 600.0
"""Then a round ends, and the next one follows the pass that is due."""
_UNDER_WAY = 3 * CALLS_PER_BATCH // 2
"""With fewer places taken, the next batch begins: one computes while another waits for brokers."""
_PLACE_BYTES, _PLACES_OF_ATTACHED = 16 << 10, 2
"""A batch holds its states in memory, so a large one takes several places."""
_LAST_WAIT_S = 5.0
_CHECKS = 10
"""How often an agent that has to stay is checked again within its keep time."""
_RETRY_MS = 1_800_000
"""The longest pause after an error that needs a person."""
_MS = timedelta(milliseconds=1)


class ExpiryCandidate(NamedTuple):
    """An agent that may have been unused for ``keep``, and its ``places`` in a batch."""

    agent_id: str
    keep: timedelta
    is_hosted: bool
    places: int = 1


class ExpiryOutcome(Enum):
    """The result of checking a candidate."""

    ERASED = auto()
    EXEMPT = auto()
    """It is gone, or never expires."""
    STAYS = auto()
    FAILED = auto()
    UNDECIDED = auto()
    """The next round tries again."""
    OVERLAPS = auto()
    """Another expiry of this process has a member of its family."""


class ExpiryRounds:
    """Expires the candidates that the cache has in the partitions ``own``. Not thread-safe."""

    def __init__(
        self,
        config: Config,
        cache: RetentionCache,
        share: ExpiryShare,
        own: Callable[[], Collection[int]],
    ) -> None:
        self._config, self._cache, self._share = config, cache, share
        self._read_own = own
        self._checked: set[int] = set()
        """The partitions that it had throughout the round. Only there is a due agent overdue: the
        cache also offers agents that have to stay, with times that may be long past.
        """
        self._expirer = Expirer(config)
        self._failed: dict[str, int] = {}
        """When to try these again. In the cache they stay due, and so count as overdue."""

    def close(self) -> None:
        """Disconnect until the next round with work."""
        self._expirer.close()

    def run(self, now_ms: int, stop: threading.Event | None, *, with_idle: bool) -> int:
        """Erase the agents that have expired at ``now_ms``; their number, without belongings."""
        began_s, before, has_work = time.monotonic(), self._share.expired, False

        def has_time(seconds: float = _LONGEST_S) -> bool:
            return time.monotonic() - began_s < seconds and not (stop is not None and stop.is_set())

        self._failed = {name: at for name, at in self._failed.items() if at > now_ms}
        try:
            with_idle = with_idle and self._list_attached(lambda: has_time(_LONGEST_S / 2))
            candidates = self._candidates(now_ms, has_time, with_idle=with_idle)
            for candidate, outcome in self._expirer.expire(candidates, now_ms, has_time):
                self._note(candidate, outcome, now_ms)
                has_work = True
            while self._expirer.parents:  # they may have been postponed for their children
                self._cache.make_due(self._expirer.parents.pop().encode())
            first_at = self._cache.first_expiry(self._checked)
            self._share.note_progress(first_at, self._cache.header.read_at)
        finally:
            self._cache.commit()
            if not has_work:
                self.close()
        return self._share.expired - before

    def _list_attached(self, has_time: Callable[[], bool]) -> bool:
        """Note what agents have attached, which only their states say; whether all are known."""
        owners, are_known = self._cache.unlisted(), True
        while batch := list(islice(owners, CALLS_PER_BATCH)):
            if not has_time():
                return False
            for owner, attached in self._expirer.attached_to(batch):
                if attached is None:
                    are_known = False
                else:
                    self._cache.set_attached(owner, attached)
        return are_known

    def _candidates(
        self, now_ms: int, has_time: Callable[[], bool], *, with_idle: bool
    ) -> Iterator[ExpiryCandidate]:
        """The oldest first, in portions that have about a batch for each partition."""
        cache, config = self._cache, self._config
        count = len(cache.header.partitions)
        self._checked = set(range(count))
        due = takewhile(lambda _: has_time(), cache.expiring(now_ms))
        for first in due:
            own = self._read_own()
            self._checked.intersection_update(own)
            if not own:
                return
            rows = chain([first], due)
            portion = ((p, name) for _, name, p in rows if p in own and name not in self._failed)
            for part, name in sorted(islice(portion, CALLS_PER_BATCH * len(own))):
                agent = cache.agent(name.encode(), part)
                places = _places(agent, cache.agent(inbox_id(name, count).encode(), part))
                if agent.finished.get(name) and config.finished_keep:
                    yield ExpiryCandidate(name, config.finished_keep, is_hosted=True, places=places)
                elif cache.is_attached(name):
                    cache.postpone(name, None)
                elif with_idle and config.idle_keep:
                    yield ExpiryCandidate(name, config.idle_keep, is_hosted=False, places=places)

    def _note(self, candidate: ExpiryCandidate, outcome: ExpiryOutcome, now_ms: int) -> None:
        name, again_at = candidate.agent_id, now_ms + max(candidate.keep // _MS // _CHECKS, 1)
        if outcome is ExpiryOutcome.ERASED:
            self._share.expired += 1
        if outcome is ExpiryOutcome.FAILED:
            self._failed[name] = min(again_at, now_ms + _RETRY_MS)
        elif outcome is not ExpiryOutcome.UNDECIDED:
            self._cache.postpone(name, again_at if outcome is ExpiryOutcome.STAYS else None)


class Expirer:
    """Checks and erases agents in batches, by a client of its own. For one thread."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._client: Client | None = None
        self._lock = threading.Lock()
        self._taken: set[str] = set()
        """Members of families whose expiries have begun: a second one would call the first off."""
        self.parents: set[str] = set()
        """Of the erased agents, until the caller removes them."""

    def close(self) -> None:
        """Disconnect until it is needed."""
        client, self._client = self._client, None
        if client is not None:
            client.close()

    def _connected(self) -> Lifecycle:
        if self._client is None:
            # Its heartbeats are a client's, and must not pass for the service's.
            own = self._config.with_(node_id=f"{self._config.node_id}-expiry")
            self._client = Client(own, follow_index=True)
        return lifecycle_of(self._client)

    def attached_to(self, owners: Collection[str]) -> Iterator[tuple[str, set[str] | None]]:
        """Each agent with the ids that it has attached, or None if they cannot be read now. Leaves
        out an agent whose state is lost.
        """
        for found in look_many(self._connected().recovery, owners):
            name = found.agent_id
            try:
                if not isinstance(found, Recovered):
                    raise found.error
                yield name, attached_to(name, found.agent.document).keys() - {name}
            except (Unprovable, AgentNotFound) as error:
                log.warning(
                    "what agent %r has attached is unknown, and may expire: %s", name, error
                )
            except RetryableError, ConfigError:
                raise
            except (HeadwaterError, TypeError) as error:
                log.warning(
                    "idle agents do not expire while agent %r is unreadable: %s", name, error
                )
                yield name, None

    def expire(
        self,
        candidates: Iterable[ExpiryCandidate],
        now_ms: int,
        has_time: Callable[[], bool] = lambda: True,
    ) -> Iterator[tuple[ExpiryCandidate, ExpiryOutcome]]:
        """Yield the candidates as they are decided. One that waits holds up no other."""
        left, later = iter(candidates), list[ExpiryCandidate]()
        running: dict[Future[ExpiryOutcome], ExpiryCandidate] = {}
        ended: SimpleQueue[Future[ExpiryOutcome]] = SimpleQueue()
        self._taken.clear()
        while True:
            has_room = sum(each.places for each in running.values()) < _UNDER_WAY and has_time()
            if has_room and (batch := list(_next_batch(left))):
                life = self._connected()
                calls = [self._deciding(life, each, now_ms) for each in batch]
                for future, each in zip(life.context.batcher.submit_all(calls), batch, strict=True):
                    running[future] = each
                    future.add_done_callback(ended.put)
            elif running:
                if (done := _next_ended(ended, has_time)) is None:
                    return
                candidate = running.pop(done)
                if (outcome := done.result()) is ExpiryOutcome.OVERLAPS:
                    later.append(candidate)
                else:
                    yield candidate, outcome
            elif later:
                left, later = iter(later), []
                self._taken.clear()
            else:
                return

    def _deciding(
        self, life: Lifecycle, candidate: ExpiryCandidate, now_ms: int
    ) -> Staged[ExpiryOutcome]:
        agent_id, keep, is_hosted, _ = candidate

        def is_recent(_: str, at_ms: int) -> bool:
            return at_ms > now_ms - keep // _MS

        try:
            root = yield from reading_agent(life.recovery, agent_id)
            if not root.head.exists or (not is_hosted and is_shared(root)):
                return ExpiryOutcome.EXEMPT
            family = yield from expired_family(life.context, root, is_recent, is_hosted=is_hosted)
            return (yield from self._erasing(life, family, keep)) if family else ExpiryOutcome.STAYS
        except AgentNotFound:
            return ExpiryOutcome.EXEMPT  # with its parent
        except Conflict as error:
            log.info("an expiry is called off: %s", error)
            return ExpiryOutcome.UNDECIDED
        except HeadwaterError as error:
            log.warning("agent %r has expired, and is not erased yet: %s", agent_id, error)
            if isinstance(error, AgentOwned) and not is_hosted:
                return ExpiryOutcome.STAYS
            is_retryable = isinstance(error, RetryableError)
            return ExpiryOutcome.UNDECIDED if is_retryable else ExpiryOutcome.FAILED
        except Exception:  # a malformed state would otherwise end every round, and the service
            log.exception("agent %r has expired, and is not erased yet", agent_id)
            return ExpiryOutcome.FAILED

    def _erasing(
        self, life: Lifecycle, family: list[FamilyMember], keep: timedelta
    ) -> Staged[ExpiryOutcome]:
        with self._lock:
            if not self._taken.isdisjoint(names := [each.found.agent_id for each in family]):
                return ExpiryOutcome.OVERLAPS
            self._taken.update(names)
        root, unread = family[0].found, sum(each.unread for each in family)
        # The lease of a dead owner has to expire.
        lease = timedelta(milliseconds=root.head.lease_ms if root.head.owned else 0)
        timeout, actor = max(_CLAIM_TIMEOUT, 2 * lease), f"retention:{self._config.node_id}"
        message = f"expired after {format_duration(keep)}"
        message += f"; unread messages: {unread}" if unread else ""
        yield from life.deleter.expiring(family, timeout, actor=actor, why=message)
        if (parent := parent_of(root.agent.document)) is not None:
            self.parents.add(parent)
        return ExpiryOutcome.ERASED


def _places(*states: Followed) -> int:
    """By the size of their current snapshots. Any compressed one may have attachments."""
    listed = {at for each in states for entry in each.index.values() for at in entry.offsets}
    current = [r for each in states for r in each.snapshots.values() if r.offset in listed]
    size_bytes = sum(each.size for each in current)
    size_bytes += sum(sum(each.chunks.get(r.key, {}).values()) for each in states for r in current)
    places = 1 + size_bytes // _PLACE_BYTES
    if any(each.attaches for each in current):
        places += _PLACES_OF_ATTACHED
    return places


def _next_batch(left: Iterator[ExpiryCandidate]) -> Iterator[ExpiryCandidate]:
    places = 0
    while places < CALLS_PER_BATCH and (candidate := next(left, None)):
        places += candidate.places
        yield candidate


def _next_ended(
    ended: SimpleQueue[Future[ExpiryOutcome]], has_time: Callable[[], bool]
) -> Future[ExpiryOutcome] | None:
    """None if the time is up, and the rest wait for owners or brokers."""
    while True:
        is_last = not has_time()
        with suppress(Empty):
            return ended.get(timeout=_LAST_WAIT_S if is_last else 1.0)
        if is_last:
            return None
