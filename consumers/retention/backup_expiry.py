"""Reports a backup for which retention no longer waits."""

from __future__ import annotations

from collections.abc import Sequence

from headwater.backup.pin import BackupPin
from headwater.config import Config
from headwater.fleet.components import backup_component
from headwater.fleet.records import FailureType

from ..detectors.detector import Finding
from ..detectors.failure_log import FailureLog

_KIND = backup_component("")


class BackupExpiry:
    """Reports a failure when a backup's progress record expires, and its end when the backup is
    complete again or has ended. A strategy escalates it to a person.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self._expired: bool | None = None  # unknown: an earlier process may have reported it

    def update(self, pins: Sequence[BackupPin], now_ms: int) -> None:
        """Report a change. ``pins`` are the progress records of all partitions."""
        expired = [pin for pin in pins if pin.expires_at <= now_ms]
        if bool(expired) == self._expired:
            return
        journal = FailureLog(self._config)
        try:
            journal.wait()
            if expired:
                journal.report(finding(min(expired, key=lambda pin: pin.held_since)))
            else:
                for event in journal.open(FailureType.DATA_INCONSISTENCY):
                    if event.component.startswith(_KIND) and not event.subject:
                        journal.resolve(event, "the backup is complete again, or has ended")
            journal.settle()
        finally:
            journal.close()
        self._expired = bool(expired)


def finding(pin: BackupPin) -> Finding:
    """The failure of a backup whose progress record has expired."""
    return Finding(
        type=FailureType.DATA_INCONSISTENCY,
        component=backup_component(pin.address),
        mark=(str(pin.held_since),),
        description=(
            f"{pin.last_complete}; retention now deletes records that it has not copied: start it "
            "again, or end it with `headwater backup release`"
        ),
        first_symptom_at=pin.held_since,
    )
