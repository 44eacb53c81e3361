"""Watches for feeds that are behind. It reads their groups, so it also covers a stopped feed."""

from __future__ import annotations

import threading
from collections.abc import Sequence

from headwater.config import Config
from headwater.fleet.components import feed_component
from headwater.fleet.conditions import Condition
from headwater.kafka import clients
from headwater.kafka.groups.feed_lag import FeedProgress, read_feeds

FEED_LAG = "FeedLag"

_LEAST_S = 3.0
"""A feed commits its offsets once a second."""


class LaggingFeeds:
    """A feed lags if it has not handled the records that the index had at the read before. That
    compares no clocks. One thread runs :meth:`read_groups`.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self._interval_s = max(config.max_compactor_lag.total_seconds(), _LEAST_S)
        self._before: dict[str, FeedProgress] = {}
        self.conditions: Sequence[Condition] = ()
        self.is_known = False
        """Whether ``conditions`` covers every feed. Only then may an alert resolve."""

    def read_groups(self, stop: threading.Event) -> None:
        """Read the feeds' progress once in each ``max_compactor_lag``, until ``stop`` is set."""
        admin = clients.LastingAdmin(self._config)
        while not stop.wait(self._interval_s):
            self.take(*read_feeds(admin.client, self._config))

    def take(self, feeds: Sequence[FeedProgress], is_complete: bool) -> None:
        """Compare a read with the one before."""
        before, self._before = self._before, {feed.topic: feed for feed in feeds}
        is_known = is_complete and before.keys() >= self._before.keys()
        # Another thread reads these fields, and no alert may end by a read that lacks its feed.
        self.is_known &= is_known
        self.conditions = [
            self._condition(feed)
            for feed in feeds
            if feed.topic in before and feed._replace(ends=before[feed.topic].ends).lag
        ]
        self.is_known = is_known

    def _condition(self, feed: FeedProgress) -> Condition:
        message = f"the feed of {feed.topic} is more than {self._interval_s:g} s behind"
        message += "" if feed.is_running else ", and does not run"
        return Condition(FEED_LAG, feed_component(feed.topic), message)
