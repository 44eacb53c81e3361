"""The queue of a kind with ``max_running`` or ``max_running_per_label``, as one node sees it.

Every node orders all pending routes of the kind, and its own agents that are due. Only the front
asks for places, so neither the limit's state nor the work for one start grows with the backlog. An
agent without a node is claimed after it has got its place (docs/decisions/lives.md).

Notes:
- An agent takes a place in ``max_running`` when it begins a step. It gives up the place when it
  returns a ``Wait``, delays its next step by more than a second, finishes, fails a step, is paused
  or leaves its node. A step that a cancellation interrupts keeps the place until its call returns
  or its deadline passes. A clean-up needs no place.
- If an agent becomes due on a node and gets no place within a second, the node releases it into the
  queue. It later continues with a new instance of its class, and its failed attempts still count. A
  queued agent has no node, which has these consequences:
  - It does not count towards ``--max-agents``, and no crash is attributed to it.
  - ``locate`` returns an empty ``node_id``, and a command for all agents of a node does not include
    it.
  - Every command still works on it. If the command needs a node, as ``pause`` does, a node claims
    the agent first.
- Queued agents begin in the order in which their steps became due, by the wall clocks of the
  processes that started or woke them. There are four exceptions:
  - Agents that became due within the same millisecond, such as the children of one step, are
    ordered by id.
  - An agent that is taken over or moved while it is due comes first, so a deploy does not put it
    behind the backlog.
  - A restore from a backup does not keep the order.
  - If the node that should start an agent is full, another node takes over after two seconds. Later
    agents can begin meanwhile.
- With ``max_running_per_label``, each value of a label has its own places within the kind:
  - An agent without the label is not limited by it, but ``max_running`` still applies.
  - If several limits apply, the agent gets all its places at once, and holds none while it waits.
  - Later agents pass a queued agent until all of its labels have room at the same time.
  - If ``hw.set_labels`` changes a value, a queued agent keeps its position under the new value. A
    running agent counts under the old value until it gives up its place.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from itertools import islice

from headwater.concurrency.clock import Clock
from headwater.concurrency.locks import SafeLock
from headwater.fleet.records import Route
from headwater.log.messages.limits import (
    ANY_NUMBER,
    Allowance,
    PermitStage,
    QueueEntry,
    Share,
    Shares,
    agent_share,
    kind_address,
    label_shares,
)
from headwater.node.hosted import AgentKind
from headwater.producer.limits.tickets import PermitStore, Ticket

_MOST_FREE, _AHEAD = 256, 8
"""The front has a waiter for each of so many free places, and so many for the next ones."""
_MOST_GONE = 1000
_BARRED_S = 1.0
_QUEUED_S = 0.25
"""A shorter wait is only the time that a free place takes."""


@dataclass(slots=True, eq=False)
class PlaceWaiter:
    """An agent that has been due since ``due_ms``: one with a pending ``route``, or else one on
    this node. ``notify`` is called when it has a place.
    """

    agent_id: str
    due_ms: int
    seen_s: float
    notify: Callable[[], object]
    route: Route | None = None
    shares: Shares = ()
    ticket: Ticket | None = None
    unlisted_s: float = math.inf
    """Since when it has been at the front without any node asking for its place."""
    is_read: bool = False
    """Whether its ``shares`` are known."""
    is_blocked: bool = False
    """At the front: whether one of them is full."""
    is_exempt: bool = False
    is_offered: bool = False
    is_gone: bool = False

    def __lt__(self, other: PlaceWaiter) -> bool:
        if self.due_ms != other.due_ms:
            return self.due_ms < other.due_ms
        mine, its = self.agent_id, other.agent_id
        return (len(mine), mine) < (len(its), its)  # job-9 before job-10

    @property
    def may_run(self) -> bool:
        """Whether it has a place, or needs none."""
        return self.is_exempt or ((ticket := self.ticket) is not None and ticket.is_granted)


class WaiterLanes:
    """Waiters in order. Those with the same shares form a lane, of which only the first is offered.
    A lane whose share is closed is set aside under that share, and costs nothing until it opens.
    """

    def __init__(self) -> None:
        self._lanes: dict[Shares, list[PlaceWaiter]] = {}
        self._offered: list[PlaceWaiter] = []
        self._aside: dict[Share, list[PlaceWaiter]] = {}
        self.size = 0
        """With the waiters that are gone, which are dropped when they come first."""

    def count(self, shares: Shares) -> int:
        """The length of a lane."""
        return len(self._lanes.get(shares, ()))

    def add(self, waiter: PlaceWaiter) -> None:
        """Put a waiter into its lane."""
        heappush(lane := self._lanes.setdefault(waiter.shares, []), waiter)
        self.size += 1
        self._offer(lane[0])

    def _offer(self, waiter: PlaceWaiter, under: Share | None = None) -> None:
        if not waiter.is_offered:
            waiter.is_offered = True
            heappush(self._aside.setdefault(under, []) if under else self._offered, waiter)

    def take(self, is_closed: Callable[[Share], bool]) -> Iterator[PlaceWaiter]:
        """Remove the waiters without a closed share, oldest first. Shares may close meanwhile."""
        for waiter in self._in_order(is_closed):
            waiter.is_offered, lane = False, self._lanes.get(waiter.shares)
            if not lane or lane[0] is not waiter:
                continue  # an older one has joined its lane
            if not waiter.is_gone and (closed := next(filter(is_closed, waiter.shares), None)):
                self._offer(waiter, closed)
                continue
            heappop(lane)
            self.size -= 1
            self._offer(lane[0]) if lane else self._lanes.pop(waiter.shares)
            if not waiter.is_gone:
                yield waiter

    def _in_order(self, is_closed: Callable[[Share], bool]) -> Iterator[PlaceWaiter]:
        """Pops the offered waiters, merged with those that were set aside under an open share."""
        offered, aside = self._offered, self._aside
        heapify(firsts := [(waiters[0], share) for share, waiters in aside.items()])
        while offered or firsts:
            if offered and not (firsts and firsts[0][0] < offered[0]):
                yield heappop(offered)
            elif not is_closed(share := heappop(firsts)[1]):
                waiter = heappop(left := aside[share])
                heappush(firsts, (left[0], share)) if left else aside.pop(share)
                yield waiter

    def drop_gone(self) -> None:
        """Forget the waiters that are gone."""
        waiters = [each for lane in self._lanes.values() for each in lane if not each.is_gone]
        self._lanes, self._offered, self._aside, self.size = {}, [], {}, 0
        for each in waiters:
            each.is_offered = False
            self.add(each)


class KindQueue:
    """The waiters of one kind. ``on_change`` is called when :meth:`serve` or :meth:`unread` has
    news. Thread-safe, and without I/O.
    """

    def __init__(
        self, kind: AgentKind, permits: PermitStore, clock: Clock, on_change: Callable[[], object]
    ) -> None:
        self.kind, self.clock = kind, clock
        self._permits, self._on_change = permits, on_change
        self._address = kind_address(kind.name)
        self._allowance = Allowance(kind.max_running or ANY_NUMBER)
        self._lock = SafeLock()
        self._waiters: set[PlaceWaiter] = set()
        """Each of them is in one of the next four."""
        self._unread: OrderedDict[PlaceWaiter, None] = OrderedDict()
        self._lanes = WaiterLanes()
        self._front: list[PlaceWaiter] = []
        self._barred: list[PlaceWaiter] = []
        self._barred_s = 0.0
        self._granted: dict[PlaceWaiter, None] = {}
        """Those that have a place, and have yet to be claimed."""
        self.needs_room = False
        """Whether a place is free for an agent without a node."""

    @property
    def queued(self) -> int:
        """The number of waiters; 0 while places come at once."""
        since_s = self.clock() - _QUEUED_S
        waits = (w.seen_s < since_s and not (w.is_gone or w.may_run) for w in self._front)
        return len(self._waiters) if any(waits) else 0

    def count(self, labels: Mapping[str, str]) -> int:
        """Roughly how many agents wait whose limited labels are these."""
        return self._lanes.count(label_shares(self.kind.max_running_per_label, labels))

    def add(self, waiter: PlaceWaiter) -> None:
        """Let a waiter join."""
        with self._lock:
            self._waiters.add(waiter)
            self._enter(waiter) if waiter.is_read else self._unread.setdefault(waiter)
        self._on_change()

    def _enter(self, waiter: PlaceWaiter) -> None:
        waiter.is_exempt |= not (waiter.shares or self.kind.max_running)
        self._waiters.discard(waiter) if waiter.is_exempt else self._lanes.add(waiter)

    def remove(self, waiter: PlaceWaiter) -> None:
        """Give up a waiter's place, or its wait."""
        with self._lock:
            waiter.is_gone = True
            self._waiters.discard(waiter)
            self._unread.pop(waiter, None)
            self._withdraw(waiter)
        self._on_change()

    def _withdraw(self, waiter: PlaceWaiter) -> None:
        self._granted.pop(waiter, None)
        if (ticket := waiter.ticket) is not None:
            waiter.ticket = None
            self._permits.end(ticket)

    def use(self, waiter: PlaceWaiter) -> bool:
        """Whether a waiter may run. If so, it keeps its place until it is removed."""
        with self._lock:
            if may_run := waiter.may_run:
                self._waiters.discard(waiter)
                self._granted.pop(waiter, None)
            return may_run

    def granted(self) -> list[Route]:
        """The routes of the agents that this node has to claim, oldest first."""
        with self._lock:
            return [each.route for each in sorted(self._granted) if each.route is not None]

    def unread(self, most: int) -> list[PlaceWaiter]:
        """The first waiters whose lives have to be read."""
        with self._lock:
            return list(islice(self._unread, most))

    def take_labels(self, found: Mapping[PlaceWaiter, Mapping[str, str] | None]) -> None:
        """These waiters were read. One with None needs no place."""
        with self._lock:
            for waiter, labels in found.items():
                if not waiter.is_gone:
                    del self._unread[waiter]
                    waiter.shares = label_shares(self.kind.max_running_per_label, labels or {})
                    waiter.is_read, waiter.is_exempt = True, labels is None
                    self._enter(waiter)
        self._on_change()

    def serve(
        self, room: int, is_mine: Callable[[PlaceWaiter], bool], is_barred: Callable[[str], bool]
    ) -> None:
        """Ask for the places of the front: for all waiters on this node, and for up to ``room``
        others that are left to it.
        """
        with self._lock:
            is_idle = not (self._waiters or self._granted)
            entries = {} if is_idle else self._permits.follow(self._address, self._on_change)
            if entries is None:
                return
            before = self._return_front()
            for waiter in [each for each in self._granted if room <= 0 or is_barred(each.agent_id)]:
                self._withdraw(waiter)
                self._waiters.add(waiter)
                self._lanes.add(waiter)
            self._front = list(self._new_front(entries, is_barred))
            kept = set(self._front)
            for waiter in (each for each in before if each not in kept):
                waiter.unlisted_s = math.inf
                self._withdraw(waiter)
            self._ask(entries, room - len(self._granted), is_mine)

    def _return_front(self) -> list[PlaceWaiter]:
        """Put those of the front that still wait back into their lanes, and return them."""
        waiting = []
        for waiter in (each for each in self._front if each in self._waiters):
            if not self.use(waiter):
                waiting.append(waiter)
                self._lanes.add(waiter)
            elif waiter.route is not None:
                self._granted[waiter] = None
                waiter.notify()
        if self.clock() >= self._barred_s:
            self._barred_s = self.clock() + _BARRED_S
            while self._barred:
                self._lanes.add(self._barred.pop())
        if self._lanes.size > 2 * len(self._waiters) + _MOST_GONE:
            self._lanes.drop_gone()
        return waiting

    def _new_front(
        self, entries: Mapping[str, QueueEntry], is_barred: Callable[[str], bool]
    ) -> Iterator[PlaceWaiter]:
        """The waiters that would get the free places and the next ones, and the next waiter of each
        full share, so that the record that frees a place also grants it.
        """
        holding = {n: each for n, each in entries.items() if each.stage is not PermitStage.WAITING}
        used = Counter(share.key for each in holding.values() for share in each.shares)
        free = min(max(0, self._allowance.concurrency - len(holding)), _MOST_FREE)
        closed, needs_room = set[Share](), False
        for waiter in self._lanes.take(closed.__contains__):
            if is_barred(waiter.agent_id):
                self._barred.append(waiter)
                continue
            yield waiter
            is_served = waiter.ticket is not None and waiter.ticket.entry_id in holding
            if is_served or (waiter.route is not None and used[agent_share(waiter.agent_id).key]):
                continue
            full = [share for share in waiter.shares if used[share.key] >= share.most]
            waiter.is_blocked = bool(full)
            if full:
                closed.update(full)
                continue
            used.update(share.key for share in waiter.shares)
            needs_room |= free > 0 and waiter.route is not None
            if (free := free - 1) <= -_AHEAD:
                break
        self.needs_room = needs_room

    def _ask(
        self, entries: Mapping[str, QueueEntry], room: int, is_mine: Callable[[PlaceWaiter], bool]
    ) -> None:
        listed, now_s = {share for e in entries.values() for share in e.shares}, self.clock()
        for waiter in self._front:
            if waiter.route is None:
                self._ask_for(waiter, waiter.shares, waiter.notify)
                continue
            own = agent_share(waiter.agent_id)
            waiter.unlisted_s = math.inf if own in listed else min(waiter.unlisted_s, now_s)
            if room <= 0:
                self._withdraw(waiter)
            elif waiter.ticket is not None or (own not in listed and is_mine(waiter)):
                self._ask_for(waiter, (*waiter.shares, own), self._on_change)
                if not waiter.is_blocked:
                    room -= 1

    def _ask_for(self, waiter: PlaceWaiter, shares: Shares, notify: Callable[[], object]) -> None:
        if waiter.ticket is None:
            waiter.ticket = Ticket(self._address, self._allowance, notify, is_patient=True)
            waiter.ticket.shares, waiter.ticket.due_ms = shares, waiter.due_ms
            self._permits.ask(waiter.ticket)


@dataclass(slots=True, eq=False)
class RunningPlace:
    """The place of an agent on this node among the running ones of its kind; ``notify`` is called
    when it has got one. Its slot's lock protects it.
    """

    queue: KindQueue
    agent_id: str
    notify: Callable[[], object]
    now_ms: Callable[[], int]
    waiter: PlaceWaiter | None = None
    due_ms: int | None = None
    """Since when its first step here has been due, if that was before its claim."""
    stays_until_s: float = 0.0
    """Until then it is not released for being queued."""
    labelled: PlaceWaiter | None = None
    """A waiter of it with its present labels."""

    @property
    def is_queued(self) -> bool:
        """Whether the agent waits for a place."""
        return (waiter := self.waiter) is not None and not waiter.may_run

    def take(self) -> bool:
        """Whether the agent has a place. If not, it has asked for one."""
        if self.waiter is None:
            due_ms = self.now_ms() if self.due_ms is None else self.due_ms
            waiter = PlaceWaiter(self.agent_id, due_ms, self.queue.clock(), self.notify)
            waiter.is_read = not self.queue.kind.max_running_per_label
            if (last := self.labelled) is not None and last.is_read:
                waiter.is_read, waiter.shares = True, last.shares
            self.waiter = self.labelled = waiter
            self.queue.add(waiter)
        return self.queue.use(self.waiter)

    def leave(self) -> None:
        """Give up the place, or the wait for it."""
        waiter, self.waiter, self.due_ms = self.waiter, None, None
        if waiter is not None:
            self.queue.remove(waiter)
