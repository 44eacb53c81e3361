"""Watches for records of a source that no node reads. They have no agent yet to be overdue."""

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
    """One thread runs :meth:`read_groups`. ``is_known`` says whether its last read was complete."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._before: Collection[tuple[str, str]] = ()
        self._unread: dict[tuple[str, str], int] = {}
        self.is_known = False

    def conditions(
        self, live: Iterable[NodeProcess], open_: Collection[tuple[str, str]]
    ) -> Iterator[Condition]:
        """For the sources that two reads in a row have found, or whose alerts are ``open_``."""
        # A former name has no deadline, and its kind reads in another group.
        renamed = {k.kind for each in live for k in each.kinds.values() if not k.deadline_ms}
        for (kind, topic), lag in self._unread.items():
            key = SOURCE_UNREAD, source_component(kind, topic)
            if kind not in renamed and (key in open_ or (kind, topic) in self._before):
                unread = f"{topic} has {counted(lag, 'unread record')}"
                yield Condition(*key, f"{unread}, and no node reads it for the kind {kind}")

    def read_groups(self, stop: threading.Event) -> None:
        """Once in each ``max_overdue``, until ``stop`` is set."""
        config, admin = self._config, clients.LastingAdmin(self._config)
        while not stop.wait(max(config.max_overdue.total_seconds(), _LEAST_S)):
            found = source_lags(
                admin.client, config, config.read_timeout.total_seconds(), unread_only=True
            )
            unread = {key: lag for key, lags in found.lags.items() if (lag := sum(lags.values()))}
            self.is_known &= found.is_complete  # no alert may end by a read that lacks its source
            self._before, self._unread = self._unread, unread
            self.is_known = found.is_complete
