"""Watches for records of a source that no node reads.

The watch for overdue agents cannot find such records, because they have no agent yet.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterable, Iterator

from headwater.config import Config
from headwater.diagnostics.text import counted
from headwater.fleet.components import source_component
from headwater.fleet.conditions import Condition
from headwater.fleet.nodes import NodeProcess
from headwater.kafka import clients
from headwater.kafka.groups.source_lag import source_lags

SOURCE_UNREAD = "SourceUnread"

_LEAST_S = 1.0


class UnreadSources:
    """Finds the sources with unread records. One thread runs :meth:`read_groups`."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._unread_before: Collection[tuple[str, str]] = ()
        self._unread: dict[tuple[str, str], int] = {}
        """The number of unread records at the last read, by kind and topic."""
        self.is_known = False
        """Whether the last read was complete. Only then may an alert resolve."""

    def conditions(
        self, live: Iterable[NodeProcess], open_: Collection[tuple[str, str]]
    ) -> Iterator[Condition]:
        """Yield a condition for each unread source that two reads in a row have found, or whose
        alert is among ``open_``.
        """
        # Nodes report a kind's former name without a deadline. The kind reads in another group.
        reports = (report for node in live for report in node.kinds.values())
        renamed = {report.kind for report in reports if not report.deadline_ms}
        for (kind, topic), lag in self._unread.items():
            key = SOURCE_UNREAD, source_component(kind, topic)
            is_lasting = key in open_ or (kind, topic) in self._unread_before
            if is_lasting and kind not in renamed:
                unread = f"{topic} has {counted(lag, 'unread record')}"
                yield Condition(*key, f"{unread}, and no node reads it for the kind {kind}")

    def read_groups(self, stop: threading.Event) -> None:
        """Read the sources' lags once in each ``max_overdue``, until ``stop`` is set."""
        config = self._config
        admin = clients.LastingAdmin(config)
        while not stop.wait(max(config.max_overdue.total_seconds(), _LEAST_S)):
            result = source_lags(
                admin.client, config, config.read_timeout.total_seconds(), unread_only=True
            )
            totals = {source: sum(lags.values()) for source, lags in result.lags.items()}
            unread = {source: total for source, total in totals.items() if total}
            # Another thread reads these fields. No alert may end by a read that lacks its source,
            # so `is_known` is cleared before `_unread` changes, and set only afterwards.
            self.is_known &= result.is_complete
            self._unread_before, self._unread = self._unread, unread
            self.is_known = result.is_complete
