"""The results of retention's passes: its metrics, the backup's alerts and overdue expiries."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from headwater.backup.pin import BackupPin
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.alerts import EXPIRY_OVERDUE_S
from headwater.process.endpoint import MetricFamily, counter, gauge

from .expiry_share import ExpiryShare


class RetentionMetrics:
    """Retention reads the backup's progress in each pass, also while no backup service runs."""

    def __init__(self, share: ExpiryShare | None = None) -> None:
        self._share = share
        self._passes = self._deleted_bytes = 0
        self._failed = 0, ""
        self._complete_s: float | None = None
        self._of_backup: list[Condition] | None = None

    def succeeded(self, deleted_bytes: int, pins: Sequence[BackupPin], now_ms: int) -> None:
        """Count a pass, which has read these progress records."""
        self._passes += 1
        self._deleted_bytes += deleted_bytes
        self._failed = 0, ""
        oldest = min(pins, key=lambda pin: pin.held_since, default=None)
        self._complete_s = oldest.complete_at / 1000 if oldest and oldest.complete_at else None
        found = []
        if oldest is not None and oldest.is_stale(now_ms):
            found.append(Condition("BackupStale", "fleet", oldest.last_complete))
        if problem := next((pin.bucket_problem for pin in pins if pin.bucket_problem), ""):
            found.append(Condition("BackupExpiring", "fleet", problem))
        self._of_backup = found

    def failed(self, error: Exception) -> None:
        """Count a pass that failed."""
        self._failed = self._failed[0] + 1, str(error)

    def problem(self) -> str:
        """The last error, from the second failed pass in a row on."""
        passes, error = self._failed
        return f"its passes fail: {error}" if passes > 1 else ""

    def conditions(self) -> list[Condition] | None:
        """Those of the backup, and overdue expiries; None while neither is known."""
        overdue_s = (self._share.overdue_s() if self._share else None) or 0
        if overdue_s <= EXPIRY_OVERDUE_S:
            return self._of_backup
        message = f"the oldest expiry is overdue by {overdue_s / 3600:.1f} hours"
        return [*(self._of_backup or ()), Condition("ExpiryOverdue", "fleet", message)]

    def metrics(self) -> Iterator[MetricFamily]:
        """Its totals, the time of the backup, and the delay of expiry."""
        yield counter("retention_passes", "Passes that completed.", self._passes)
        yield counter("retention_deleted_bytes", "Bytes that were deleted.", self._deleted_bytes)
        about = "When the backup last recorded that it was complete."
        yield gauge("backup_complete_timestamp_seconds", about, self._complete_s)
        if self._share is not None:
            yield counter("expired_agents", "Agents that expiry has erased.", self._share.expired)
            about = "Age of the oldest overdue expiry in this instance's partitions."
            yield gauge("expiry_overdue_seconds", about, self._share.overdue_s())
