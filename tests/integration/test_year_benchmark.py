"""The benchmark `year` takes so long that a broken part is otherwise noticed late."""

import pytest

from benchmarks import year, year_finished, year_sleeping
from tests.support.progress import note_progress

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(600)]


def test_a_small_run_has_every_figure(monkeypatch):
    monkeypatch.setattr(year_finished, "ROUNDS", 1)
    monkeypatch.setattr(year_finished, "_LIVES", 2)
    monkeypatch.setattr(year_sleeping, "WAKES", 3)
    monkeypatch.setattr(year_sleeping, "_SETTLE_S", 1)
    for part in (year_finished, year_sleeping):
        monkeypatch.setattr(part, "say", lambda phase: (print(phase), note_progress()))
    report = year.run(quick=False, sizes=(1000, 2000), sleeping=1000, window=8)
    assert report.details["not_measured"] == []
    assert report.details["rows"]["sleeping: detector, share of a core"]["larger"] > 0
