"""Watches for agents that should run and do not, and exports how many wait.

Routes and heartbeats are in memory, so that check makes no request. The log is read on another
thread: often while compactors are missing or report a problem, and otherwise rarely.
"""

from __future__ import annotations

import logging
import math
import threading
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.config import Config
from headwater.diagnostics.text import Throttle
from headwater.errors import HeadwaterError
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.overdue import NOT_WOKEN, OVERDUE_ALERTS, DueAgent, OverdueCheck
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import ProcessRole
from headwater.lifecycle.queries.awaiting_compactor import UnwokenAgents
from headwater.log.lifecycle.rules import Situation
from headwater.process.endpoint import MetricFamily, gauge
from headwater.recovery import Recovery
from headwater.recovery.pages import PagesOutdated

from ..fleet_view import FleetView

log = logging.getLogger("headwater.strategies")

_LOOK_S, _LOOKS = 5.0, 6
"""The longest time between two looks, and their least number within ``max_overdue``."""
_AGENTS_A_SECOND = 5000
"""A large backlog is looked at less often, so that it takes a few percent of a core."""
_READ_S, _CALM_READ_S = 8.0, 600.0
_WARN_S = 60.0
_MOST_KINDS = 1000
_GAUGES = {
    "pending": ("a node", (Situation.PENDING, Situation.DOWN)),
    "queued": (
        "a place, a permit or a thread",
        (Situation.QUEUED, Situation.LIMITED, Situation.RUNNING),
    ),
}


class OverdueWatch:
    """One thread calls :meth:`conditions`, and another one runs :meth:`read_log`."""

    def __init__(self, config: Config, fleet: FleetView) -> None:
        self._config, self._fleet = config, fleet
        self._overdue_s = config.max_overdue.total_seconds()
        self._kinds: set[str] = set()
        self._unwoken: dict[int, list[DueAgent]] = {}
        self._warnings = Throttle(_WARN_S)
        self._reads = 0
        """How often in a row all partitions were read."""
        self._is_alerting = self._knows_log = False
        self.forget()

    def forget(self) -> None:
        """Begin anew: a time in which this instance observes nothing counts against no agent."""
        self._check = OverdueCheck(self._overdue_s, self._config.max_queue_stall.total_seconds())
        self._conditions: list[Condition] = []
        self._next_s = -math.inf
        self._metrics: list[MetricFamily] = []

    def metrics(self, now_s: float) -> list[MetricFamily]:
        """The waiting agents; nothing while they are unknown, or the next look is long overdue."""
        return self._metrics if now_s < self._next_s + 2 * _LOOK_S else []

    def conditions(
        self, live: Collection[NodeProcess], open_: Collection[tuple[str, str]], now_s: float
    ) -> list[Condition]:
        """Those of the last look. ``open_`` has the names and components of alerts that fire."""
        if now_s >= self._next_s:
            self._knows_log = self._reads > 1  # one read cannot tell that a compactor stands still
            unwoken = [each for found in list(self._unwoken.values()) for each in found]
            agents = self._fleet.due_agents(live, unwoken)
            pause_s = min(_LOOK_S, self._overdue_s / _LOOKS)
            self._next_s = now_s + max(pause_s, len(agents) / _AGENTS_A_SECOND)
            self._conditions = self._check.look(agents, live, open_, now_s)
            self._is_alerting = any(name == NOT_WOKEN for name, _ in open_)
            self._metrics = list(self._gauges(agents, live, now_s))
        return self._conditions

    def known(self, nodes: Iterable[NodeProcess]) -> dict[str, bool]:
        """For each alert, whether the last look would have found its agents."""
        is_listed = all(each.all_listed for each in nodes)
        return dict.fromkeys(OVERDUE_ALERTS, is_listed) | {NOT_WOKEN: self._knows_log}

    def _gauges(
        self, agents: Collection[DueAgent], live: Iterable[NodeProcess], now_s: float
    ) -> Iterator[MetricFamily]:
        """A kind keeps its series at 0, also after its last node has gone."""
        present = {each.kind for each in agents}.union(*(each.kinds for each in live))
        self._kinds = present | self._kinds if len(self._kinds) < _MOST_KINDS else present
        now_ms, kinds = wall_ms(), sorted(self._kinds)
        for name, (awaited, situations) in _GAUGES.items():
            counts, ages = Counter(dict.fromkeys(kinds, 0)), dict.fromkeys(kinds, 0.0)
            for each in (each for each in agents if each.situation in situations):
                stated_s = (now_ms - (each.since_ms or now_ms)) / 1000
                counts[each.kind] += 1
                ages[each.kind] = max(ages[each.kind], stated_s, now_s - self._check.seen_s(each))
            yield gauge(f"agents_{name}", f"Agents that wait for {awaited}.", counts, "kind")
            about = f"The longest present wait for {awaited}."
            yield gauge(f"agents_{name}_oldest_seconds", about, ages, "kind")

    def read_log(self, stop: threading.Event) -> None:
        """Find the agents that wait for a compactor, until ``stop`` is set."""
        pause_s, read_s = min(_READ_S, self._overdue_s / _LOOKS), suspended_clock()
        while not stop.wait(pause_s):
            if self._is_in_doubt() or suspended_clock() >= read_s + _CALM_READ_S:
                with closing(Recovery(self._config, self._fleet.partitions)) as recovery:
                    self._read(unwoken := UnwokenAgents(recovery, self._fleet.is_routed))
                    while not stop.wait(pause_s) and self._is_in_doubt():
                        self._read(unwoken)
                self._reads, self._unwoken, read_s = 0, {}, suspended_clock()

    def _is_in_doubt(self) -> bool:
        compactors = self._fleet.instances(ProcessRole.COMPACTOR)
        is_well = compactors and not any(each.conditions for each in compactors)
        found = (each.agent_id for agents in self._unwoken.values() for each in agents)
        return self._is_alerting or not is_well or not all(map(self._fleet.is_routed, found))

    def _read(self, unwoken: UnwokenAgents) -> None:
        """What is known of a partition stays while it cannot be read."""
        has_compactor, is_whole = bool(self._fleet.instances(ProcessRole.COMPACTOR)), True
        for number in range(self._fleet.partitions):
            found = None
            try:
                found = unwoken.look(number, wall_ms(), has_compactor=has_compactor)
            except PagesOutdated:
                pass  # its compactor has just written new ones
            except HeadwaterError as error:
                if self._warnings.allow() is not None:
                    log.warning("sleeping agents of events[%d] are not checked: %s", number, error)
            if found is None:
                is_whole = False
            else:
                self._unwoken[number] = found
        self._reads = self._reads + 1 if is_whole else 0
