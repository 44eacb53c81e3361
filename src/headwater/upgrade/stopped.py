"""Checks that no process uses an installation, and ends what killed ones left open."""

from __future__ import annotations

from functools import partial
from itertools import batched

from headwater.concurrency.threads import together
from headwater.config import Config
from headwater.errors import Conflict
from headwater.kafka.groups.listing import running_groups
from headwater.kafka.produce.writer import take_over_id

TAKEOVERS_AT_ONCE = 16
"""How many transactional producers start side by side, since each mostly waits."""
_GROUPS = ("compactor", "backup", "detectors", "strategies", "insights")


def still_running(evidence: str) -> Conflict:
    """The error for an installation that is in use."""
    return Conflict(
        f"the installation is still running: {evidence}; stop all its programs, nodes and "
        "services, and run `headwater upgrade` again. No data was changed"
    )


def check_no_services(config: Config) -> None:
    """Raise :class:`Conflict` if the consumer group of a service has members."""
    ours = {config.prefix + name for name in _GROUPS}
    for group in running_groups(config):
        if group in ours:
            raise still_running(
                f"consumer group {group} has members (a killed one stays until its session times "
                "out)"
            )


def abort_transactions(config: Config, partitions: int) -> None:
    """Fence compactors and retention: their open transactions hide the records behind them."""

    def fence(name: str) -> None:
        take_over_id(config, config.prefix + name, "events", f"fencing {name}").close()

    names = ["retention", *(f"compactor-{number}" for number in range(partitions))]
    for group in batched(names, TAKEOVERS_AT_ONCE, strict=False):
        together(*(partial(fence, name) for name in group))
