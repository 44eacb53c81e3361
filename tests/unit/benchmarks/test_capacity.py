import sys

import pytest

from benchmarks import capacity
from benchmarks.capacity_agents import LoopNote, read_notes


def test_notes_are_read_without_an_incomplete_line(tmp_path):
    assert read_notes(tmp_path / "calls") == []
    (tmp_path / "calls").write_text("a 3 worker 1.5\nb 0 wor")
    assert read_notes(tmp_path / "calls") == [LoopNote("a", 3, "worker", 1.5)]


def test_only_calls_in_the_window_count():
    times = [("a", 9), ("a", 11), ("a", 13), ("b", 12), ("c", 9), ("d", 14)]
    calls = [LoopNote(agent_id, 0, "worker", at_s) for agent_id, at_s in times]
    found = capacity.throughput(calls, 4, 10, 14)
    assert found == {"loops": 2, "steps_per_s": 0.75, "step_share": 0.375}


def test_repeated_work_is_counted_apart_for_the_load_and_the_drain():
    before = [("a", 0, "worker", 1), ("b", 0, "worker", 1), ("a", 0, "worker", 2)]
    before += [("b", 1, "worker", 3)]
    after = [("a", 0, "worker-next", 11), ("b", 2, "worker-next", 12), ("b", 2, "worker-next", 15)]
    notes = [LoopNote(*each) for each in before + after]
    assert capacity.repeats(notes, notes, 10) == {
        "reentries": 2,
        "repeated_calls": 1,
        "drain_repeated_calls": 2,
        "resumed_s": 2,
    }


@pytest.mark.skipif(sys.platform != "linux", reason="the benchmark needs Linux")
def test_one_bad_round_misses_a_target(monkeypatch):
    bad_rounds = {"async": [{"failures": 1, "loops": 1999, "incidents": ["TIMEOUT"]}], "plain": []}

    def run_side(_, form, count, **times):
        found = dict.fromkeys((*capacity._FAULTS, *capacity._REPORTED), 0)
        bad = bad_rounds[form].pop() if bad_rounds[form] else {}
        return found | {"loops": count, "incidents": []} | bad

    monkeypatch.setattr(capacity, "run_side", run_side)
    monkeypatch.setattr(capacity.HeadwaterEngine, "install", lambda app: ("python", {}))
    report = capacity.run(quick=False)
    missed = {name for name, target in report.to_json()["targets"].items() if not target["met"]}
    assert missed == {"async_loops", "async_failures"}
    assert report.notes[-1] == "round 1, async: TIMEOUT"
    assert not report.unmeasured()
