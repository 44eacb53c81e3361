"""Watches: an agent's versions as they arrive, as whole states or as changes."""

from __future__ import annotations

import asyncio
import json
import logging
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, fields, replace
from datetime import timedelta
from functools import partial
from math import inf
from typing import Any

from headwater.concurrency.threads import check_cancelled, in_new_watch_thread, in_watch_thread
from headwater.config.convert import as_count
from headwater.errors import (
    AgentNotFound,
    ConfigError,
    RetryableError,
    UndecodableRecord,
    Unprovable,
)
from headwater.lifecycle.lifecycle import Lifecycle
from headwater.lifecycle.queries.confirmation import ask_again, confirmed
from headwater.lifecycle.queries.outcomes import DELETED, STATUS_KINDS, WatchOutcome, outcome_at
from headwater.log.fold import VERSIONED, Admission, FoldedAgent, fold
from headwater.log.records import StateChange
from headwater.producer.sessions.context import Context
from headwater.producer.steps.waits import AgentWait
from headwater.recovery import Recovered
from headwater.recovery.followers.followed_agent import FollowedAgent
from headwater.recovery.history.past import Missing
from headwater.recovery.history.time_travel import past_of
from headwater.state.diff import diff
from headwater.state.json_patch import json_patch, replacing
from headwater.state.model import Document
from headwater.state.patch import BASIC_FORMAT, decode_patch, patch_format
from headwater.state.runtime.lifecycle import outcome_of

log = logging.getLogger("headwater.client")


_AGAIN_S = 0.25
# A watch that resumes from further back begins with the whole state instead.
_MISSED_VERSIONS = 10_000
_MISSED_BYTES = 4 << 20
_MISSED_RECORDS = 200_000


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchedState(Recovered):
    """One version of a watched agent. With ``until_finished``, the last one has the ``outcome``."""

    outcome: WatchOutcome | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Update:
    """What one version of an agent changed.

    ``patch`` is a JSON Patch with one more operation: ``text`` appends to a string. With ``reset``
    it replaces the whole state, and versions before it may have been left out. ``restarted`` marks
    the first change after a claim: the former owner may have left a step unfinished. ``deleted``
    marks the last update. With ``until_finished``, the last one has the ``outcome``.

    Notes:
    - A patch uses ``add``, ``replace``, ``remove`` and ``text``. Migrations are not applied to it.
    - You get a reset for version 1, after a restore, and when a watch cannot resume. It cannot
      resume if its events were deleted, if ``after`` is unknown or belongs to a deleted agent, or
      across more than 10,000 versions, 4 MiB of changes or 200,000 records of the partition.
    - On ``restarted``, discard unfinished output. A node also claims an agent after a failed step.
    - Values that JSON lacks are tagged, as in ``{"$date": "2030-01-02"}``. The integer key 1
      becomes ``"$int:1"``.
    - An outcome's ``status`` is done, failed, cancelled or deleted. It is paused or quarantined if
      the agent's failures need a person. If the outcome comes without a new version, the last item
      has an empty patch or repeats the state, so a reader that reconnects still gets it.
    - To stream tokens, extend a string in WEAK changes, or assign a text that begins with the
      stored one. The log and the patch carry only the new text, at about 200 bytes a token. A
      string of under 64 characters is sent whole, unless you extend it twice in a row.
    """

    agent_id: str
    version: int
    patch: list[dict[str, Any]]
    reset: bool = False
    restarted: bool = False
    deleted: bool = False
    outcome: WatchOutcome | None = None

    def to_json(self) -> str:
        """All fields as one line of JSON, as for the data of a server-sent event."""
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        if outcome := values.pop("outcome"):
            values["outcome"] = json.loads(outcome.to_json())
        return json.dumps(values, separators=(",", ":"))


class Watch[T: ("WatchedState", "Update")](FollowedAgent, ABC):
    """One watch, to be iterated once, by a thread or a task. A task takes a thread only while it
    needs the brokers.
    """

    def __init__(self, context: Context, agent_id: str, timeout: timedelta | None) -> None:
        self._arrived = AgentWait(f"the next version of agent {agent_id!r}")
        super().__init__(context.recovery, agent_id, self._arrived.set)
        self._context, self._replica = context, context.replica
        self._timeout_s = inf if timeout is None else timeout.total_seconds()
        self._deadline_s = inf
        self._found: Recovered | None = None
        self._ready: deque[T] = deque()
        self._ended = self._may_have_finished = False
        self._is_current = False
        """Whether it has read a record from after its beginning, which no isolated broker has."""
        self._lifecycle: Lifecycle | None = None

    def end_with_agent(self, lifecycle: Lifecycle) -> None:
        """Have the watch end when a wait for the agent's result would."""
        self._lifecycle = lifecycle

    def __iter__(self) -> Iterator[T]:
        with closing(self):
            while self._wait():
                yield self._ready.popleft()

    async def __aiter__(self) -> AsyncIterator[T]:
        with closing(self):
            while await self._wait_async():
                yield self._ready.popleft()
                await asyncio.sleep(0)  # a backlog must not keep other tasks waiting

    def _wait(self) -> bool:
        """Wait until an item is ready; False if the watch has ended."""
        with self._arrived.lasting():
            while True:
                check_cancelled()
                self._read(block=True)
                if self._ready or (left_s := self._left_s()) <= 0:
                    return bool(self._ready)
                self._arrived.wait(min(left_s, _AGAIN_S))

    async def _wait_async(self) -> bool:
        with self._arrived.lasting():
            while True:
                is_done = self._read(block=False)
                if self._found is None and self._recovery.is_distant:
                    is_done = await in_new_watch_thread(self._read, block=True)
                elif not is_done:
                    is_done = await in_watch_thread(self._read, block=True)
                if self._ready or (left_s := self._left_s()) <= 0:
                    return bool(self._ready)
                await self._arrived.wait_async(left_s if is_done else min(left_s, _AGAIN_S))

    def _left_s(self) -> float:
        return 0.0 if self._ended else self._deadline_s - time.monotonic()

    def _read(self, *, block: bool) -> bool:
        """Prepare the next item, if it has arrived. False if that needs the brokers, without
        ``block``, or they do not answer.
        """
        try:
            return self.read_arrived(block=block)
        except RetryableError as error:
            if self._found is None:
                raise
            log.info("agent %s is not watched for now: %s", self._agent_id, error)
            return False

    def read_arrived(self, *, block: bool = False) -> bool:
        """Also gives the last item its outcome."""
        is_read = super().read_arrived(block=block)
        if self._lifecycle is None or not self._may_have_finished:
            return is_read
        if not block:
            return False
        outcome: WatchOutcome | None = DELETED
        if not self._ended:
            assert self._found is not None
            outcome = outcome_at(self._lifecycle, self._found, self.next_offset)
            if outcome is not None and not self._is_current:
                ask = partial(self._newest_outcome, self._lifecycle)
                outcome = ask_again(self._context, [self._agent_id], ask)
        if outcome is not None:
            last = self._ready.pop() if self._ready else self._unchanged()
            self._ready.append(replace(last, outcome=outcome))
        self._ended, self._may_have_finished = outcome is not None, False
        return is_read

    def _newest_outcome(self, lifecycle: Lifecycle) -> WatchOutcome | None:
        """None if the agent has further versions, which the watch is yet to read."""
        found = self._replica.newest(self._agent_id)
        is_same = found.version == self.head.version
        return outcome_at(lifecycle, found, found.next_offset) if is_same else None

    def _wants_more(self) -> bool:
        return not (self._ready or self._ended)

    def _note(self, change: StateChange, admission: Admission) -> None:
        self._is_current = True
        self._may_have_finished |= change.kind in STATUS_KINDS

    def _take(self, change: StateChange, offset: int) -> None:
        assert self._found is not None
        self._fold(self._found, change, offset)
        if change.kind in VERSIONED:
            self._ended = self.head.deleted
            self._may_have_finished |= bool(self._lifecycle and outcome_of(self.agent.document))
            self._deadline_s = time.monotonic() + self._timeout_s

    def recover(self, until: int | None = None) -> None:
        """Begin with the newest state: at first, and if the watcher is slower than retention."""
        self.close()
        self._recovery.follower.check()
        before, ask = self._found, partial(self._replica.newest, self._agent_id)
        found = confirmed(self._context, self._agent_id, ask, lambda each: not each.head.exists)
        self._may_have_finished = True
        if not found.head.exists:
            if before is None:
                why = "was deleted" if found.head.deleted else "is not in the log"
                raise AgentNotFound(f"agent {self._agent_id!r} {why}")
            self._ended = True
            self._vanished(before.version + 1)
            return
        if before is None or found.version != before.version:
            self._begin(found, is_first=before is None)
            self._deadline_s = time.monotonic() + self._timeout_s
        self._found = found
        self.adopt(found)

    @abstractmethod
    def _begin(self, found: Recovered, *, is_first: bool) -> None:
        """Prepare the items that lead to an agent that was recovered."""

    @abstractmethod
    def _fold(self, found: Recovered, change: StateChange, offset: int) -> None:
        """Fold an admitted record, and prepare its item if it has one."""

    @abstractmethod
    def _vanished(self, version: int) -> None:
        """The agent was deleted, and that record is not kept any more."""

    @abstractmethod
    def _unchanged(self) -> T:
        """An item that repeats the last version, for an outcome that came without a change."""


class StateWatch(Watch[WatchedState]):
    """The agent now, and at each later version."""

    def __init__(
        self,
        context: Context,
        agent_id: str,
        timeout: timedelta | None,
        upgraded: Callable[[Recovered], Recovered],
    ) -> None:
        super().__init__(context, agent_id, timeout)
        self._upgraded = upgraded

    def _begin(self, found: Recovered, *, is_first: bool) -> None:
        self._add(found, found.next_offset)

    def _fold(self, found: Recovered, change: StateChange, offset: int) -> None:
        fold(found.agent, change)
        if change.kind in VERSIONED and not found.head.deleted:
            self._add(found, offset + 1)

    def _vanished(self, version: int) -> None:
        """There is no state to show."""

    def _add(self, found: Recovered, next_offset: int) -> None:
        still = replace(found, agent=found.agent.share(), next_offset=next_offset)
        still = self._upgraded(still)
        self._last = WatchedState(**{e.name: getattr(still, e.name) for e in fields(Recovered)})
        self._ready.append(self._last)

    def _unchanged(self) -> WatchedState:
        return self._last


class UpdateWatch(Watch[Update]):
    """The changes after a version. ``select`` picks the part of a state that a reset has."""

    def __init__(
        self,
        context: Context,
        agent_id: str,
        timeout: timedelta | None,
        after: int | str,
        select: Callable[[Document], Document] = dict,
    ) -> None:
        super().__init__(context, agent_id, timeout)
        self._select = select
        self._after = as_count(after, "after")
        if self._after < 0:
            raise ConfigError(f"after={after!r} is not a version; 0 is before the first change")
        self._seen = context.causality.recovered
        self._claimed = False

    def _begin(self, found: Recovered, *, is_first: bool) -> None:
        missed = None
        if is_first and 0 <= found.version - self._after <= _MISSED_VERSIONS:
            with suppress(Missing, Unprovable):  # the events were deleted
                missed = [] if found.version == self._after else self._missed(found)
        self._seen(found.partition, found.next_offset)
        self._ready += [self._whole(found.agent)] if missed is None else missed

    def _missed(self, found: Recovered) -> list[Update] | None:
        """The updates up to ``found``; None if they are too many, or do not lead there."""
        recovery, missed = self._recovery, []
        size_bytes = parts_bytes = 0
        point = past_of(recovery, self._agent_id).before(self._after)
        agent, span = point.agent, (point.next_offset, found.next_offset)
        if found.next_offset - point.next_offset > _MISSED_RECORDS:
            return None
        for event in recovery.events(found.partition, {self._agent_id.encode()}, *span):
            before = agent.share()
            try:
                change, admission = recovery.fold(agent, event)
            except UndecodableRecord:
                continue
            if change.kind == "PART" and agent.head.version >= self._after:
                parts_bytes += len(change.patch)
                if parts_bytes > _MISSED_BYTES:  # before their change is joined and decoded
                    return None
            if admission is not Admission.ADMITTED:
                continue
            update = self._update(before, agent, change, is_basic=_is_basic(change))
            if update is not None and update.version > self._after:
                missed.append(update)
                size_bytes += len(change.patch)
                # What came before a deletion belongs to another agent with the same id.
                if update.deleted or size_bytes > _MISSED_BYTES:
                    return None
        return missed if agent.head.hash == found.head.hash else None

    def _fold(self, found: Recovered, change: StateChange, offset: int) -> None:
        is_basic = _is_basic(change)
        before = replace(found.agent) if is_basic else found.agent.share()
        fold(found.agent, change)
        if (update := self._update(before, found.agent, change, is_basic=is_basic)) is not None:
            self._seen(found.partition, offset + 1)
            self._ready.append(update)

    def _vanished(self, version: int) -> None:
        self._ready.append(Update(agent_id=self._agent_id, version=version, patch=[], deleted=True))

    def _unchanged(self) -> Update:
        return Update(agent_id=self._agent_id, version=self.head.version, patch=[])

    def _update(
        self, before: FoldedAgent, agent: FoldedAgent, change: StateChange, *, is_basic: bool
    ) -> Update | None:
        """The update for a record that was just folded. ``before`` needs a document of its own
        unless the change ``is_basic``.
        """
        # Only a claim makes a hash other than its digest.
        self._claimed |= before.head.hash != before.head.record
        if change.kind not in VERSIONED:
            return None
        head, restarted, self._claimed = agent.head, self._claimed, False
        made = partial(Update, agent_id=head.agent_id, version=head.version)
        if head.deleted:
            return made(patch=[], deleted=True)
        if change.kind == "RESTORE" or head.version == 1:
            return self._whole(agent)
        if not change.patch or agent.inapplicable != before.inapplicable:
            ops = []
        elif is_basic:
            ops = decode_patch(change.patch)
        else:  # JSON Patch lacks its operations
            ops = diff(before.document, agent.document, data_format=BASIC_FORMAT)
        return made(patch=json_patch(ops), restarted=restarted)

    def _whole(self, agent: FoldedAgent) -> Update:
        head, patch = agent.head, replacing(self._select(agent.document))
        return Update(agent_id=head.agent_id, version=head.version, patch=patch, reset=True)


def _is_basic(change: StateChange) -> bool:
    """Whether JSON Patch has all operations of a change."""
    return patch_format(change.patch) == BASIC_FORMAT
