import sys

import pytest

from benchmarks import edits, edits_appends, edits_sizes
from benchmarks.child import SideFailed
from benchmarks.edits_agents import EDITS, TYPES, editing_function, editing_loop
from benchmarks.edits_sizes import EditCase
from benchmarks.report import Report
from headwater.log.snapshots.encoding import Pointer
from headwater.testing import Harness


@pytest.mark.parametrize("interface", edits_sizes.INTERFACES)
def test_each_kind_of_edit_stores_what_it_makes_of_plain_values(interface):
    with Harness(editing_loop, editing_function, types=TYPES) as harness:
        for kind in EDITS:
            case = EditCase(kind, interface, 8)
            with edits_sizes.editor(harness.hw, case) as change:
                for number in range(3):
                    change(number)
            edits_sizes.check_stored(harness.hw, case, 2)
            with pytest.raises(RuntimeError, match="wrong state"):
                edits_sizes.check_stored(harness.hw, case, 3)


def test_a_new_full_snapshot_counts_whole_and_a_merge_only_with_what_it_adds():
    full, first = Pointer(0, 1, 1, 5000), Pointer(1, 1, 2, 100)
    assert edits_sizes.added_bytes([full, first], [full, Pointer(2, 1, 3, 230)]) == 130
    assert edits_sizes.added_bytes([full, first], [Pointer(2, 3, 3, 5100)]) == 5100


@pytest.mark.parametrize("growing", ["event_bytes", "increment_bytes"])
def test_one_edit_whose_events_or_increments_grow_misses_the_target(growing):
    flat = {"event_bytes": 500, "increment_bytes": 400, "cpu_ms": 1}
    found = {EditCase(kind, "loop", size): flat for kind in EDITS for size in (10, 100)}
    found[EditCase("sort", "loop", 100)] = flat | {growing: 8 * flat[growing]}
    setup = {"sizes": (10, 100)}
    report = Report(name="edits", question="", quick=True, targets=edits.TARGETS, setup=setup)
    edits.add_growth(report, found)
    result = report.to_json()
    assert (result["worst_bytes_growth"], result["worst_edit"]) == (8, "sort_loop")
    assert not result["targets"]["worst_bytes_growth"]["met"]


def test_a_load_counts_only_if_it_returns_every_message(tmp_path, monkeypatch):
    (tmp_path / "two_messages.py").write_text(
        "from contextlib import nullcontext\n"
        "def loaded(settings, name):\n"
        f"    return nullcontext([{{'content': 'x' * {edits_appends.MESSAGE_BYTES}}}] * 2)\n"
    )
    monkeypatch.chdir(tmp_path)
    assert edits_appends.time_load(sys.executable, "two_messages", {}, "chat", 2)["load_ms"] > 0
    with pytest.raises(SideFailed, match="did not load 3 messages"):
        edits_appends.time_load(sys.executable, "two_messages", {}, "chat", 3)
