"""When retention makes its next pass."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from consumers.retention.app import INTERVAL, follow
from headwater.errors import Unavailable, Unprovable


@pytest.mark.parametrize(("error", "pause_s"), [(Unavailable, 30), (Unprovable, 300)])
def test_a_pass_is_repeated_soon_after_an_outage(error, pause_s):
    pauses = []
    stop = SimpleNamespace(is_set=lambda: bool(pauses), wait=pauses.append)
    follow(SimpleNamespace(run=Mock(side_effect=error("failed"))), None, INTERVAL, stop)
    assert pauses == [pause_s]
