"""Two ways in which a step could begin after its cancellation."""

from datetime import timedelta
from unittest.mock import Mock

import pytest

from headwater.errors import SessionClosed, Unavailable
from headwater.node.steps.holds import NodeHolds
from headwater.producer.steps.cycle import StepCycle
from headwater.testing import Harness


def test_a_released_session_begins_no_step():
    with Harness() as harness:
        with harness.hw.agent("mail") as session:
            cycle = StepCycle(session)
            assert cycle.begin()
        with pytest.raises(SessionClosed):
            cycle.begin()


def test_a_node_confirms_no_hold_beyond_the_end_that_a_deposed_leader_reports():
    host = Mock()
    host.life.recovery.config.read_timeout = timedelta(seconds=0.02)
    host.life.recovery.scans.topic("routes").end.return_value = 5
    holds = NodeHolds(host, Mock(), dict, lambda _, end: end <= 5)
    holds.catch_up({0: 5})
    with pytest.raises(Unavailable):
        holds.catch_up({0: 6})
