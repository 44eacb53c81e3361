"""Writes a drill's standing, from which the strategies raise and resolve its alerts."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from datetime import timedelta

from msgspec.structs import replace

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.fleet.clients import FleetProducer
from headwater.fleet.failures.drills import INTERRUPTED, DrillStanding, DrillVerdict, standings_in
from headwater.fleet.routes.table import DRILLS, read_routes

_SPARE_MS = 120_000
_VERDICTS_KEPT = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class StandingWriter:
    """For the drill ``kind`` with the target ``recover_ms``. Without ``every``, a schedule that
    another process has recorded stays.
    """

    config: Config
    kind: str
    recover_ms: float
    every: timedelta | None

    def begin(self) -> None:
        """Record a new schedule. A scheduler that keeps restarting must not postpone its alert."""
        if self.every is not None:
            known = self._read()
            if (new := self._scheduled(known, 0)).every_ms != known.every_ms:
                _write(self.config, self.kind, new)

    def end(self, verdict: DrillVerdict, problem: str) -> None:
        """Record the result of a drill; ``problem`` is empty if it has passed. An interrupted drill
        has shown nothing, so it neither raises, ends nor postpones an alert.
        """
        new = self._read()
        if verdict.result != INTERRUPTED:
            new = replace(self._scheduled(new, wall_ms() - verdict.started_at), problem=problem)
        verdicts = (*new.verdicts, verdict)[-_VERDICTS_KEPT:]
        _write(self.config, self.kind, replace(new, verdicts=verdicts))

    def _read(self) -> DrillStanding:
        return standings_in(read_routes(self.config)).get(self.kind, DrillStanding())

    def _scheduled(self, known: DrillStanding, took_ms: int) -> DrillStanding:
        every_ms = known.every_ms
        if self.every is not None:
            every_ms = max(1, self.every // timedelta(milliseconds=1))
        if not every_ms:
            return known
        grace_ms = every_ms // 10 + 2 * round(max(took_ms, self.recover_ms)) + _SPARE_MS
        return replace(known, every_ms=every_ms, due_at=wall_ms() + every_ms + grace_ms)


def forget_drill(config: Config, kind: str) -> None:
    """Remove a drill's schedule and last result, which ends its alerts."""
    _write(config, kind, None)


def _write(config: Config, kind: str, standing: DrillStanding | None) -> None:
    with closing(FleetProducer(config)) as sender:
        sender.put("routes", DRILLS + kind, None if standing is None else standing.record(kind))
