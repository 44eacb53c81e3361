"""A feed lags if it has not reached the ends of the read before."""

from consumers.strategies.alerts.feed_lag import LaggingFeeds
from headwater import Config
from headwater.kafka.groups.feed_lag import FeedProgress


def test_a_moving_feed_is_fine_and_an_unknown_one_ends_no_alert():
    feeds = LaggingFeeds(Config(bootstrap_servers="localhost:1"))

    def read(committed, end, *, is_running=True):
        feeds.take([FeedProgress("t", is_running, {0: committed}, {0: end})], True)
        return [each.component for each in feeds.conditions], feeds.is_known

    assert read(0, 10) == ([], False)
    assert read(10, 50) == ([], True)
    assert read(49, 90) == (["feed:t"], True)
    assert read(49, 90, is_running=False) == (["feed:t"], True)
    assert "does not run" in feeds.conditions[0].message
    feeds.take([], False)
    assert not feeds.is_known
    feeds.take([], True)
    assert (feeds.conditions, feeds.is_known) == ([], True)
