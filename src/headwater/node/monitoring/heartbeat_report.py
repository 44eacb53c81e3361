"""Builds the contents of a node's heartbeats: its agents, kinds, peers and resources.

The thread that keeps the lease calls it, so it must be fast.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable
from itertools import islice
from operator import attrgetter
from typing import Any

import msgspec

from headwater.concurrency.clock import Clock, suspended_clock, wall_ms
from headwater.fleet.records import (
    STORED_WAITING,
    AgentMode,
    KindReport,
    LatencyBucket,
    PeerReport,
    ProcessRole,
    Resources,
)
from headwater.fleet.usage import KIND_USAGE, LimitReport, SourceReport
from headwater.log.lifecycle.causes import NO_THREAD, QUEUED
from headwater.node.debugger import is_debugging
from headwater.node.host import AgentHost
from headwater.node.hosted import AgentKind
from headwater.node.steps.agent_slot import AgentSlot

AGENTS_BYTES = 400_000
"""The largest list of agents in a heartbeat; a node with more lists them over several."""

# The other half is for agents that have not changed, so that each of them is listed in turn.
_CHANGED_BYTES = AGENTS_BYTES // 2
_COMPLETE_S, _USAGE_S = 1.0, 15.0
# While heartbeats are slow, complete ones are sent less often: building them takes time.
_STRAINED_S = 2.0
# Between complete heartbeats, at most so many agents are listed only because they made a step.
_STEPPED = 100
# A complete heartbeat lists so many waiting agents: all of a full node within a minute.
_WAITING = 250
# More agents are spread over the heartbeats of a second: on a busy node, listing a thousand at once
# can take longer than a short lease allows.
_AT_ONCE, _LARGEST_PORTION = 250, 1000
# The numbers in an AgentReport, in Avro.
_NUMBERS_BYTES = 64
_CAUSE_BYTES = 40


class HeartbeatReporter:
    """Returns the fields of each heartbeat. Once a second it is complete: it lists all agents, or
    the next ones if there are too many for one heartbeat. Between those, it lists agents that
    changed.
    """

    def __init__(
        self, host: AgentHost, predecessor_killed_by: str = "", clock: Clock = suspended_clock
    ) -> None:
        self._host = host
        self._predecessor_killed_by = predecessor_killed_by
        self._clock = clock
        self._next_complete_s = 0.0
        self._usage: object = None
        self._next_usage_s = 0.0
        self._listed_through = ""
        interval_s = host.client.config.timing.heartbeat.total_seconds()
        self._beats = max(1, int(_COMPLETE_S / interval_s) - 1)
        self._portions: deque[list[str]] = deque()
        """The agents that the last complete heartbeat has left to each of the next ones."""
        self.address = ""
        self.saturated = False
        self.resources: Resources | None = None
        self.peers: Callable[[], list[PeerReport]] = lambda: []  # noqa: PIE807
        self.sources: Callable[[str], list[SourceReport]] = lambda _: []
        self.limits: list[LimitReport] = []

    def __call__(self, detailed: bool = True) -> dict[str, Any]:
        """The fields of the next heartbeat; if not ``detailed``, only the required ones."""
        host = self._host
        required: dict[str, Any] = {
            "role": ProcessRole.NODE.value,
            "mode": host.mode.value,
            "address": self.address,
            "predecessor_killed_by": self._predecessor_killed_by,
            "saturated": self.saturated,
            "hosted": len(host.slots),
        }
        if not detailed:
            return required
        now_s = self._clock()
        reports = _AgentReports()
        for slot in (*tuple(host.removed), *tuple(host.changed)):
            slot.count_changes()
        reports.add_from(host.removed, but=host.slots)
        reports.add_from(host.changed)
        if now_s < self._next_complete_s + (_STRAINED_S if host.client.lease.strained else 0.0):
            if self._portions:
                reports.add(filter(None, map(host.slots.get, self._portions.popleft())))
            reports.add_from(host.stepped, _STEPPED)
            return required | {"agents": reports.records()}
        # Rather half a heartbeat early than one late.
        self._next_complete_s = now_s + _COMPLETE_S * 0.9
        host.stepped.clear()
        return (
            required
            | self._list_agents(reports)
            | self._kinds_and_limits(now_s)
            | {
                "peers": [peer.to_record() for peer in self.peers()],
                "resources": None if self.resources is None else self.resources.to_record(),
            }
        )

    def _kinds_and_limits(self, now_s: float) -> dict[str, Any]:
        """Sources and limits that have not changed are repeated only now and then."""
        kinds, limits = [each.to_record() for each in self._kinds()], self.limits
        usage = limits, [each["sources"] for each in kinds]
        if usage == self._usage and now_s < self._next_usage_s:
            return {"kinds": [each | dict.fromkeys(KIND_USAGE) for each in kinds]}
        self._usage, self._next_usage_s = usage, now_s + _USAGE_S
        return {"kinds": kinds, "limits": msgspec.to_builtins(limits) or None}

    def _kinds(self) -> list[KindReport]:
        slots = list(self._host.slots.values())
        awake = [slot for slot in slots if not slot.waiting]
        for slot in awake:
            slot.count_changes()
        agents = Counter(slot.kind.name for slot in slots if slot.was_claimed)
        failing = Counter(slot.kind.name for slot in awake if slot.restarts)
        queued = {name: each.queued for name, each in self._host.places.queues.items()}
        # Former names and built-in kinds are listed so that their agents are placed here.
        return [
            kind_report(kind, agents[name], failing[name], queued.get(name), self.sources(name))
            if name in self._host.kinds
            else KindReport(kind=name, queued=queued.get(kind.name))
            for name, kind in self._host.kinds_by_name.items()
        ]

    def _list_agents(self, reports: _AgentReports) -> dict[str, Any]:
        """List the agents that follow those in the previous complete heartbeat."""
        slots = sorted(self._host.slots.values(), key=attrgetter("agent_id"))
        after = self._listed_through
        left = slots[bisect_right(slots, after, key=attrgetter("agent_id")) :]
        waiting = (number for number, slot in enumerate(left) if slot.waiting)
        page = left[: next(islice(waiting, _WAITING, None), None)]
        awake = [slot for slot in slots if not slot.waiting]
        most = max(_AT_ONCE, math.ceil(len(awake) / self._beats))
        is_spread = len(awake) > most and most <= _LARGEST_PORTION
        listed = reports.add(page[:most] if is_spread else page)
        if is_spread:
            now_ms = wall_ms()  # detectors count a late step only in complete heartbeats
            reports.add(s for s in awake if 0 < s.deadline_from < now_ms - s.kind.deadline_s * 1000)
            # Those after the page come first: late heartbeats may leave the last portion out.
            in_turn = (*left[listed:], *slots[: len(slots) - len(left)])
            rest = [slot.agent_id for slot in in_turn if not slot.waiting]
            self._portions = deque(rest[at : at + most] for at in range(0, len(rest), most))
        elif listed < len(slots) and len(awake) < len(slots):
            reports.add(awake)  # among many waiting ones, they would be listed too rarely
        self._listed_through = left[listed - 1].agent_id if 0 < listed < len(left) else ""
        return {
            "agents_complete": True,
            "agents_after": after,
            "agents_through": self._listed_through,
            "agents": reports.records(),
        }


class _AgentReports:
    """The agents in one heartbeat, limited by their size."""

    def __init__(self) -> None:
        self._found: dict[str, dict[str, Any]] = {}
        self._bytes = 0

    def records(self) -> list[dict[str, Any]]:
        """The AgentReports, as dictionaries for the Avro encoder."""
        return list(self._found.values())

    def add(self, slots: Iterable[AgentSlot]) -> int:
        """Add agents while there is room; returns how many."""
        count = 0
        for slot in slots:
            if self._bytes >= AGENTS_BYTES:
                break
            self._add(slot)
            count += 1
        return count

    def add_from(
        self,
        pool: set[AgentSlot] | list[AgentSlot],
        most: float = math.inf,
        but: Container[str] = (),
    ) -> None:
        """Take agents out of a pool that other threads change, and add them unless their ids are in
        ``but``. Those without room stay in the pool for the next heartbeat.
        """
        while self._bytes < _CHANGED_BYTES and len(self._found) < most:
            try:
                slot = pool.pop()
            except IndexError, KeyError:
                return
            if slot.agent_id not in but:
                self._add(slot)

    def _add(self, slot: AgentSlot) -> None:
        report = agent_record(slot)
        if slot.agent_id not in self._found:
            texts = (slot.agent_id, slot.kind.name, report["last_error"])
            self._bytes += _NUMBERS_BYTES + sum(len(text.encode()) for text in texts)
            if "cause" in report:
                self._bytes += _CAUSE_BYTES
        self._found[slot.agent_id] = report


def agent_record(slot: AgentSlot) -> dict[str, Any]:
    """An AgentReport, as a dictionary for the Avro encoder."""
    epoch, version, size = slot.position()
    mode = slot.mode
    is_limited = mode is AgentMode.WAITING and not (slot.waiting or slot.is_idle)
    slot.note_reported_wait(is_reported=is_limited and not slot.steps)
    record = {
        "agent_id": slot.agent_id,
        "kind": slot.kind.name,
        "epoch": epoch,
        "version": version,
        # An agent that only waits here is not to be blamed for a crash of the node.
        "step": slot.steps or int(slot.waiting or mode is AgentMode.WAITING),
        "step_started_at": slot.deadline_from,
        "state": mode.value,
        "restarts": slot.restarts,
        "last_error": slot.last_error,
        "size_bytes": size,
    }
    if mode is AgentMode.WAITING or (mode is AgentMode.RUNNING and is_debugging()):
        return record | STORED_WAITING | ({"cause": QUEUED} if is_limited else {})
    if record["last_error"]:
        return record | {"cause": slot.error_cause}
    return record | {"cause": NO_THREAD} if slot.lacks_thread else record


def kind_report(
    kind: AgentKind,
    agents: int,
    failing: int,
    queued: int | None = None,
    sources: list[SourceReport] | None = None,
) -> KindReport:
    """A kind's statistics, with the present number of its agents."""
    statistics = kind.statistics
    return KindReport(
        kind=kind.name,
        deadline_ms=round(kind.deadline_s * 1000),
        transitions=kind.transitions,
        steps=statistics.steps,
        errors=statistics.errors,
        timeouts=statistics.timeouts,
        latency=[LatencyBucket(bucket=b, count=n) for b, n in statistics.latency()],
        agents=agents,
        failing=failing,
        queued=queued,
        max_running=kind.max_running or None,
        max_running_per_label=kind.max_running_per_label or None,
        sources=sources or None,
        changes=statistics.changes,
    )
