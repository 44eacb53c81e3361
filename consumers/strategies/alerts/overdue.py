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
from itertools import chain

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

_LOOK_S = 5.0
"""The longest time between two checks, unless there are very many agents."""
_LOOKS = 6
"""The least number of checks within ``max_overdue``."""
_AGENTS_A_SECOND = 5000
"""A large backlog is looked at less often, so that it takes a few percent of a core."""
# The time between two reads of the log: while the compactors are in doubt, and otherwise.
_READ_S = 8.0
_CALM_READ_S = 600.0
_WARN_S = 60.0
_MOST_KINDS = 1000
"""Once this many kinds have a series, the series of kinds that are gone are dropped."""
_GAUGES = {
    "pending": ("a node", (Situation.PENDING, Situation.DOWN)),
    "queued": (
        "a place, a permit or a thread",
        (Situation.QUEUED, Situation.LIMITED, Situation.RUNNING),
    ),
}
"""For each gauge: what its agents wait for, and the situations that it counts."""


class OverdueWatch:
    """One thread calls :meth:`conditions`, and another one runs :meth:`read_log`."""

    def __init__(self, config: Config, fleet: FleetView) -> None:
        self._config = config
        self._fleet = fleet
        self._overdue_s = config.max_overdue.total_seconds()
        self._kinds: set[str] = set()
        self._unwoken: dict[int, list[DueAgent]] = {}
        """The agents that wait for a compactor, by partition. :meth:`read_log` writes this."""
        self._warnings = Throttle(_WARN_S)
        self._whole_reads = 0
        """How often in a row all partitions were read."""
        self._is_alerting = False
        """Whether an alert about agents that were not woken is firing."""
        self._knows_log = False
        self.forget()

    def forget(self) -> None:
        """Reset all waiting times. Time in which this instance observes nothing does not count."""
        self._check = OverdueCheck(self._overdue_s, self._config.max_queue_stall.total_seconds())
        self._conditions: list[Condition] = []
        self._next_look_s = -math.inf
        self._metrics: list[MetricFamily] = []

    def metrics(self, now_s: float) -> list[MetricFamily]:
        """The gauges of waiting agents. Empty while unknown, or if a check is long overdue."""
        return self._metrics if now_s < self._next_look_s + 2 * _LOOK_S else []

    def conditions(
        self, live: Collection[NodeProcess], open_: Collection[tuple[str, str]], now_s: float
    ) -> list[Condition]:
        """Run a check if one is due, and return the conditions that the last check found.

        ``open_`` has the names and components of the alerts that fire.
        """
        if now_s >= self._next_look_s:
            # A single read cannot show that a compactor is stuck.
            self._knows_log = self._whole_reads > 1
            unwoken = list(chain.from_iterable(list(self._unwoken.values())))
            agents = self._fleet.due_agents(live, unwoken)
            pause_s = min(_LOOK_S, self._overdue_s / _LOOKS)
            self._next_look_s = now_s + max(pause_s, len(agents) / _AGENTS_A_SECOND)
            self._conditions = self._check.look(agents, live, open_, now_s)
            self._is_alerting = any(name == NOT_WOKEN for name, _ in open_)
            self._metrics = list(self._gauges(agents, live, now_s))
        return self._conditions

    def known(self, nodes: Iterable[NodeProcess]) -> dict[str, bool]:
        """For each alert, whether the last check would have found its agents. Only then may the
        alert resolve because its condition is missing.
        """
        is_listed = all(node.all_listed for node in nodes)
        return dict.fromkeys(OVERDUE_ALERTS, is_listed) | {NOT_WOKEN: self._knows_log}

    def _gauges(
        self, agents: Collection[DueAgent], live: Iterable[NodeProcess], now_s: float
    ) -> Iterator[MetricFamily]:
        """Yield the gauges. A kind keeps its series, at 0, even after its last node has gone."""
        present = {agent.kind for agent in agents}.union(*(node.kinds for node in live))
        self._kinds = present | self._kinds if len(self._kinds) < _MOST_KINDS else present
        now_ms = wall_ms()
        kinds = sorted(self._kinds)
        for name, (awaited, situations) in _GAUGES.items():
            counts = Counter(dict.fromkeys(kinds, 0))
            ages = dict.fromkeys(kinds, 0.0)
            for agent in agents:
                if agent.situation not in situations:
                    continue
                # The wait by the agent's records, if they have a time, and by this watch's own
                # observation. The longer one counts.
                stated_s = (now_ms - (agent.since_ms or now_ms)) / 1000
                observed_s = now_s - self._check.seen_s(agent)
                counts[agent.kind] += 1
                ages[agent.kind] = max(ages[agent.kind], stated_s, observed_s)
            yield gauge(f"agents_{name}", f"Agents that wait for {awaited}.", counts, "kind")
            about = f"The longest present wait for {awaited}."
            yield gauge(f"agents_{name}_oldest_seconds", about, ages, "kind")

    def read_log(self, stop: threading.Event) -> None:
        """Find the agents that wait for a compactor, until ``stop`` is set."""
        pause_s = min(_READ_S, self._overdue_s / _LOOKS)
        read_s = suspended_clock()
        while not stop.wait(pause_s):
            if self._is_in_doubt() or suspended_clock() >= read_s + _CALM_READ_S:
                with closing(Recovery(self._config, self._fleet.partitions)) as recovery:
                    unwoken = UnwokenAgents(recovery, self._fleet.is_routed)
                    self._read(unwoken)
                    while not stop.wait(pause_s) and self._is_in_doubt():
                        self._read(unwoken)
                self._whole_reads = 0
                self._unwoken = {}
                read_s = suspended_clock()

    def _is_in_doubt(self) -> bool:
        """Whether agents may be waiting for a compactor, so that the log must be read often."""
        compactors = self._fleet.instances(ProcessRole.COMPACTOR)
        if self._is_alerting or not compactors:
            return True
        if any(compactor.conditions for compactor in compactors):
            return True
        unwoken = chain.from_iterable(self._unwoken.values())
        return not all(self._fleet.is_routed(agent.agent_id) for agent in unwoken)

    def _read(self, unwoken: UnwokenAgents) -> None:
        """Read all partitions once. A partition that cannot be read keeps its earlier result."""
        has_compactor = bool(self._fleet.instances(ProcessRole.COMPACTOR))
        is_whole = True
        for number in range(self._fleet.partitions):
            agents = None
            try:
                agents = unwoken.look(number, wall_ms(), has_compactor=has_compactor)
            except PagesOutdated:
                pass  # the partition's compactor has just written new pages
            except HeadwaterError as error:
                if self._warnings.allow() is not None:
                    log.warning("sleeping agents of events[%d] are not checked: %s", number, error)
            if agents is None:
                is_whole = False
            else:
                self._unwoken[number] = agents
        self._whole_reads = self._whole_reads + 1 if is_whole else 0
