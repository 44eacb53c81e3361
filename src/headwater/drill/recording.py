"""Records one run of a drill, so that it counts as failed unless it finishes."""

from __future__ import annotations

import logging
from contextlib import closing
from dataclasses import replace

import msgspec

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.drill.alert_state import StandingWriter
from headwater.drill.model import HANDLER_CRASH, DrillReport, handler_name
from headwater.drill.records import save_abandoned, save_report
from headwater.errors import HeadwaterError
from headwater.fleet.clients import FleetProducer
from headwater.fleet.components import process_component
from headwater.fleet.failures.drills import ABANDONED, DrillRun
from headwater.fleet.records import ProcessRole

log = logging.getLogger("headwater.drill")

_RENEW_S = 10.0
_EXPIRES_MS = 60_000


class DrillRecorder:
    """For one run. Until :meth:`begin` names its agents and nodes, it has the report ``planned``.
    ``actor`` and ``reason`` are for the audit.
    """

    def __init__(
        self, standing: StandingWriter, planned: DrillReport, actor: str, reason: str
    ) -> None:
        self._standing, self._config = standing, standing.config
        self._report, self._actor, self._reason = planned, actor, reason
        self._run: DrillRun | None = None
        self._renewals = LoopThreads(prefix="drill-")

    @property
    def has_begun(self) -> bool:
        """Whether the drill has gone beyond choosing its agents or its node."""
        return self._run is not None

    def begin(self, report: DrillReport) -> None:
        """Record that the drill runs, and renew that record until it ends."""
        self._report = report
        abandoned = replace(report, problems=(ABANDONED,)).to_json()
        handler = process_component(ProcessRole.STRATEGIES, handler_name(report.drill_id))
        self._run = DrillRun(
            kind=report.kind,
            drill_id=report.drill_id,
            expires_at=0,
            report=abandoned,
            components=(handler,) if report.kind == HANDLER_CRASH else (),
        )
        self._renew()
        self._renewals.every("renewal", self._renew, Restart(longest_s=_RENEW_S), _RENEW_S)

    def _renew(self) -> None:
        assert self._run is not None
        run = msgspec.structs.replace(self._run, expires_at=wall_ms() + _EXPIRES_MS)
        with closing(FleetProducer(self._config)) as sender:
            sender.put("routes", run.key, run.record())

    def finish(self, report: DrillReport) -> None:
        """Record the result, which replaces those of earlier drills in the alert."""
        self._renewals.stop(None)
        save_report(self._config, report, self._actor, self._reason)
        self._standing.end(report.verdict, "; ".join(report.problems))
        if not report.interrupted:
            save_abandoned(self._config, report.kind, self._actor, but=report.drill_id)
        self._withdraw()

    def fail(self, problem: str, *, interrupted: bool = False) -> None:
        """Record that the drill could not finish. If that fails too, its record expires."""
        try:
            self.finish(replace(self._report, problems=(problem,), interrupted=interrupted))
        except HeadwaterError as error:
            log.warning("the drill's failure could not be recorded: %s", error)

    def _withdraw(self) -> None:
        """Remove the record of the run, which has a result now."""
        if self._run is not None:
            with closing(FleetProducer(self._config)) as sender:
                sender.put("routes", self._run.key, None)
