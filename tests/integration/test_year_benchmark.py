"""The benchmark `year` takes so long that a broken part is otherwise noticed late."""

import pytest

from benchmarks import year

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(600)]


def test_a_small_run_has_every_figure():
    report = year.run(quick=False, sizes=(1000, 2000), sleeping=1000, window=8)
    assert report.details["not_measured"] == []
    assert report.details["rows"]["sleeping: detector, share of a core"]["larger"] > 0
