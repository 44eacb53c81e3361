"""The clocks of the processes, as they report them with their heartbeats and probes."""

from __future__ import annotations

from contextlib import closing, suppress

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.errors import AuthenticationFailed, Unavailable
from headwater.fleet.clients import FleetConsumer
from headwater.kafka.consume.transaction_outcomes import headers_of
from headwater.kafka.health.broker_clock import SKEW_HEADER, broker_clock, check_clock
from headwater.kafka.health.clock_skew import WARNED_MS

_HISTORY_MS = 60_000


def wrong_clocks(config: Config, *, may_write: bool, of_fleet: bool) -> dict[str, int]:
    """By how many ms each clock is ahead that is over a minute off: that of "this machine", if it
    ``may_write`` a probe, and with ``of_fleet`` those that were reported in the last minute.
    """
    if may_write:
        with suppress(Unavailable, AuthenticationFailed):  # a refusal has measured, too
            check_clock(config)
    found = {"this machine": broker_clock(config).skew.proven_ms}
    if of_fleet:
        found |= _reported_clocks(config)
    return {name: ms for name, ms in found.items() if abs(ms) > WARNED_MS}


def _reported_clocks(config: Config) -> dict[str, int]:
    found = {}
    with closing(FleetConsumer(config, "heartbeats", wall_ms() - _HISTORY_MS)) as feed:
        for message in feed.read_all():
            reported = headers_of(message).get(SKEW_HEADER) or b"0"
            with suppress(ValueError):
                found[(message.key() or b"").decode(errors="replace")] = int(reported)
    return found
