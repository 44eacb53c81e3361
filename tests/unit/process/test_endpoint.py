"""What `/readyz` names as the cause."""

import math
from unittest.mock import Mock

from headwater import Config
from headwater.process.endpoint import Monitor, loop_problem


def test_a_loop_that_waits_in_an_outage_is_reported_as_that_outage():
    monitor = Monitor(Config(bootstrap_servers="127.0.0.1:1"), "feed")
    monitor.problem, monitor.heartbeats = lambda: loop_problem(-math.inf), Mock()
    assert monitor.why_not_ready() == "its main loop is blocked"
    monitor.heartbeats.clock.holds.return_value = False
    assert monitor.why_not_ready() == "Kafka does not acknowledge its heartbeats"
