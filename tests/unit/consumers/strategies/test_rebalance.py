"""The strategies' service while its group takes partitions away and gives them back."""

from types import SimpleNamespace as Fake

from consumers.strategies.service import RecoveryService
from headwater.config import Config


def test_failures_are_kept_that_arrive_in_the_poll_in_which_partitions_were_lost():
    """After a stall, one poll can lose a partition, get it back, and return its records."""
    service = RecoveryService(Config.load({}, bootstrap_servers="localhost:1"), [])
    failure, taken = object(), []

    def read(timeout_s, most):
        service._on_lost(Fake(incremental_unassign=list), [Fake(partition=0)])
        return [failure]

    service._member, service._take = Fake(read=read), taken.append
    service._read()
    assert taken == [failure]
