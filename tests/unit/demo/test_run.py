"""The demo on a busy machine, and under signals."""

import pytest

from headwater.cli.run.local import stop_signals
from headwater.demo.run import stretch_for


def test_leases_are_those_of_the_fast_profile_only_with_free_cores():
    assert stretch_for(1.1, nodes=3, cores=2) == stretch_for(1.0, nodes=16, cores=16) == 1
    assert stretch_for(2.0, nodes=3, cores=2) >= 5
    assert stretch_for(1.0, nodes=16, cores=2) >= 5
    assert stretch_for(500.0, nodes=16, cores=1) * 0.6 < 30  # a claim gives up after that


@pytest.mark.parametrize("stop", [KeyboardInterrupt(), SystemExit(1)])
def test_a_signal_in_the_destructor_of_a_kafka_client_stops_the_demo(stop):
    with pytest.raises(type(stop)), stop_signals():
        raise SystemError("returned a result with an exception set") from stop
